"""Tests for the mempool: admission limits, batch order, expiry, and waiting for gaps in an actor's nonces."""

from __future__ import annotations

import pytest

from agentworld_core.codec import encode
from agentworld_core.errors import ActorLimit, Busy, InvalidField, NonceUsed, TooLarge
from agentworld_core.ordering.mempool import (
    LARGE_GAP_WAIT_MS,
    RETRY_AFTER_MS,
    SMALL_GAP_WAIT_MS,
    BatchLimits,
    Mempool,
    MempoolLimits,
)
from agentworld_core.planning.node_config import NodeConfig
from tests.unit.core.ordering.actions import action, from_source

SIZE = len(encode(action("a", 1)))


def pool(*, max_actions: int = 100, max_per_actor: int = 100, max_bytes: int = 10**6, batch: int = 10**6) -> Mempool:
    limits = MempoolLimits(max_actions=max_actions, max_per_actor=max_per_actor, max_bytes=max_bytes)
    return Mempool(limits, BatchLimits(max_actions=512, max_bytes=batch))


def places(mempool: Mempool, now_ms: int = SMALL_GAP_WAIT_MS, **limits: int) -> list[tuple[str, int]]:
    """Return the actor and nonce of each action in the next batch, after applying any new batch ``limits``."""
    mempool.batch_limits = BatchLimits(**limits) if limits else mempool.batch_limits
    return [(item.actor_id, item.nonce) for item in mempool.take_batch(now_ms)]


def test_the_same_action_again_changes_nothing() -> None:
    mempool = pool()
    first = mempool.add(action("a", 1))
    assert mempool.add(action("a", 1)) is first
    assert len(mempool) == 1
    assert action("a", 1).action_id in mempool
    assert [entry.action for entry in mempool] == [action("a", 1)]
    assert mempool.get("0" * 64) is None


def test_what_no_waiting_makes_right_is_not_told_to_wait() -> None:
    mempool = pool(batch=512)
    mempool.add(action("a", 1))
    for refused, error in ((action("a", 1, padding=1), NonceUsed), (action("a", 2, padding=2048), TooLarge)):
        with pytest.raises(error) as caught:
            mempool.add(refused)
        assert caught.value.retry_after_ms == 0


def test_another_action_under_a_waiting_nonce_is_refused() -> None:
    mempool = pool()
    mempool.add(action("a", 1))
    with pytest.raises(NonceUsed):
        mempool.add(action("a", 1, padding=1))


def test_one_actor_has_its_limit_and_others_do_not_feel_it() -> None:
    mempool = pool(max_per_actor=1)
    mempool.add(action("a", 1))
    with pytest.raises(ActorLimit) as caught:
        mempool.add(action("a", 2))
    assert caught.value.retry_after_ms == RETRY_AFTER_MS
    assert mempool.add(action("b", 1))
    assert mempool.add(action("a", 2), forwarded=True), "another node has counted it"


def test_a_full_mempool_refuses_the_new_and_keeps_the_old() -> None:
    mempool = pool(max_actions=2)
    mempool.add(action("a", 1))
    mempool.add(action("b", 1))
    with pytest.raises(Busy) as caught:
        mempool.add(action("c", 1))
    assert (caught.value.retryable, caught.value.retry_after_ms) == (True, RETRY_AFTER_MS)
    assert places(mempool) == [("a", 1), ("b", 1)]


def test_bytes_are_bounded_too_and_come_free_again() -> None:
    mempool = pool(max_bytes=SIZE * 2)
    mempool.add(action("a", 1))
    mempool.add(action("b", 1))
    with pytest.raises(Busy) as caught:
        mempool.add(action("c", 1))
    assert caught.value.retry_after_ms == RETRY_AFTER_MS
    mempool.remove([action("a", 1).action_id])
    assert mempool.add(action("c", 1))
    assert mempool.bytes <= SIZE * 2


def test_what_no_batch_can_hold_is_refused_at_the_door() -> None:
    mempool = pool(batch=512)
    with pytest.raises(TooLarge):
        mempool.add(action("a", 1, padding=2048))
    mempool.add(action("a", 2))
    assert places(mempool) == [("a", 2)]


def test_batches_follow_arrival_between_actors_and_nonces_within_one() -> None:
    mempool = pool()
    for actor, nonce in (("a", 5), ("b", 1), ("a", 2), ("c", 1), ("a", 3)):
        mempool.add(action(actor, nonce))
    assert places(mempool) == [("a", 2), ("b", 1), ("a", 3), ("c", 1), ("a", 5)]
    assert places(mempool, max_actions=2) == [("a", 2), ("b", 1)]


def test_a_batch_ends_before_the_first_that_does_not_fit() -> None:
    mempool = pool()
    mempool.add(action("a", 1))
    mempool.add(action("b", 1, padding=900))
    mempool.add(action("c", 1))
    assert places(mempool, max_bytes=SIZE + 905) == [("a", 1)]
    assert places(mempool, max_bytes=SIZE * 3 + 950) == [("a", 1), ("b", 1), ("c", 1)]
    assert places(mempool, max_bytes=SIZE * 2) == [("a", 1), ("c", 1)]


def test_taking_a_batch_removes_nothing_and_a_commit_does() -> None:
    mempool = pool()
    mempool.add(action("a", 1))
    mempool.add(action("b", 1))
    assert places(mempool) == places(mempool)
    mempool.remove([action("a", 1).action_id, "f" * 64])
    assert places(mempool) == [("b", 1)]
    assert mempool.add(action("a", 1))


def test_by_default_10000_actions_wait_256_of_one_actor_and_a_batch_has_512() -> None:
    node = NodeConfig(world_id="w", node_id="n")
    limits = MempoolLimits()
    assert (limits.max_actions, limits.max_per_actor) == (10_000, 256)
    assert (node.mempool_max_actions, node.mempool_max_per_actor) == (10_000, 256)
    assert (node.mempool_max_per_source, node.mempool_expiry_ms, node.verification_workers) == (5_000, 600_000, 0)
    assert BatchLimits() == BatchLimits(max_actions=512, max_bytes=512 * 1024)


def test_an_empty_mempool_gives_an_empty_batch() -> None:
    assert pool().take_batch(SMALL_GAP_WAIT_MS) == ()


def test_who_sends_more_pushes_nobody_out() -> None:
    mempool = pool(max_actions=2)
    mempool.add(action("honest", 1))
    mempool.add(action("spammer", 1))
    for nonce in range(2, 30):
        with pytest.raises(Busy):
            mempool.add(action("spammer", nonce))
    assert places(mempool) == [("honest", 1), ("spammer", 1)]


def test_one_source_with_many_actors_has_its_share_and_others_have_room() -> None:
    mempool = Mempool(MempoolLimits(max_actions=100, max_per_source=2), BatchLimits())
    for actor in ("a", "b"):
        assert mempool.add(action(actor, 1), source="client x")
    with pytest.raises(Busy, match="same place") as caught:
        mempool.add(action("c", 1), source="client x")
    assert (caught.value.retryable, caught.value.retry_after_ms) == (True, RETRY_AFTER_MS)
    assert caught.value.remedy
    assert mempool.add(action("c", 1), source="client y")
    assert from_source(mempool, "client x") == 2
    # Removing committed actions frees capacity, and a source without actions is no longer tracked.
    mempool.remove([action("a", 1).action_id, action("c", 1).action_id])
    assert mempool.add(action("d", 1), source="client x")
    assert (from_source(mempool, "client x"), from_source(mempool, "client y")) == (2, 0)
    mempool.remove([entry.action.action_id for entry in mempool])
    assert mempool._sources == {}


def test_an_action_counts_for_whoever_brought_it_first() -> None:
    mempool = Mempool(MempoolLimits(max_per_source=1), BatchLimits())
    mempool.add(action("a", 1), source="client x")
    assert mempool.add(action("a", 1), source="peer y").source == "client x"
    assert mempool.add(action("b", 1), source="peer y")
    assert (from_source(mempool, "client x"), from_source(mempool, "peer y")) == (1, 1)


@pytest.mark.parametrize(("limit", "source"), [(0, "client x"), (1, "")])
def test_without_a_limit_or_a_source_only_the_other_limits_count(limit: int, source: str) -> None:
    mempool = Mempool(MempoolLimits(max_actions=3, max_per_source=limit), BatchLimits())
    assert all(mempool.add(action(actor, 1), source=source) for actor in ("a", "b", "c"))
    with pytest.raises(Busy, match="most there may be"):
        mempool.add(action("d", 1), source=source)


def test_what_has_waited_longer_than_it_may_is_dropped_and_nothing_else() -> None:
    mempool = Mempool(MempoolLimits(expiry_ms=100, max_per_source=2), BatchLimits())
    mempool.add(action("a", 1), source="client x", now_ms=1_000)
    mempool.add(action("b", 1), source="client x", now_ms=1_050)
    # This action was loaded after a restart, so it is added last but is the oldest.
    mempool.add(action("c", 1), now_ms=900)
    assert mempool.expire(1_000) == []
    assert mempool.expire(1_001) == [action("c", 1)]
    assert mempool.expire(1_100) == []
    assert mempool.expire(1_101) == [action("a", 1)]
    assert places(mempool) == [("b", 1)]
    assert (from_source(mempool, "client x"), mempool.bytes) == (1, SIZE)
    # Resubmitting an expired action restarts its expiry time.
    assert mempool.add(action("a", 1), source="client x", now_ms=1_101)
    assert mempool.expire(1_151) == [action("b", 1)]
    assert [item.action for item in mempool] == [action("a", 1)]


def test_with_an_expiry_of_zero_nothing_expires() -> None:
    mempool = Mempool(MempoolLimits(expiry_ms=0), BatchLimits())
    mempool.add(action("a", 1))
    assert mempool.expire(10**12) == []
    assert len(mempool) == 1


def test_a_node_gives_a_source_half_of_the_places_that_it_is_told_to_have() -> None:
    facts = {"world_id": "w", "node_id": "n", "data_folder": "/d", "genesis_file": "/g", "identity_file": "/i"}
    facts |= {"key_folder": "/k"}

    def share(**said: int) -> int:
        return NodeConfig.from_dict(facts | said).mempool_max_per_source

    assert (share(), share(mempool_max_actions=50), share(mempool_max_actions=1)) == (5_000, 25, 1)
    assert share(mempool_max_actions=50, mempool_max_per_source=0) == 0
    assert share(mempool_max_actions=50, mempool_max_per_source=40) == 40
    for wrong in ({"mempool_max_per_source": -1}, {"mempool_expiry_ms": -1}, {"verification_workers": 65}):
        with pytest.raises(InvalidField) as caught:
            NodeConfig.from_dict(facts | wrong)
        assert caught.value.field == next(iter(wrong))


def test_an_action_waits_a_moment_for_those_that_its_agent_signed_before() -> None:
    mempool = pool()
    for nonce in (7, 8):
        mempool.add(action("a", nonce), now_ms=100, next_nonce=5)
    assert not mempool.is_ready(99 + SMALL_GAP_WAIT_MS)
    assert mempool.take_batch(99 + SMALL_GAP_WAIT_MS) == ()
    mempool.add(action("b", 3), now_ms=100)
    assert not mempool.is_ready(99 + LARGE_GAP_WAIT_MS)
    assert mempool.is_ready(100 + LARGE_GAP_WAIT_MS)
    assert [one.actor_id for one in mempool.take_batch(100 + LARGE_GAP_WAIT_MS)] == ["b"], "others do not wait so long"
    mempool.add(action("a", 5), now_ms=200, next_nonce=5)
    assert [one.nonce for one in mempool.take_batch(200)] == [5, 3]
    mempool.add(action("a", 6), now_ms=200, next_nonce=5)
    assert [one.nonce for one in mempool.take_batch(200) if one.actor_id == "a"] == [5, 6, 7, 8]


def test_a_gap_that_stays_holds_up_nothing_for_long() -> None:
    mempool = pool()
    mempool.add(action("a", 7), now_ms=100, next_nonce=5)
    assert [one.nonce for one in mempool.take_batch(100 + SMALL_GAP_WAIT_MS)] == [7]
    mempool.add(action("a", 8), now_ms=99 + SMALL_GAP_WAIT_MS, next_nonce=5)
    assert [one.nonce for one in mempool.take_batch(100 + SMALL_GAP_WAIT_MS)] == [7, 8], "it has waited for both"


def test_a_program_that_begins_may_send_several_actions_at_once() -> None:
    mempool = pool()
    mempool.add(action("a", 2_000), now_ms=100, next_nonce=5)
    assert not mempool.is_ready(99 + LARGE_GAP_WAIT_MS)
    mempool.add(action("a", 1_000), now_ms=99 + LARGE_GAP_WAIT_MS, next_nonce=5)
    mempool.add(action("a", 1_001), now_ms=99 + LARGE_GAP_WAIT_MS, next_nonce=5)
    assert not mempool.is_ready(98 + 2 * LARGE_GAP_WAIT_MS)
    assert [one.nonce for one in mempool.take_batch(99 + 2 * LARGE_GAP_WAIT_MS)] == [1_000, 1_001, 2_000]


def test_agents_of_one_program_may_build_on_each_other() -> None:
    mempool = pool()
    mempool.add(action("a", 5), now_ms=100, next_nonce=5)
    mempool.add(action("b", 1_000), now_ms=100, next_nonce=5)  # b has acted before and restarts at a higher nonce
    mempool.add(action("a", 6), now_ms=100, next_nonce=5)
    assert places(mempool, 99 + LARGE_GAP_WAIT_MS) == [("a", 5)]
    assert places(mempool, 100 + LARGE_GAP_WAIT_MS) == [("a", 5), ("b", 1_000), ("a", 6)]


def test_nobody_holds_up_others_for_long() -> None:
    mempool = pool()
    mempool.add(action("a", 5_000), now_ms=100, next_nonce=5)
    mempool.add(action("b", 1), now_ms=100)
    for passed in range(0, LARGE_GAP_WAIT_MS + 1, 10):  # each of these actions starts a new wait
        mempool.add(action("a", 4_000 - 30 * passed), now_ms=100 + passed, next_nonce=5)
    assert places(mempool, 100 + LARGE_GAP_WAIT_MS) == [("b", 1)]


@pytest.mark.parametrize(("following", "nonce"), [(0, 9), (5, 5), (5, 4)])
def test_who_is_new_or_goes_on_waits_for_nothing(following: int, nonce: int) -> None:
    mempool = pool()
    mempool.add(action("a", nonce), now_ms=100, next_nonce=following)
    assert mempool.is_ready(100)
