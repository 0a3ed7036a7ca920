"""Agents share a leader's time by the work that they cause. The leader of these tests has a simulated clock."""

import dataclasses
import itertools
import random
from collections import Counter, defaultdict
from collections.abc import Mapping
from functools import cache
from statistics import median

import pytest

from agentworld_core.ordering.mempool import BatchLimits, Mempool, MempoolLimits, agent_source
from agentworld_core.ordering.work_shares import ACTIVE_MS, MAX_AGENTS, MAX_REST_MS, WorkShares
from tests.unit.core.ordering.actions import action

CHEAP, FULL, COMMIT_MS = 250_000, 10_000_000, 20
template = cache(lambda name: action(name, 1))


class Leader:
    """Commits blocks of up to 20 actions. ``work`` has the work of each agent's calls."""

    def __init__(self, work: Mapping[str, int], *, expiry_ms: int = 0):
        self.work = dict(work)
        self.mempool = Mempool(MempoolLimits(expiry_ms=expiry_ms), BatchLimits(max_actions=20))
        self.now_ms = self.rested_ms = 0
        self.latencies: dict[str, list[int]] = defaultdict(list)
        self._sent: Counter[str] = Counter()

    def send(
        self, name: str, count: int = 1, *, at_ms: int | None = None, kind: str = "job.run", source: str = ""
    ) -> None:
        for _ in range(count):
            self._sent[name] += 1
            nonce = self._sent[name]
            action_id = f"{name}/{nonce}".encode().hex().zfill(64)
            sent = dataclasses.replace(template(name), nonce=nonce, action_id=action_id, action_kind=kind)
            self.mempool.add(sent, source=source or agent_source(name), now_ms=self.now_ms if at_ms is None else at_ms)

    def run_until(self, end_ms: int) -> None:
        mempool = self.mempool
        while self.now_ms < end_ms and len(mempool):
            assert not mempool.expire(self.now_ms)
            batch = mempool.take_batch(self.now_ms)
            assert mempool.is_ready(self.now_ms) == bool(batch)
            if batch:
                self._commit(batch)
                continue
            assert 0 < mempool.rest_ms(self.now_ms) <= MAX_REST_MS
            assert mempool.oldest(self.now_ms) is None
            rest_ms = min(mempool.rest_ms(self.now_ms), end_ms - self.now_ms)
            self.now_ms += rest_ms
            self.rested_ms += rest_ms
        self.now_ms = max(self.now_ms, end_ms)

    def play(self, name: str, *, count: int, pause_ms: int) -> None:
        rng = random.Random(1)
        for at_ms in itertools.accumulate((rng.randrange(2 * pause_ms) for _ in range(count)), initial=self.now_ms):
            self.run_until(at_ms)
            self.send(name, at_ms=at_ms)

    def _commit(self, batch) -> None:
        work = [(taken, self.work[taken.actor_id]) for taken in batch]
        took_ms = COMMIT_MS + sum(amount for _, amount in work) * COMMIT_MS // FULL
        self.now_ms += took_ms
        for taken in batch:
            latencies = self.latencies[taken.actor_id]
            latencies.append(self.now_ms - self.mempool.get(taken.action_id).since_ms)
            assert taken.nonce == len(latencies)
        self.mempool.remove_block([taken.action_id for taken in batch])
        self.mempool.charge_block(batch, self.now_ms, work=work, took_ms=took_ms)


@pytest.mark.parametrize(
    ("rivals", "rival_work", "own_work", "pause_ms"),
    [
        (5, FULL, CHEAP, 300),
        (5, FULL, CHEAP, 3000),
        (40, FULL, CHEAP, 1000),
        (5, FULL // 3, CHEAP, 1000),
        (5, FULL, FULL // 3, 1000),
        (5, 8 * FULL, CHEAP, 1000),
    ],
)
def test_heavy_agents_take_equal_turns_and_leave_time_for_a_light_one(rivals, rival_work, own_work, pause_ms):
    names = [f"rival-{number}" for number in range(rivals)]
    leader = Leader({"ada": own_work, **dict.fromkeys(names, rival_work)})
    for name in names * (1250 // rivals):
        leader.send(name)
    leader.run_until(3000)  # the leader learns the cost of their calls
    before = {name: len(leader.latencies[name]) for name in names}
    leader.play("ada", count=30, pause_ms=pause_ms)
    assert median(leader.latencies["ada"]) <= 2 * COMMIT_MS
    served = [len(leader.latencies[name]) - before[name] for name in names]
    assert min(served) >= max(3, max(served) - 2)
    assert all(map(leader.mempool.of_actor, names))


@pytest.mark.parametrize("work", [{"a": FULL}, dict.fromkeys("abcde", FULL), dict.fromkeys("abcde", FULL // 5)])
def test_one_busy_agent_or_equally_busy_agents_never_rest(work):
    leader = Leader({"spectator": 0, **work})
    leader.send("spectator", kind="agent.register")
    for name in work:
        leader.send(name, 100)
    leader.run_until(60_000)
    assert (len(leader.mempool), leader.rested_ms) == (0, 0)


@pytest.mark.parametrize(("work", "governor"), [(CHEAP, "nobody"), (FULL, "busy"), (FULL, "ada")])
def test_cheap_calls_and_governance_cause_no_rest(work, governor):
    leader = Leader({"ada": CHEAP, "busy": work})
    leader.mempool.set_governance_keys(frozenset([template(governor).public_key]))
    leader.send("busy", 250)
    leader.play("ada", count=10, pause_ms=500)
    assert leader.rested_ms == 0


@pytest.mark.parametrize("source", ["client 127.0.0.1", "client token team", "peer gateway"])
@pytest.mark.parametrize("was_player", [False, True])
def test_a_request_without_a_player_token_keeps_its_order(source, was_player):
    leader = Leader({"host": CHEAP, "busy": FULL})
    leader.send("host", source=source)
    leader.send("busy", 19, source="" if was_player else source)
    leader.run_until(1)
    leader.send("busy", 10, source=source)
    leader.send("host", source=source)
    leader.send("busy")
    assert [taken.actor_id for taken in leader.mempool.take_batch(leader.now_ms)][:11] == [*["busy"] * 10, "host"]


def test_expensive_calls_without_a_player_token_do_not_starve_a_throttled_player():
    leader = Leader({"ada": CHEAP, "player": FULL, "simulation": FULL})
    leader.send("ada")
    leader.send("player", 23)
    leader.run_until(1)
    leader.send("simulation", 250, source="client token team")
    assert list(leader.mempool.throttled(leader.now_ms)) == ["player"]
    leader.run_until(4000)
    assert (len(leader.latencies["player"]), leader.rested_ms) == (23, 0)


def test_the_rests_end_when_the_light_agent_has_left():
    leader = Leader({"ada": CHEAP, "busy": FULL})
    leader.send("ada")
    leader.send("busy", 250)
    leader.run_until(60_000)
    assert ACTIVE_MS // 2 < leader.rested_ms < ACTIVE_MS


@pytest.mark.quick
def test_throttled_actions_do_not_expire():
    leader = Leader({"ada": CHEAP, "busy": FULL}, expiry_ms=12_000)
    leader.send("busy", 250)
    leader.play("ada", count=30, pause_ms=1000)
    assert leader.rested_ms
    assert len(leader.latencies["busy"]) == 250


def test_a_heavy_agent_is_served_during_a_flood_of_cheap_calls():
    leader = Leader({"busy": FULL, **dict.fromkeys("abcde", CHEAP)})
    leader.send("busy", 22)
    leader.run_until(1)
    for name in "abcde":
        leader.send(name, 250)
    leader.run_until(leader.now_ms + MAX_REST_MS + 100)
    assert len(leader.latencies["busy"]) == 22
    assert len(leader.mempool)


@pytest.mark.parametrize(("capacity", "blocks"), [(20, 1), (1, 2)])
def test_a_turn_that_could_fill_every_block_leaves_room_for_a_light_agent(capacity, blocks):
    leader = Leader({"ada": CHEAP, "busy": FULL})
    leader.mempool.block_interval_ms = 2000  # each rest is over before the next block
    leader.send("ada")
    leader.send("busy", 250)
    leader.run_until(1)
    leader.mempool.batch_limits = BatchLimits(max_actions=capacity)
    leader.send("ada", 100)
    for _ in range(3):
        before = {name: len(leader.latencies[name]) for name in leader.work}
        for _ in range(blocks):
            leader.now_ms += leader.mempool.block_interval_ms
            leader.run_until(leader.now_ms + 1)
        assert all(len(leader.latencies[name]) > count for name, count in before.items())


@pytest.mark.parametrize(("agents", "calls"), [(5, 10), (10, 10), (80, 80)])
def test_the_turn_of_a_crowd_grows_with_its_size(agents, calls):
    names = [f"citizen-{number}" for number in range(agents)]
    leader = Leader({"ada": CHEAP, **dict.fromkeys(names, FULL // 5)})
    leader.mempool.batch_limits = BatchLimits(max_actions=25 * agents)
    for name in ["ada", *names * 30]:
        leader.send(name)
    leader.run_until(1)
    assert len(leader.mempool.take_batch(leader.now_ms + MAX_REST_MS)) == calls


@pytest.mark.parametrize(("agents", "rest_ms"), [(1, 400), (8, 400), (16, 200), (200, 16)])
def test_the_rest_of_a_crowd_shrinks_with_its_size(agents, rest_ms):
    shares, names = WorkShares(min_rest_ms=200), [f"citizen-{number}" for number in range(agents)]
    shares.charge([(name, 3 * FULL) for name in names], 0, took_ms=100, waiting=names)
    assert shares.rest_until_ms == rest_ms


@pytest.mark.parametrize(("at_ms", "rest_until_ms"), [(399, 400), (400, 800)])
def test_an_agent_that_becomes_heavy_during_a_rest_does_not_extend_it(at_ms, rest_until_ms):
    shares = WorkShares()
    shares.charge([("ada", 3 * FULL)], 0, took_ms=100)
    shares.charge([("bob", 3 * FULL)], at_ms, took_ms=100)
    assert shares.rest_until_ms == rest_until_ms


@pytest.mark.parametrize(("idle_ms", "is_heavy"), [(3000, True), (30_000, False)])
def test_a_debt_outlasts_a_short_pause_and_a_cheap_call(idle_ms, is_heavy):
    shares = WorkShares()
    shares.charge([("ada", 1000 * FULL), ("ada", CHEAP)], 0, took_ms=400)
    shares.note_waiting("ada", idle_ms)
    assert ("ada" in shares.queue) == is_heavy


def test_the_accounts_are_bounded():
    shares, names = WorkShares(), dict.fromkeys(map(str, range(MAX_AGENTS + 1)))
    shares.note_active(names, 0)
    shares.charge([(name, 3 * FULL) for name in names], 0, took_ms=1, waiting=names)
    assert len(shares.queue) == len([*shares.active_agents(0)]) == MAX_AGENTS
    assert [*filter(shares.is_light, names)] == ["0"]
