"""Lazy relay: a message received directly from its author is announced to most peers, and pushed only to a few."""

from __future__ import annotations

from libp2p.peer.id import ID

from agentworld_node.network.libp2p import gossip
from agentworld_node.network.libp2p.gossip import LazyRelay

ADA, BOB, EVE = b"ada", b"bob", b"eve"
ONE, TWO = ID(b"one"), ID(b"two")


def told(of: LazyRelay) -> dict[ID, dict[str, list[bytes]]]:
    return {peer: dict(topics) for peer, topics in of.pop_announcements().items()}


def test_peers_are_told_by_topic_once() -> None:
    lazy = LazyRelay()
    assert lazy.schedule("votes", b"1", ADA, [ONE, TWO]) == []
    assert lazy.schedule("votes", b"2", BOB, [ONE]) == []
    assert lazy.schedule("heads", b"3", BOB, [ONE]) == []
    assert told(lazy) == {ONE: {"votes": [b"1", b"2"], "heads": [b"3"]}, TWO: {"votes": [b"1"]}}
    assert told(lazy) == {}


def test_who_has_told_of_a_message_is_not_told_of_it() -> None:
    lazy = LazyRelay()
    lazy.schedule("votes", b"1", ADA, [ONE, TWO])
    lazy.schedule("votes", b"2", ADA, [ONE])
    lazy.has(ONE, [b"1", b"unknown"])
    lazy.has(ID(b"stranger"), [b"1"])
    assert told(lazy) == {ONE: {"votes": [b"2"]}, TWO: {"votes": [b"1"]}}


def test_who_asks_again_and_again_for_one_author_is_pushed_what_that_author_says() -> None:
    lazy = LazyRelay()
    for _ in range(gossip.PUSH_AFTER_REQUESTS):
        assert lazy.schedule("votes", b"1", ADA, [ONE, TWO]) == []
        lazy.record_request(ADA, ONE, now=1.0)
    assert lazy.schedule("votes", b"2", ADA, [ONE, TWO]) == [ONE]
    assert lazy.schedule("votes", b"3", BOB, [ONE, TWO]) == []


def test_what_peers_asked_for_is_forgotten_in_time_unless_they_go_on_asking() -> None:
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


def test_when_too_much_waits_to_be_told_it_is_pushed() -> None:
    lazy = LazyRelay()
    pushed = [lazy.schedule("votes", b"%d" % number, EVE, [ONE]) for number in range(1100)]
    assert pushed[:1024] == [[]] * 1024
    assert pushed[1024:] == [[ONE]] * 76
    lazy.pop_announcements()
    assert lazy.schedule("votes", b"again", EVE, [ONE]) == []


def test_authors_of_anybodys_making_use_up_no_memory() -> None:
    lazy = LazyRelay()
    for number in range(20_000):
        lazy.record_request(b"%d" % number, ONE, now=1.0)
    assert len(lazy._requests) + len(lazy._previous_requests) <= 2 * 4096
