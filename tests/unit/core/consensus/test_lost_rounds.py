"""A round that cannot succeed ends without its timeouts, and its block stays possible."""

from __future__ import annotations

from dataclasses import dataclass, replace

import pytest

from agentworld_core.consensus.events import (
    Effect,
    Event,
    ProposalValidated,
    ValidateProposal,
    ValidationPostponed,
    VoteReceived,
)
from agentworld_core.membership.directory import CRASH
from agentworld_core.messages import PRECOMMIT, PREVOTE
from tests.unit.core.consensus.bench import FOUR, Bench, R, only, proposal, vote
from tests.unit.core.consensus.test_engine import sent_votes
from tests.unit.core.consensus.test_links import delays, without

pytestmark = pytest.mark.quick


BODY = proposal("b", R(0, 0))
HASH = BODY.proposal.block_hash


@dataclass
class Judge(Bench):
    """Validator a, whose verdicts come from the test. At height 1, b, c, d and a propose in turn."""

    leaseless: bool = True

    def answer(self, effect: Effect) -> list[Event]:
        return [] if isinstance(effect, ValidateProposal) else super().answer(effect)

    def enter_next_round(self) -> None:
        self.hear(*(vote(name, R(0, 0), PRECOMMIT, None) for name in "bcd"))
        self.fire("precommit")

    def hear_polka(self) -> list[Effect]:
        return self.hear(*(vote(name, R(0, 0), PREVOTE, BODY) for name in "bcd"))


@pytest.mark.parametrize(
    "result",
    [
        ProposalValidated(1, HASH, valid=False),
        ProposalValidated(1, HASH, valid=True, is_vetoed=True),
        ValidationPostponed(1, HASH, has_ended=False),
        ValidationPostponed(1, HASH, has_ended=True),
    ],
    ids=["invalid", "vetoed", "dated ahead", "crashed"],
)
def test_a_rejected_block_costs_no_timeout_even_while_another_member_is_down(result):
    bench = Judge()
    bench.propose(BODY)
    bench.give(result)
    if isinstance(result, ValidationPostponed):
        assert delays(bench, "postponed") == [0]
        bench.fire("postponed")
    bench.hear(vote("b", R(0, 0), PREVOTE, BODY), vote("c", R(0, 0), PREVOTE, None))
    bench.fire("prevote")
    bench.hear(*(vote(name, R(0, 0), PRECOMMIT, None) for name in "bc"))
    bench.fire("precommit")
    assert delays(bench, "prevote") == delays(bench, "precommit") == [0]
    assert sent_votes(bench.effects) == [(PREVOTE, None), (PRECOMMIT, None)]
    assert bench.engine.round == R(0, 1)


@pytest.mark.parametrize("fault_model", [FOUR.fault_model, CRASH])
def test_one_nil_vote_does_not_end_a_phase(fault_model):
    bench = Bench(leaseless=True, directory=replace(FOUR, fault_model=fault_model))
    bench.propose(BODY)
    bench.hear(vote("b", R(0, 0), PREVOTE, BODY), vote("c", R(0, 0), PREVOTE, None))
    assert delays(bench, "prevote") == [1000]


@pytest.mark.parametrize("round_", [R(0, 4), R(1, 0)], ids=["second rotation", "leader"])
def test_rounds_do_not_spin_while_every_block_is_rejected(round_):
    bench, body = Judge(leaseless=round_.term == 0), proposal("b", round_)
    bench.hear(*(vote(name, round_, phase, None) for name in "bcd" for phase in (PREVOTE, PRECOMMIT)))
    assert only(bench.propose(body), ValidateProposal)
    bench.give(ValidationPostponed(1, body.proposal.block_hash, has_ended=False))
    assert min(bench.timers.values()) >= 1000


@pytest.mark.parametrize("has_ended", [False, True])
def test_a_locked_block_is_prevoted_once_it_can_be_judged(has_ended):
    bench = Judge()
    bench.propose(BODY)
    bench.give(ValidationPostponed(1, HASH, has_ended))
    bench.fire("postponed")
    assert not only(bench.hear_polka(), ValidateProposal)
    bench.enter_next_round()
    effects = bench.propose(proposal("c", R(0, 1), since=R(0, 0), of=BODY))
    assert bool(only(effects, ValidateProposal)) == has_ended
    assert sent_votes(bench.give(ProposalValidated(1, HASH, valid=True))) == [(PREVOTE, HASH)]


def test_a_vetoed_block_is_prevoted_only_after_a_polka():
    bench = Judge()
    bench.propose(BODY)
    assert sent_votes(bench.give(ProposalValidated(1, HASH, valid=True, is_vetoed=True))) == [(PREVOTE, None)]
    bench.hear(*(vote(name, R(0, 0), PREVOTE, BODY) for name in "bc"))
    bench.enter_next_round()
    assert not sent_votes(bench.propose(proposal("c", R(0, 1), since=R(0, 0), of=BODY)))
    assert sent_votes(bench.hear_polka()) == [(PREVOTE, HASH)]


def test_a_member_that_missed_its_turn_is_skipped_until_it_votes():
    bench = Judge()
    bench.fire("propose")
    bench.start_height(5)
    assert "absent:5:0.0" in bench.timers
    bench.hear(vote("b", R(0, 0), PREVOTE, None, height=5))
    bench.start_height(9)
    assert "absent:9:0.0" not in bench.timers


def test_a_vote_under_a_revoked_key_does_not_restore_a_turn():
    bench = without("b")
    bench.give(VoteReceived(vote("b", R(0, 0), PREVOTE, BODY), revoked=True))
    assert sent_votes(bench.fire("absent")) == [(PREVOTE, None), (PRECOMMIT, None)]
