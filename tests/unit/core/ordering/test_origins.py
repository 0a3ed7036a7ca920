"""Tests for origin announcements, which tell peers the client and the sender behind each signing key."""

import pytest

from agentworld_core.codec import decode, encode
from agentworld_core.errors import MalformedEncoding
from agentworld_core.ordering import origins
from agentworld_core.ordering.origins import (
    ANNOUNCE_INTERVAL_MS,
    MAX_MESSAGE_BYTES,
    UNKNOWN,
    ActionOrigins,
    OriginAnnouncer,
    PeerOrigins,
)

A, B, C = (bytes([number]) * 32 for number in range(3))


def test_a_key_is_announced_when_it_is_new_has_changed_or_is_due():
    announcer = OriginAnnouncer(first_number=100)
    keys = [(A, "x", 1), (B, "y", 2), (A, "x", 1), (C, "x", 1)]
    everything = [ActionOrigins((A, B, C), (100, 101, 100), (1, 2, 1))]
    assert announcer.announce(keys, now_ms=0) == everything
    assert announcer.announce(keys, now_ms=1) == []
    assert announcer.announce(keys, now_ms=1, again=True) == everything
    assert announcer.announce(keys, now_ms=ANNOUNCE_INTERVAL_MS) == everything
    assert announcer.announce([(C, "x", 3)], now_ms=ANNOUNCE_INTERVAL_MS) == [ActionOrigins((C,), (100,), (3,))]


def test_many_keys_are_split_into_messages_that_a_peer_accepts():
    keys = [(number.to_bytes(32), "x", 2**64 - 1) for number in range(2500)]
    peers = PeerOrigins()
    for message in OriginAnnouncer(first_number=2**63).announce(keys, now_ms=0):
        peers.record("gateway", decode(ActionOrigins, encode(message), limit=MAX_MESSAGE_BYTES))
    assert {peers.get("gateway", key) for key, _, _ in keys} == {(2**63, 2**64 - 1)}


def test_announcements_are_bounded_and_apply_to_their_peer_only(monkeypatch):
    monkeypatch.setattr(origins, "MAX_ENTRIES", 2)
    peers = PeerOrigins()
    peers.record("gateway", ActionOrigins((A, B, C), (1, 2, 3), (4, 5, 6)))
    assert [peers.get("gateway", key) for key in (A, B, C)] == [UNKNOWN, (2, 5), (3, 6)]
    assert peers.get("other", C) == UNKNOWN
    with pytest.raises(MalformedEncoding):
        peers.record("gateway", ActionOrigins((A,), (), ()))
