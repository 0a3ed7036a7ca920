"""Tests for the mempool: admission limits, batch order, expiry, and waiting for gaps in an actor's nonces."""

import pytest

from agentworld_core.codec import encode
from agentworld_core.consensus.events import Timeouts
from agentworld_core.consensus.schedule import LEADER_ATTEMPTS
from agentworld_core.errors import ActorLimit, Busy, InvalidField, NonceUsed, TooLarge
from agentworld_core.ordering.mempool import (
    LARGE_GAP_WAIT_MS,
    MAX_GAP_WAIT_MS,
    RETRY_AFTER_MS,
    SMALL_GAP_WAIT_MS,
    BatchLimits,
    Mempool,
    MempoolLimits,
    agent_source,
)
from agentworld_core.planning.node_config import NodeConfig
from tests.unit.core.ordering.actions import action, from_source

pytestmark = pytest.mark.quick


SIZE = len(encode(action("a", 1)))


def pool(*, max_actions: int = 100, max_per_actor: int = 100, max_bytes: int = 10**6, batch: int = 10**6) -> Mempool:
    limits = MempoolLimits(max_actions=max_actions, max_per_actor=max_per_actor, max_bytes=max_bytes)
    return Mempool(limits, BatchLimits(max_actions=512, max_bytes=batch))


def next_batch(mempool: Mempool, now_ms: int = SMALL_GAP_WAIT_MS, **limits: int) -> list[tuple[str, int]]:
    """Return the actor and nonce of each action in the next batch, after applying any new batch ``limits``."""
    mempool.batch_limits = BatchLimits(**limits) if limits else mempool.batch_limits
    return [(item.actor_id, item.nonce) for item in mempool.take_batch(now_ms)]


def test_adding_the_same_action_twice_changes_nothing():
    mempool = pool()
    assert next_batch(mempool) == []
    first = mempool.add(action("a", 1))
    assert mempool.add(action("a", 1)) is first
    assert len(mempool) == 1
    assert action("a", 1).action_id in mempool
    assert [entry.action for entry in mempool] == [action("a", 1)]
    assert mempool.get("0" * 64) is None


def test_a_pending_nonce_or_an_action_larger_than_a_batch_is_rejected_without_a_retry_delay():
    mempool = pool(batch=512)
    mempool.add(action("a", 1))
    for refused, error in ((action("a", 1, padding=1), NonceUsed), (action("a", 2, padding=2048), TooLarge)):
        with pytest.raises(error) as caught:
            mempool.add(refused)
        assert caught.value.retry_after_ms == 0
    mempool.remove([action("a", 1).action_id])
    mempool.add(action("a", 2))
    assert next_batch(mempool) == [("a", 2)]


@pytest.mark.parametrize(("padding", "count"), [(0, 10), (5000, 2), (20_000, 1)])
def test_an_agent_with_a_player_token_has_a_share_of_the_count_and_the_bytes(padding, count):
    mempool = pool(max_actions=160)
    for nonce in range(count):
        mempool.add(action("eve", nonce, padding=padding), source=agent_source("eve"))
    with pytest.raises(ActorLimit, match="its share of the mempool") as refused:
        mempool.add(action("eve", count, padding=padding + 500), source=agent_source("eve"))
    assert refused.value.retry_after_ms == RETRY_AFTER_MS
    mempool.add(action("ada", 0, padding=padding), source=agent_source("ada"))


def test_per_actor_limit_spares_other_actors_and_forwarded_actions():
    mempool = pool(max_per_actor=1)
    mempool.add(action("a", 1))
    with pytest.raises(ActorLimit) as caught:
        mempool.add(action("a", 2))
    assert caught.value.retry_after_ms == RETRY_AFTER_MS
    assert mempool.add(action("b", 1))
    assert mempool.add(action("a", 2), forwarded=True), "another node has counted it"


def test_full_mempool_rejects_new_actions_and_keeps_old_ones():
    mempool = pool(max_actions=2)
    mempool.add(action("a", 1))
    mempool.add(action("b", 1))
    for refused in (action("c", 1), action("b", 2)):
        with pytest.raises(Busy) as caught:
            mempool.add(refused)
        assert (caught.value.retryable, caught.value.retry_after_ms) == (True, RETRY_AFTER_MS)
    assert next_batch(mempool) == [("a", 1), ("b", 1)]


def test_byte_limit_is_enforced_and_removal_frees_bytes():
    mempool = pool(max_bytes=SIZE * 2)
    mempool.add(action("a", 1))
    mempool.add(action("b", 1))
    with pytest.raises(Busy) as caught:
        mempool.add(action("c", 1))
    assert caught.value.retry_after_ms == RETRY_AFTER_MS
    mempool.remove([action("a", 1).action_id])
    assert mempool.add(action("c", 1))
    assert mempool.bytes <= SIZE * 2


def test_batch_is_in_arrival_order_across_actors_and_nonce_order_per_actor():
    mempool = pool()
    for actor, nonce in (("a", 5), ("b", 1), ("a", 2), ("c", 1), ("a", 3)):
        mempool.add(action(actor, nonce))
    assert next_batch(mempool) == [("a", 2), ("b", 1), ("a", 3), ("c", 1), ("a", 5)]
    assert next_batch(mempool, max_actions=2) == [("a", 2), ("b", 1)]


def test_batch_ends_before_the_first_action_that_does_not_fit():
    mempool = pool()
    mempool.add(action("a", 1))
    mempool.add(action("b", 1, padding=900))
    mempool.add(action("c", 1))
    assert next_batch(mempool, max_bytes=SIZE + 905) == [("a", 1)]
    assert next_batch(mempool, max_bytes=SIZE * 3 + 950) == [("a", 1), ("b", 1), ("c", 1)]
    assert next_batch(mempool, max_bytes=SIZE * 2) == [("a", 1), ("c", 1)]


def test_actions_stay_in_the_mempool_until_they_are_removed():
    mempool = pool()
    mempool.add(action("a", 1))
    mempool.add(action("b", 1))
    assert next_batch(mempool) == next_batch(mempool)
    mempool.remove([action("a", 1).action_id, "f" * 64])
    assert next_batch(mempool) == [("b", 1)]
    assert mempool.add(action("a", 1))


def test_default_mempool_and_batch_limits():
    node = NodeConfig(world_id="w", node_id="n")
    limits = MempoolLimits()
    assert (limits.max_actions, limits.max_per_actor) == (10_000, 256)
    assert (node.mempool_max_actions, node.mempool_max_per_actor) == (10_000, 256)
    assert (node.mempool_max_per_source, node.mempool_expiry_ms, node.verification_workers) == (5_000, 600_000, 0)
    assert BatchLimits() == BatchLimits(max_actions=512, max_bytes=512 * 1024)


def test_per_source_limit_covers_all_its_actors_and_spares_other_sources(text_snapshot):
    mempool = Mempool(MempoolLimits(max_actions=100, max_per_source=2), BatchLimits())
    for actor in ("a", "b"):
        assert mempool.add(action(actor, 1), source="client x")
    with pytest.raises(Busy) as caught:
        mempool.add(action("c", 1), source="client x")
    assert str(caught.value) == text_snapshot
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


def test_action_counts_against_the_first_source_that_sent_it():
    mempool = Mempool(MempoolLimits(max_per_source=1), BatchLimits())
    mempool.add(action("a", 1), source="client x")
    assert mempool.add(action("a", 1), source="peer y").source == "client x"
    assert mempool.add(action("b", 1), source="peer y")
    assert (from_source(mempool, "client x"), from_source(mempool, "peer y")) == (1, 1)


@pytest.mark.parametrize(("limit", "source"), [(0, "client x"), (1, "")])
def test_per_source_limit_does_not_apply_if_it_is_zero_or_the_source_is_empty(limit, source, text_snapshot):
    mempool = Mempool(MempoolLimits(max_actions=3, max_per_source=limit), BatchLimits())
    assert all(mempool.add(action(actor, 1), source=source) for actor in ("a", "b", "c"))
    with pytest.raises(Busy) as caught:
        mempool.add(action("d", 1), source=source)
    assert str(caught.value) == text_snapshot


def test_only_actions_older_than_the_expiry_are_dropped():
    mempool = Mempool(MempoolLimits(expiry_ms=100, max_per_source=2), BatchLimits())
    mempool.add(action("a", 1), source="client x", now_ms=1_000)
    mempool.add(action("b", 1), source="client x", now_ms=1_050)
    # This action was loaded after a restart, so it is added last but is the oldest.
    mempool.add(action("c", 1), now_ms=900)
    assert mempool.expire(1_000) == []
    assert mempool.expire(1_001) == [action("c", 1)]
    assert mempool.expire(1_100) == []
    assert mempool.expire(1_101) == [action("a", 1)]
    assert next_batch(mempool) == [("b", 1)]
    assert (from_source(mempool, "client x"), mempool.bytes) == (1, SIZE)
    # Resubmitting an expired action restarts its expiry time.
    assert mempool.add(action("a", 1), source="client x", now_ms=1_101)
    assert mempool.expire(1_151) == [action("b", 1)]
    assert [item.action for item in mempool] == [action("a", 1)]


def test_the_later_actions_of_an_agent_expire_with_the_earlier_one():
    mempool = Mempool(MempoolLimits(expiry_ms=100), BatchLimits())
    mempool.add(action("a", 2), now_ms=0)
    for name, nonce in (("a", 1), ("a", 3), ("b", 3)):
        mempool.add(action(name, nonce), now_ms=100)
    assert mempool.expire(101) == [action("a", 2), action("a", 3)]


def test_zero_expiry_disables_expiration():
    mempool = Mempool(MempoolLimits(expiry_ms=0), BatchLimits())
    mempool.add(action("a", 1))
    assert mempool.expire(10**12) == []
    assert len(mempool) == 1


def test_node_config_defaults_the_per_source_limit_to_half_and_checks_ranges():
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


def test_action_after_a_nonce_gap_waits_for_the_missing_actions():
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


def test_action_is_released_if_its_nonce_gap_does_not_close_in_time():
    mempool = pool()
    mempool.add(action("a", 7), now_ms=100, next_nonce=5)
    assert [one.nonce for one in mempool.take_batch(100 + SMALL_GAP_WAIT_MS)] == [7]
    mempool.add(action("a", 8), now_ms=99 + SMALL_GAP_WAIT_MS, next_nonce=5)
    assert [one.nonce for one in mempool.take_batch(100 + SMALL_GAP_WAIT_MS)] == [7, 8], "it has waited for both"


def test_time_spent_on_admitting_actions_does_not_count_toward_a_gap_wait():
    mempool = pool()
    with mempool.gap_clock.stopped(iter([0, 1000]).__next__):
        mempool.add(action("a", 7), now_ms=100, next_nonce=5)
        with mempool.gap_clock.stopped(lambda: 200):
            pass
        assert not mempool.is_ready(999)
    with mempool.gap_clock.stopped(iter([1100, 1300]).__next__):
        pass
    assert [mempool.is_ready(ms + SMALL_GAP_WAIT_MS) for ms in (1199, 1200)] == [False, True]


def test_a_flood_prolongs_only_the_wait_for_a_small_gap_and_ends_in_the_leaders_turn():
    mempool = pool()
    with mempool.gap_clock.stopped(lambda: 0):
        for name, nonce in (("a", 7), ("b", 5), ("c", 5_000)):
            mempool.add(action(name, nonce), now_ms=0, next_nonce=5)
        for now_ms in (LARGE_GAP_WAIT_MS, MAX_GAP_WAIT_MS - 1):
            assert next_batch(mempool, now_ms) == [("b", 5), ("c", 5_000)]
        assert ("a", 7) in next_batch(mempool, MAX_GAP_WAIT_MS)
    assert sum(map(Timeouts().propose, range(LEADER_ATTEMPTS))) > MAX_GAP_WAIT_MS


def test_actions_after_a_large_nonce_gap_wait_briefly_and_are_ordered():
    mempool = pool()
    mempool.add(action("a", 2_000), now_ms=100, next_nonce=5)
    assert not mempool.is_ready(99 + LARGE_GAP_WAIT_MS)
    mempool.add(action("a", 1_000), now_ms=99 + LARGE_GAP_WAIT_MS, next_nonce=5)
    mempool.add(action("a", 1_001), now_ms=99 + LARGE_GAP_WAIT_MS, next_nonce=5)
    assert not mempool.is_ready(98 + 2 * LARGE_GAP_WAIT_MS)
    assert [one.nonce for one in mempool.take_batch(99 + 2 * LARGE_GAP_WAIT_MS)] == [1_000, 1_001, 2_000]


def test_large_nonce_gap_preserves_the_arrival_order_across_actors():
    mempool = pool()
    mempool.add(action("a", 5), now_ms=100, next_nonce=5)
    mempool.add(action("b", 1_000), now_ms=100, next_nonce=5)  # b has acted before and restarts at a higher nonce
    mempool.add(action("a", 6), now_ms=100, next_nonce=5)
    assert next_batch(mempool, 99 + LARGE_GAP_WAIT_MS) == [("a", 5)]
    assert next_batch(mempool, 100 + LARGE_GAP_WAIT_MS) == [("a", 5), ("b", 1_000), ("a", 6)]


def test_repeated_nonce_gaps_delay_other_actors_only_briefly():
    mempool = pool()
    mempool.add(action("a", 5_000), now_ms=100, next_nonce=5)
    mempool.add(action("b", 1), now_ms=100)
    for passed in range(0, LARGE_GAP_WAIT_MS + 1, 10):  # each of these actions starts a new wait
        mempool.add(action("a", 4_000 - 30 * passed), now_ms=100 + passed, next_nonce=5)
    assert next_batch(mempool, 100 + LARGE_GAP_WAIT_MS) == [("b", 1)]


@pytest.mark.parametrize(("following", "nonce"), [(0, 9), (5, 5), (5, 4)])
def test_action_of_a_new_actor_or_without_a_nonce_gap_is_ready_immediately(following, nonce):
    mempool = pool()
    mempool.add(action("a", nonce), now_ms=100, next_nonce=following)
    assert mempool.is_ready(100)
