"""Lazy relay: a message received directly from its author is announced to most peers, and pushed only to a few."""

import pytest
from libp2p.peer.id import ID

from agentworld_node.network.libp2p import gossip
from agentworld_node.network.libp2p.gossip import LazyRelay

pytestmark = pytest.mark.quick


ADA, BOB, EVE = b"ada", b"bob", b"eve"
ONE, TWO = ID(b"one"), ID(b"two")


def told(of: LazyRelay) -> dict[ID, dict[str, list[bytes]]]:
    return {peer: dict(topics) for peer, topics in of.pop_announcements().items()}


def test_announcements_are_grouped_by_topic_and_sent_once():
    lazy = LazyRelay()
    assert lazy.schedule("votes", b"1", ADA, [ONE, TWO]) == []
    assert lazy.schedule("votes", b"2", BOB, [ONE]) == []
    assert lazy.schedule("heads", b"3", BOB, [ONE]) == []
    assert told(lazy) == {ONE: {"votes": [b"1", b"2"], "heads": [b"3"]}, TWO: {"votes": [b"1"]}}
    assert told(lazy) == {}


def test_a_message_is_not_announced_to_a_peer_that_has_announced_it():
    lazy = LazyRelay()
    lazy.schedule("votes", b"1", ADA, [ONE, TWO])
    lazy.schedule("votes", b"2", ADA, [ONE])
    lazy.has(ONE, [b"1", b"unknown"])
    lazy.has(ID(b"stranger"), [b"1"])
    assert told(lazy) == {ONE: {"votes": [b"2"]}, TWO: {"votes": [b"1"]}}


def test_an_authors_messages_are_pushed_to_a_peer_that_repeatedly_requests_them():
    lazy = LazyRelay()
    for _ in range(gossip.PUSH_AFTER_REQUESTS):
        assert lazy.schedule("votes", b"1", ADA, [ONE, TWO]) == []
        lazy.record_request(ADA, ONE, now=1.0)
    assert lazy.schedule("votes", b"2", ADA, [ONE, TWO]) == [ONE]
    assert lazy.schedule("votes", b"3", BOB, [ONE, TWO]) == []


def test_request_counts_expire_unless_the_peer_keeps_requesting():
    lazy = LazyRelay()
    for _ in range(gossip.PUSH_AFTER_REQUESTS):
        lazy.record_request(ADA, ONE, now=100.0)
    lazy.record_request(BOB, TWO, now=100.0 + gossip.REQUEST_WINDOW_SECONDS + 1)
    assert lazy.needs_push(ADA, ONE)
    lazy.record_request(BOB, TWO, now=100.0 + 2 * gossip.REQUEST_WINDOW_SECONDS + 2)
    assert not lazy.needs_push(ADA, ONE)
    assert not lazy.needs_push(BOB, TWO)
    lazy.record_request(BOB, TWO, now=100.0 + 2 * gossip.REQUEST_WINDOW_SECONDS + 3)
    assert lazy.needs_push(BOB, TWO)


def test_messages_are_pushed_when_too_many_announcements_are_queued():
    lazy = LazyRelay()
    pushed = [lazy.schedule("votes", b"%d" % number, EVE, [ONE]) for number in range(1100)]
    assert pushed[:1024] == [[]] * 1024
    assert pushed[1024:] == [[ONE]] * 76
    lazy.pop_announcements()
    assert lazy.schedule("votes", b"again", EVE, [ONE]) == []


def test_request_counts_are_bounded_for_any_number_of_authors():
    lazy = LazyRelay()
    for number in range(20_000):
        lazy.record_request(b"%d" % number, ONE, now=1.0)
    assert len(lazy._requests) + len(lazy._previous_requests) <= 2 * 4096
