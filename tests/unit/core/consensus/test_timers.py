"""Tests for the engine's timers: idling, rebroadcasts and the block interval."""

from agentworld_core.consensus.events import (
    BroadcastProposal,
    BroadcastVote,
    BuildBlock,
    SetTimer,
    TimerFired,
    WorkPending,
)
from agentworld_core.messages import PRECOMMIT, PREVOTE
from tests.unit.core.consensus.bench import Bench, R, only, proposal, vote
from tests.unit.core.consensus.test_engine import sent_votes


def test_idle_engine_does_nothing_until_work_arrives():
    bench = Bench(work=False, holder="a")
    assert bench.effects == []
    bench.give(WorkPending(True))
    assert only(bench.effects, BuildBlock)


def test_one_faulty_validator_cannot_wake_an_idle_engine():
    bench = Bench(work=False)
    assert bench.hear(vote("d", R(1, 0), PREVOTE, None), vote("d", R(1, 3), PRECOMMIT, None)) == []
    assert only(bench.hear(vote("c", R(1, 0), PREVOTE, None)), SetTimer)


def test_pending_work_without_a_leader_leads_to_a_nil_prevote():
    bench = Bench(holder=None)
    assert sent_votes(bench.fire("propose")) == [(PREVOTE, None)]


def test_timers_are_cancelled_when_no_work_is_pending():
    bench = Bench()
    running = {item.name for item in only(bench.effects, SetTimer)}
    cancelled = {effect.name for effect in bench.give(WorkPending(False)) if hasattr(effect, "name")}
    assert cancelled == running
    assert bench.give(TimerFired(next(iter(running)))) == []


def test_rebroadcast_sends_own_votes_first_then_the_proposal_with_backoff():
    bench, body = Bench(), proposal("b", R(1, 0))
    bench.propose(body)
    repeated = bench.fire("rebroadcast")
    assert sent_votes(repeated) == [(PREVOTE, body.proposal.block_hash)]
    assert not only(repeated, BroadcastProposal)
    again = bench.fire("rebroadcast")
    assert only(again, BroadcastProposal)
    delays = [item.delay_ms for item in only(bench.effects, SetTimer) if item.name.startswith("rebroadcast")]
    assert delays == sorted(set(delays))


def test_rebroadcast_includes_the_locked_block_and_the_votes_of_the_last_round():
    bench = Bench()
    body = bench.lock()
    bench.hear(vote("b", R(1, 0), PRECOMMIT, None), vote("c", R(1, 0), PRECOMMIT, None))
    bench.fire("precommit")
    bench.fire("rebroadcast")
    repeated = bench.fire("rebroadcast")
    assert [item.body for item in only(repeated, BroadcastProposal)] == [body]
    sent = {(item.vote.validator_id, item.vote.phase) for item in only(repeated, BroadcastVote)}
    assert sent >= {(name, phase) for name in "abc" for phase in (PREVOTE, PRECOMMIT)}


def test_block_interval_timer_runs_only_while_work_is_pending():
    bench = Bench(holder="a", block_interval_ms=1000)
    assert only(bench.effects, BuildBlock)
    bench.now_ms = 200
    first = len(bench.effects)
    bench.start_height(2)
    pace = only(bench.effects[first:], SetTimer)[0]
    assert (pace.name, pace.delay_ms) == ("pace:2", 800)
    assert not only(bench.effects[first:], BuildBlock)
    assert only(bench.give(TimerFired("pace:2")), BuildBlock)
    idle = Bench(holder="a", block_interval_ms=1000, work=False)
    idle.start_height(2)
    assert idle.effects == []
    idle.now_ms = 1000
    assert only(idle.give(WorkPending(True)), BuildBlock)
