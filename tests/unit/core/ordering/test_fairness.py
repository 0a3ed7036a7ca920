"""Tests for fairness in the mempool: governance priority, turn-taking between clients, and reserved capacity."""

import dataclasses
import functools
import random
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

import pytest

from agentworld_core.codec import encode
from agentworld_core.errors import Busy
from agentworld_core.hashing import content_id, digest
from agentworld_core.messages import ActionEnvelope
from agentworld_core.ordering.mempool import (
    BACKLOG_BLOCKS,
    BACKLOG_MS,
    GOVERNANCE_ACTIONS,
    SMALL_GAP_WAIT_MS,
    BatchLimits,
    Mempool,
    MempoolLimits,
)
from tests.unit.core.ordering.actions import action

TEMPLATE = action("template", 1)


def key(name: str) -> bytes:
    return digest(name.encode())


@functools.cache
def act(actor: str, nonce: int = 1, *, by: str = "", size: int = 0, kind: str = "message.send") -> ActionEnvelope:
    """Return an action with the key of ``by``, or of the actor. It is not signed, since the mempool does not check."""
    return dataclasses.replace(
        TEMPLATE,
        action_id=content_id(f"{actor} {nonce} {by}".encode()),
        actor_id=actor,
        action_kind=kind,
        nonce=nonce,
        public_key=key(by or actor),
        payload_cbor=bytes(size),
    )


def pool(*, batch: int = 512, **limits: int) -> Mempool:
    mempool = Mempool(MempoolLimits(**limits), BatchLimits(max_actions=batch))
    mempool.set_governance_keys(frozenset({key("governor")}))
    return mempool


def request(mempool: Mempool, actions: Iterable[ActionEnvelope], source: str = "x", **options: Any) -> int:
    """Add actions as a gateway adds one request, and return how many were accepted."""
    sender, before = 0, len(mempool)
    for one in actions:
        with suppress(Busy):
            sender = mempool.add(one, source=source, sender=sender, **options).sender
    return len(mempool) - before


def commit(mempool: Mempool, count: int) -> list[str]:
    """Commit a prefix of the next batch, like a proposer that reaches its deadline, and return its actors."""
    prefix = mempool.take_batch(SMALL_GAP_WAIT_MS)[:count]
    mempool.remove_block(one.action_id for one in prefix)
    return [one.actor_id for one in prefix]


def flood(mempool: Mempool, shape: str, count: int = 1200) -> None:
    """Send many actions from address x, or through a gateway's client 1."""
    for number in range(count if shape != "one request" else 0):
        match shape:
            case "ten keys":
                request(mempool, [act(f"f{number % 10}", number // 10 + 1)])
            case "one key":
                request(mempool, [act(f"f{number}", by="flooder")])
            case "one key, many addresses":
                request(mempool, [act(f"f{number}", by="flooder")], f"x{number}" if number else "x")
            case "many keys":
                request(mempool, [act(f"f{number}")])
            case "many keys through a gateway":
                request(mempool, [act(f"f{number}")], "gateway", client=1, forwarded=True)
    if shape == "one request":
        request(mempool, [act(f"f{number}") for number in range(count)])


CASES = [
    *[(shape, {"source": "y"}) for shape in ("ten keys", "one key", "one key, many addresses", "many keys")],
    *[(shape, {"source": "x"}) for shape in ("one key", "one request", "ten keys")],
    ("many keys through a gateway", {"source": "gateway", "client": 2, "forwarded": True}),
]


@pytest.mark.parametrize(("shape", "light"), CASES)
@pytest.mark.parametrize("count", [200, 1200])
def test_a_light_client_waits_for_at_most_one_action_of_a_flood(shape, light, count):
    mempool = pool()
    flood(mempool, shape, count)
    commit(mempool, 20)
    for nonce in (1, 2, 3):
        request(mempool, [act("light", nonce)], **light)
        assert "light" in commit(mempool, 1) + commit(mempool, 1)


@pytest.mark.parametrize(("shape", "light"), CASES)
@pytest.mark.parametrize("max_per_source", [0, 500])
def test_a_flood_leaves_room_for_a_light_client(shape, light, max_per_source):
    mempool = pool(max_actions=1000, max_per_source=max_per_source)
    flood(mempool, shape)
    assert 0.9 * (max_per_source or 1000) < len(mempool) <= (max_per_source or 1000)
    assert request(mempool, [act("light")], **light) == 1


def test_several_addresses_that_flood_with_new_keys_leave_room_too():
    mempool = pool(max_actions=2000, max_per_source=1000)
    for number in range(3000):
        request(mempool, [act(f"f{number}")], f"x{number // 600}")
    assert request(mempool, [act("light")], "y") == 1


@pytest.mark.parametrize("source", ["x", "y"])
def test_large_actions_leave_room_in_bytes(source):
    mempool = pool(max_bytes=4 * 2**20)
    for size in (60_000, 1000, 0):
        assert 0 < request(mempool, [act(f"f{size}-{number}", by="flooder", size=size) for number in range(100)]) < 100
    assert request(mempool, [act("light", size=60_000)], source) == 1


def test_turns_continue_across_blocks_of_one_action():
    mempool = pool(batch=4)
    for name in "abcde":
        request(mempool, [act(name, nonce) for nonce in range(1, 11)])
    committed = [actor for _ in range(20) for actor in commit(mempool, 1)]
    assert set(committed[:10]) == set("abcde")
    assert Counter(committed[10:]) == dict.fromkeys("abcde", 2)


def test_a_stream_of_new_senders_does_not_starve_an_old_one():
    mempool = pool(batch=4)
    request(mempool, [act("old", nonce) for nonce in range(1, 50)])
    committed: list[str] = []
    for number in range(20):
        request(mempool, [act(f"new{number}")])
        committed += commit(mempool, 1)
    assert committed[2:].count("old") == 9


def test_a_new_leader_sees_the_backlog_without_having_proposed():
    mempool = pool()
    request(mempool, [act("flooder", nonce) for nonce in range(1, 50)])
    request(mempool, [act("light")], "y")
    for nonce in range(1, BACKLOG_BLOCKS + 1):
        mempool.remove_block([act("flooder", nonce).action_id])
    assert mempool.take_batch(BACKLOG_MS)[0].actor_id == "light"


def test_without_a_backlog_actions_keep_their_arrival_order():
    mempool = pool()
    request(mempool, [act("flooder", nonce) for nonce in (1, 2, 3)])
    assert [len(commit(mempool, count)) for count in (1, 2)] == [1, 2], "a backlog that has ended"
    actions = [act("bob", 1), act("bob", 2), act("bob", 3), act("ada", 1), act("bob", 4), act("eve", 1)]
    for one, source in zip(actions, "xxxxxy", strict=True):
        request(mempool, [one], source)
    assert list(mempool.take_batch(SMALL_GAP_WAIT_MS)) == actions
    assert list(mempool.take_batch(SMALL_GAP_WAIT_MS)) == actions, "a failed round is not a backlog"


def test_one_request_keeps_its_order_in_a_backlog():
    mempool = pool(batch=8)
    flood(mempool, "ten keys", 100)
    request(mempool, [act("bob", 1), act("bob", 2), act("bob", 3), act("ada", 1), act("bob", 4)])
    committed = [actor for _ in range(30) for actor in commit(mempool, 4)]
    assert [actor for actor in committed if actor in ("ada", "bob")] == ["bob", "bob", "bob", "ada", "bob"]


def test_a_key_does_not_queue_behind_the_keys_that_once_shared_its_request():
    mempool = pool(batch=8)
    request(mempool, [act("light"), *(act("flooder", nonce) for nonce in range(1, 50))])
    assert commit(mempool, 2) == ["light", "flooder"]
    request(mempool, [act("light", 2)])
    assert "light" in commit(mempool, 2)


@pytest.mark.parametrize("count", [3, 1200])
def test_a_governance_key_goes_first_and_a_governance_kind_does_not(count):
    mempool = pool()
    flood(mempool, "one request", count)
    governance = [act("helper", 1, by="governor", kind="agent.register"), act("helper", 2, by="governor")]
    request(mempool, [act("impostor", kind="governance.propose"), *governance])
    batch = mempool.take_batch(SMALL_GAP_WAIT_MS)
    assert list(batch[:2]) == governance
    assert batch[2].actor_id == "f0"
    assert len({one.action_id for one in batch}) == len(batch)


def test_governance_has_bounded_room_in_a_full_mempool():
    mempool = pool(max_actions=4, max_per_source=4)
    flood(mempool, "many keys", 10)
    assert request(mempool, [act("impostor", kind="governance.propose")], "y") == 0
    assert request(mempool, [act("helper", nonce, by="governor") for nonce in range(1, 100)]) == GOVERNANCE_ACTIONS


def test_another_key_cannot_block_the_id_that_governance_is_registering():
    mempool = pool(max_per_actor=3)
    request(mempool, [act("helper", nonce, by="squatter") for nonce in (1, 2, 3)])
    assert request(mempool, [act("helper", 3, by="governor")]) == 1
    assert mempool.take_batch(SMALL_GAP_WAIT_MS)[0] == act("helper", 3, by="governor")


def test_a_change_of_governance_applies_to_waiting_actions():
    mempool = pool()
    request(mempool, [act("ada"), act("governor"), act("successor")])
    mempool.set_governance_keys(frozenset({key("successor")}))
    assert commit(mempool, 3) == ["successor", "ada", "governor"]


@pytest.mark.parametrize("seed", range(5))
def test_every_accepted_action_is_committed_once_and_in_nonce_order(seed):
    rng, mempool = random.Random(seed), pool(batch=16, max_actions=128, max_per_source=64)
    nonces: Counter[str] = Counter()
    accepted: dict[str, ActionEnvelope] = {}
    committed: list[ActionEnvelope] = []
    for step in range(500):
        actions = []
        for number in rng.choices(range(12), k=rng.randrange(10) if step < 200 else 0):
            nonces[f"a{number}"] += 1
            actions.append(act(f"a{number}", nonces[f"a{number}"], by=f"k{number % 9}" if number else "governor"))
        request(mempool, actions, rng.choice("xyz"), client=rng.randrange(2))
        accepted |= {one.action_id: one for one in actions if one.action_id in mempool}
        assert mempool.bytes == sum(len(encode(entry.action)) for entry in mempool)
        prefix = mempool.take_batch(SMALL_GAP_WAIT_MS)[: rng.randrange(1, 5)]
        assert bool(prefix) == mempool.is_ready(SMALL_GAP_WAIT_MS) == bool(len(mempool))
        mempool.remove_block(one.action_id for one in prefix)
        committed += prefix
    assert sorted(one.action_id for one in committed) == sorted(accepted)
    for actor in nonces:
        order = [one.nonce for one in committed if one.actor_id == actor]
        assert order == sorted(order)
    assert (mempool._keys, mempool._actors, mempool._ordinary.find("x")) == ({}, {}, None)
