"""Tests for the state machine that rotates validator and governance keys."""

from __future__ import annotations

from dataclasses import dataclass, field

import pytest

from agentworld_core.membership.directory import (
    DirectoryChanges,
    check_next_directory,
    key_entry,
    next_directory,
    revoked_key,
)
from agentworld_core.membership.rotation import (
    CONFIRM_TIMEOUT_MS,
    Done,
    KeyRing,
    KeyState,
    MakeKey,
    NodeReport,
    Rotation,
    RotationInputs,
    RotationProgress,
    Step,
    SwitchSigning,
    Wait,
    plan_rotation,
)
from agentworld_core.messages import Directory, Revocation
from tests.unit.core.membership.worlds import first_directory, signed, signer, statement

pytestmark = pytest.mark.quick


NODES = ("a", "b", "c", "d")
OVERLAP = 10 * CONFIRM_TIMEOUT_MS


@dataclass
class FakeControlPlane:
    """A fake control plane that carries out the rotation steps for the key of validator ``a``, or of governance.

    Tests change its fields to delay nodes, discard the stored progress or advance the clock.
    """

    governs: bool = False
    votes: bool = True
    generation: int = 1
    now_ms: int = 0
    current: Directory = field(default_factory=lambda: first_directory(dict.fromkeys(NODES, 1)))
    pending: Directory | None = None
    epochs: dict[str, int] = field(default_factory=lambda: dict.fromkeys(NODES, 1))
    signs_with: str = ""
    active: str = ""
    revocations: list[Revocation] = field(default_factory=list)
    progress: RotationProgress = field(default_factory=RotationProgress)
    steps: list[Step] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.keys = {1: key_entry(signer(self.name(1)).public_key, 1)}
        self.active = self.signs_with = self.keys[1].key_id

    def name(self, generation: int) -> str:
        base = "gov" if self.governs else "a"
        return base if generation == 1 else f"{base}{generation}"

    def decide(self) -> Rotation:
        given = RotationInputs(
            ring=KeyRing(generations=tuple(self.keys.values()), active_key_id=self.active, progress=self.progress),
            member_id=None if self.governs else "a",
            generation=self.generation,
            overlap_ms=OVERLAP,
            current=self.current,
            pending=self.pending,
            reports={
                node: NodeReport(epoch=epoch, active_key_id=self.signs_with if node == "a" else "")
                for node, epoch in self.epochs.items()
            },
            revoked=[revoked_key(item) for item in self.revocations],
            now_ms=self.now_ms,
            votes=self.votes,
            lost=not any(key.key_id in self.key_ids() for key in self.keys.values()),
        )
        decided = plan_rotation(given)
        assert plan_rotation(given) == decided
        return decided

    def run(self) -> Step:
        """Carry out steps until the rotation waits or is done, and return that last step."""
        for _ in range(20):
            decided = self.decide()
            self.progress = decided.progress
            self.steps.append(decided.step)
            match decided.step:
                case MakeKey(generation):
                    self.keys[generation] = key_entry(signer(self.name(generation)).public_key, generation)
                case DirectoryChanges() as changes:
                    assert self.pending is None
                    proposed = next_directory(self.current, changes, now_ms=self.now_ms)
                    names = ["gov"] if not self.governs else [self.name(g) for g in self.keys]
                    known = {key.key_id for key in (*self.current.governance, *proposed.governance)}
                    proposed = signed(proposed, *[name for name in names if signer(name).key_id in known])
                    check_next_directory(self.current, proposed)
                    self.pending = proposed
                case SwitchSigning(key_id):
                    self.active = key_id
                case _:
                    return decided.step
        raise AssertionError(f"does not come to rest: {self.steps[-4:]}")

    def activate_pending(self, *nodes: str) -> None:
        """Activate the pending directory, and let ``nodes`` (by default all) report its epoch."""
        assert self.pending is not None
        self.current, self.pending = self.pending, None
        for node in nodes or NODES:
            self.epochs[node] = self.current.epoch

    def key_ids(self) -> list[str]:
        keys = self.current.governance if self.governs else self.current.members[0].keys
        return [key.key_id for key in keys]

    def states(self) -> list[KeyState]:
        return [state for _, state in self.decide().keys]


def key(name: str) -> str:
    return signer(name).key_id


def in_overlap(*, now_ms: int = 0) -> FakeControlPlane:
    """Return a control plane whose validator has just begun to sign with its second key."""
    home = FakeControlPlane(generation=2, now_ms=now_ms)
    home.run()
    home.activate_pending()
    home.run()
    home.signs_with = key("a2")
    assert isinstance(home.run(), Wait)
    return home


@pytest.mark.parametrize("governs", [False, True])
def test_first_generation_needs_no_rotation(governs):
    home = FakeControlPlane(governs)
    assert home.run() == Done()
    assert home.states() == [KeyState.ACTIVE]


def test_rotation_creates_trusts_and_activates_the_new_key_then_retires_the_old():
    home = FakeControlPlane(generation=2)
    old, new = key(home.name(1)), key(home.name(2))
    assert home.run() == Wait("DirectoryPending")
    assert home.states() == [KeyState.ACTIVE, KeyState.PENDING]
    home.activate_pending("a", "b")
    assert home.run() == Wait("NodesToConfirm", ("c", "d"), until_ms=CONFIRM_TIMEOUT_MS)
    assert home.active == old
    assert home.states() == [KeyState.ACTIVE, KeyState.TRUSTED]
    home.epochs |= {"c": 2, "d": 2}
    assert home.run() == Wait("SignerToSwitch", ("a",))
    assert home.active == new
    home.signs_with = new
    assert home.run() == Wait("Overlap", until_ms=OVERLAP)
    assert home.states() == [KeyState.RETIRING, KeyState.ACTIVE]
    assert sorted(home.key_ids()) == sorted([old, new])
    home.now_ms = OVERLAP
    assert home.run() == Wait("DirectoryPending")
    home.activate_pending()
    assert home.run() == Done()
    assert home.key_ids() == [new]
    assert home.states() == [KeyState.RETIRED, KeyState.ACTIVE]
    assert [type(step) for step in home.steps if not isinstance(step, Wait)] == [
        MakeKey,
        DirectoryChanges,
        SwitchSigning,
        DirectoryChanges,
        Done,
    ]


def test_old_governance_key_is_retired_by_the_directory_that_adds_the_new_one():
    home = FakeControlPlane(governs=True, generation=2)
    assert home.run() == Wait("DirectoryPending")
    assert home.states() == [KeyState.ACTIVE, KeyState.PENDING]
    home.activate_pending("a")
    assert home.states() == [KeyState.RETIRED, KeyState.TRUSTED]
    assert home.run() == Done()
    assert (home.active, home.key_ids()) == (key("gov2"), [key("gov2")])
    assert home.states() == [KeyState.RETIRED, KeyState.ACTIVE]


def test_many_rotations_in_one_overlap_retire_the_oldest_keys_early():
    home = FakeControlPlane()
    for generation in range(2, 22):
        home.generation = generation
        assert home.run() == Wait("DirectoryPending")
        home.activate_pending()
        home.run()
        home.signs_with = home.active
        assert home.run() == Wait("Overlap", until_ms=OVERLAP)
        assert home.active == key(home.name(generation))
    assert sorted(home.key_ids()) == sorted(key(home.name(generation)) for generation in range(6, 22))


def test_quorum_of_confirmations_is_sufficient_after_the_timeout():
    home = FakeControlPlane(generation=2)
    home.run()
    home.activate_pending("a", "b")
    home.run()
    home.now_ms = CONFIRM_TIMEOUT_MS
    assert home.run() == Wait("NodesToConfirm", ("c", "d"))
    home.epochs["c"] = 2
    assert home.run() == Wait("SignerToSwitch", ("a",))


def test_old_key_is_kept_until_its_node_signs_with_the_new_one():
    home = FakeControlPlane(generation=2)
    home.run()
    home.activate_pending()
    home.run()
    home.now_ms = 10**9
    assert home.run() == Wait("SignerToSwitch", ("a",))


def test_lost_progress_only_restarts_the_overlap():
    home = in_overlap()
    home.now_ms, home.progress = OVERLAP - 1, RotationProgress()
    assert home.run() == Wait("Overlap", until_ms=2 * OVERLAP - 1)
    home.now_ms = 2 * OVERLAP
    assert home.run() == Wait("DirectoryPending")


def test_clock_moving_backward_does_not_keep_the_old_key_beyond_one_overlap():
    home = in_overlap(now_ms=10**9)
    home.now_ms = 0
    assert home.run() == Wait("Overlap", until_ms=OVERLAP)
    home.now_ms = OVERLAP
    assert home.run() == Wait("DirectoryPending")


def test_rotation_waits_for_another_pending_change():
    home = FakeControlPlane(generation=2)
    other = FakeControlPlane()
    home.run()
    home.pending = next_directory(other.current, DirectoryChanges(), now_ms=0)
    assert home.run() == Wait("AnotherChangePending")


def test_revoked_active_key_is_replaced_immediately():
    home = FakeControlPlane()
    home.run()
    home.revocations.append(statement(key("a"), "gov"))
    assert home.run() == Wait("DirectoryPending")
    assert home.states() == [KeyState.REVOKED, KeyState.PENDING]
    home.activate_pending("a")
    assert home.run() == Done()
    assert home.active == key("a2")
    assert home.key_ids() == [key("a2")]
    assert [item.key_id for item in home.current.revoked] == [key("a")]
    assert home.states() == [KeyState.REVOKED, KeyState.ACTIVE]


def test_revoked_new_key_is_replaced_by_the_next_generation():
    home = FakeControlPlane(generation=2)
    home.run()
    home.activate_pending("a")
    home.revocations.append(statement(key("a2"), "gov"))
    assert home.run() == Wait("DirectoryPending")
    home.activate_pending()
    home.run()
    assert home.active == key("a3")
    assert key("a2") not in home.key_ids()


def test_revoked_retiring_key_is_removed_immediately():
    home = in_overlap()
    home.revocations.append(statement(key("a"), "gov"))
    assert home.run() == Wait("DirectoryPending")
    home.activate_pending()
    assert home.key_ids() == [key("a2")]


def test_a_revoked_governance_key_is_replaced_in_one_epoch():
    home = FakeControlPlane(governs=True)
    home.run()
    home.revocations.append(statement(key("gov"), "gov"))
    assert home.run() == Wait("DirectoryPending")
    home.activate_pending()
    assert home.run() == Done()
    assert home.key_ids() == [key("gov2")]


def test_key_of_a_non_member_stays_pending():
    home = FakeControlPlane()
    home.current = first_directory({"b": 1})
    assert home.run() == Wait("NotAMember", ("a",))
    assert home.states() == [KeyState.PENDING]


def test_key_of_a_non_voting_node_rotates_without_waiting():
    home = FakeControlPlane(votes=False)
    home.current = first_directory({"b": 1})
    assert (home.run(), home.states()) == (Done(), [KeyState.ACTIVE])
    home.generation = 2
    assert (home.run(), home.states()) == (Done(), [KeyState.RETIRED, KeyState.ACTIVE])


def test_key_revoked_before_its_validator_joins_is_replaced_immediately():
    home = FakeControlPlane()
    home.current = first_directory({"b": 1})
    home.revocations.append(statement(key("a"), "gov"))
    assert home.run() == Wait("NotAMember", ("a",))
    assert (home.active, home.pending) == (key("a2"), None)


def test_joining_validator_keeps_its_key_until_it_is_a_member():
    home = FakeControlPlane(generation=2)
    home.pending, home.current = home.current, first_directory({"b": 1})
    assert home.run() == Wait("NotAMember", ("a",))
    assert home.active == key("a")


def test_rolled_back_key_ring_reuses_neither_an_old_key_nor_a_lost_generation():
    home = FakeControlPlane()
    home.run()
    before = (dict(home.keys), home.active, home.progress)
    home.generation = 2
    home.run()
    home.activate_pending()
    home.run()
    home.signs_with = home.active
    home.run()
    home.now_ms += OVERLAP
    home.run()
    home.activate_pending()
    assert home.key_ids() == [key("a2")]
    home.keys, home.active, home.progress = before
    home.generation = 1
    home.run()
    home.activate_pending()
    assert home.key_ids() == [key("a2"), key("a3")]


def test_lost_private_key_is_replaced_by_a_new_one():
    home = FakeControlPlane()
    home.run()
    home.keys[1] = key_entry(signer("a-again").public_key, 1)
    assert home.run() == Wait("DirectoryPending")
    home.activate_pending()
    home.run()
    assert home.active == key("a-again")


@pytest.mark.parametrize("governs", [False, True])
def test_rotation_resumes_after_an_interruption_at_any_step(governs):
    """All progress except the signing time is lost before each run, and directories become active one run late."""
    home = FakeControlPlane(governs, generation=3)
    for _ in range(60):
        home.progress = RotationProgress(
            signing_key_id=home.progress.signing_key_id, signing_since_ms=home.progress.signing_since_ms
        )
        step = home.run()
        if step == Done():
            break
        home.now_ms += OVERLAP // 2
        home.signs_with = home.active
        if home.pending is not None:
            home.activate_pending()
    assert home.run() == Done()
    assert home.key_ids() == [key(home.name(3))]
    assert home.active == key(home.name(3))
