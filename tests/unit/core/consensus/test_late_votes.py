"""Tests for equivocation checks on votes for decided heights, for duplicate votes, and for timeout backoff."""

from agentworld_core.consensus.equivocation import check_equivocation
from agentworld_core.consensus.equivocation import offender_of as culprit
from agentworld_core.consensus.events import (
    Commit,
    HeightStarted,
    LeaseObserved,
    RecordEvidence,
    SetTimer,
    Timeouts,
)
from agentworld_core.consensus.votes import HEIGHTS_KEPT
from agentworld_core.messages import PRECOMMIT, PREVOTE, CommitCertificate
from tests.unit.core.consensus.bench import FOUR, Bench, R, only, proposal, vote

OTHER = "f" * 64


def decide_height(bench: Bench, height: int = 1) -> CommitCertificate:
    """Commit a block with the votes of ``a``, ``b`` and ``c``, start the next height, and return the certificate."""
    body = proposal("b", R(1, 0), height=height)
    bench.propose(body)
    bench.hear(*(vote(name, R(1, 0), phase, body, height=height) for phase in (PREVOTE, PRECOMMIT) for name in "bc"))
    certificate = only(bench.effects, Commit)[-1].certificate
    bench.give(HeightStarted(height + 1, FOUR, R(1, 0), certificate))
    return certificate


def accused(effects: list) -> list[str]:
    """Verify the evidence that the effects record, and return the ids of the offenders."""
    found = [item.evidence for item in only(effects, RecordEvidence)]
    for evidence in found:
        check_equivocation(evidence, FOUR)
    return [culprit(evidence) for evidence in found]


class TestDecidedHeights:
    def test_late_vote_that_conflicts_with_a_counted_vote_is_evidence(self):
        bench = Bench()
        decide_height(bench)
        assert accused(bench.hear(vote("c", R(1, 0), PRECOMMIT, OTHER))) == ["c"]
        assert accused(bench.hear(vote("c", R(1, 0), PREVOTE, None))) == [], "one proof at a height is enough"
        assert accused(bench.hear(vote("b", R(1, 0), PREVOTE, None))) == ["b"]

    def test_late_vote_without_a_conflict_is_skipped_before_verification(self):
        bench = Bench()
        certificate = decide_height(bench)
        for late in (
            vote("c", R(1, 0), PRECOMMIT, certificate.block_hash),
            vote("d", R(1, 0), PRECOMMIT, OTHER),
            vote("c", R(1, 7), PRECOMMIT, OTHER),
            vote("stranger", R(1, 0), PRECOMMIT, OTHER),
        ):
            assert not bench.engine.should_process_vote(late)
            assert bench.hear(late) == []
        assert bench.engine.should_process_vote(vote("c", R(1, 0), PRECOMMIT, OTHER))

    def test_certificate_votes_are_checked_against_received_votes(self):
        bench = Bench()
        bench.hear(vote("c", R(1, 0), PRECOMMIT, OTHER))
        certificate = decide_height(Bench())
        assert accused(bench.give(HeightStarted(2, FOUR, R(1, 0), certificate))) == ["c"]

    def test_late_vote_that_conflicts_only_with_a_certificate_is_evidence(self):
        bench = Bench()
        bench.give(HeightStarted(2, FOUR, R(1, 0), decide_height(Bench())))
        assert accused(bench.hear(vote("c", R(1, 0), PRECOMMIT, OTHER))) == ["c"]

    def test_votes_are_kept_for_a_limited_number_of_heights_in_bounded_memory(self):
        bench = Bench()
        for height in range(1, HEIGHTS_KEPT + 2):
            decide_height(bench, height)
        assert not bench.engine.should_process_vote(vote("c", R(1, 0), PRECOMMIT, OTHER, height=1))
        assert bench.engine.should_process_vote(vote("c", R(1, 0), PRECOMMIT, OTHER, height=2))
        for attempt in range(500):
            bench.hear(vote("c", R(1, attempt), PRECOMMIT, f"{attempt:064x}", height=2))
        books = bench.engine._late_vote_checker._books
        assert len(books) == HEIGHTS_KEPT
        assert sum(len(list(tally.all_votes())) for tally in books[2]._tallies.values()) <= 7


class TestDuplicateVotes:
    def test_counted_vote_is_not_processed_again(self):
        bench, heard = Bench(), vote("c", R(1, 0), PREVOTE, OTHER)
        assert bench.engine.should_process_vote(heard)
        bench.hear(heard)
        assert not bench.engine.should_process_vote(heard)
        assert bench.engine.should_process_vote(vote("c", R(1, 0), PRECOMMIT, OTHER))
        assert bench.engine.should_process_vote(vote("c", R(1, 0), PREVOTE, None)), (
            "the other vote of one that votes twice"
        )
        assert bench.engine.should_process_vote(vote("c", R(1, 0), PREVOTE, OTHER, height=2))


class TestTimeoutBackoff:
    def wait(self, effects: list) -> int:
        """Return the delay of the first propose timer that the effects set, in milliseconds."""
        return next(item.delay_ms for item in only(effects, SetTimer) if item.name.startswith("propose:"))

    def test_timeouts_keep_growing_when_the_leader_changes(self):
        bench, timeouts = Bench(), Timeouts()
        assert self.wait(bench.effects) == timeouts.propose(0)
        for term in range(2, 6):
            assert self.wait(bench.give(LeaseObserved(term, "b" if term % 2 else "c"))) == timeouts.propose(term - 1)

    def test_attempts_in_an_earlier_term_increase_the_timeout(self):
        bench, timeouts = Bench(), Timeouts()
        bench.hear(*(vote(name, R(1, 4), PREVOTE, None) for name in "cd"))
        assert self.wait(bench.give(LeaseObserved(2, "c"))) == timeouts.propose(5)

    def test_idle_terms_do_not_increase_the_timeout(self):
        bench, timeouts = Bench(work=False), Timeouts()
        for term in range(2, 6):
            bench.give(LeaseObserved(term, "b"))
        bench.hear(*(vote(name, R(5, 0), PREVOTE, None) for name in "cd"))
        assert self.wait(bench.effects) == timeouts.propose(0)

    def test_new_height_resets_the_timeout(self):
        bench, timeouts = Bench(), Timeouts()
        bench.give(LeaseObserved(2, "c"))
        bench.give(LeaseObserved(3, "b"))
        assert self.wait(bench.give(HeightStarted(2, FOUR, R(1, 0)))) == timeouts.propose(0)
