"""The limits of gossip: the cache of recent ids, the backoff for peers, and the length of RPCs."""

import time

import pytest
from libp2p.peer.id import ID

from agentworld_node.network.envelopes import RecentIds, add_length_prefix, find_prefixed_span
from agentworld_node.network.frames import FrameError
from agentworld_node.network.handlers import Counters
from agentworld_node.network.libp2p import gossip
from agentworld_node.network.libp2p.gossip import BoundedGossipSub

pytestmark = pytest.mark.quick


class Clock:
    now = 0.0

    def __call__(self) -> float:
        return self.now


def test_recent_ids_expire_after_one_to_two_lifetimes():
    clock = Clock()
    ids = RecentIds(seconds=10, limit=1000, clock=clock)
    assert not ids.has(b"a")
    ids.add(b"a")
    clock.now = 11
    ids.add(b"b")
    assert ids.has(b"a")
    clock.now = 22
    ids.add(b"c")
    assert not ids.has(b"a")
    assert ids.has(b"b")


def test_recent_ids_are_bounded():
    ids = RecentIds(seconds=10, limit=100, clock=Clock())
    for number in range(10_000):
        ids.add(number.to_bytes(4, "big"))
    assert sum(ids.has(number.to_bytes(4, "big")) for number in range(10_000)) <= 200
    assert ids.has((9_999).to_bytes(4, "big"))


def test_peer_backoff_expires_even_if_the_wall_clock_changes(monkeypatch):
    router, peer, now = BoundedGossipSub(counters=Counters()), ID(b"peer"), 1000.0
    monkeypatch.setattr(time, "monotonic", lambda: now)
    with monkeypatch.context() as ahead:
        ahead.setattr(time, "time", lambda: 2e9)
        router._add_back_off(peer, "votes", True)
        assert router._check_back_off(peer, "votes")
    now += 10
    assert not router._check_back_off(peer, "votes")


def test_rpc_frames_are_located_in_a_buffer():
    buffer = bytearray(b"\x03abc\x00\x82\x01" + bytes(130) + b"\x05ab")
    frames = []
    position = 0
    while (frame := find_prefixed_span(buffer, position, max_length=gossip.MAX_RPC_BYTES)) is not None:
        frames.append(frame)
        position = frame[1]
    assert frames == [(1, 4), (5, 5), (7, 137)]


@pytest.mark.parametrize("data", [b"\xff\xff\xff\xff\x01", b"\x80\x80\x80\x80", b"\xff\xff\xff\x7f"])
def test_an_oversized_rpc_is_refused_by_its_length_prefix(data):
    with pytest.raises(FrameError):
        find_prefixed_span(data, 0, max_length=gossip.MAX_RPC_BYTES)


@pytest.mark.parametrize("number", [0, 1, 127, 128, 300, 2**20])
def test_length_prefix_round_trip(number):
    data = add_length_prefix(bytes(number))
    assert find_prefixed_span(data, 0, max_length=gossip.MAX_RPC_BYTES) == (len(data) - number, len(data))
