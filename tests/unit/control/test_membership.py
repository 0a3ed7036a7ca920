"""Scenario tests of the membership reconciler: rotation, joining and leaving, revocation, and crashes.

All scenarios run in memory. Those marked ``on_all_backends`` also run on the supervisor and the operator, which checks
their wiring.

The individual decisions are tested in ``tests/unit/core``. Features of a single backend, such as conditions or files,
are tested in ``tests/unit/operator`` and ``tests/unit/supervisor``.
"""

import dataclasses
import functools
from pathlib import Path
from typing import Any

import pytest

from agentworld_client.errors import GatewayError
from agentworld_control.backend import SignedDocuments
from agentworld_core.errors import InvalidField, StateMismatch
from agentworld_core.membership.directory import (
    DirectoryChanges,
    check_first_directory,
    check_next_directory,
    directory_hash,
    key_entry,
    next_directory,
)
from agentworld_core.messages import Revocation
from agentworld_core.planning.membership import FORCE_REMOVE
from agentworld_core.planning.revocations import FORCE_REVOKE
from agentworld_core.signing import Ed25519Signer, add_signature
from agentworld_supervisor import reconciler
from tests.effort import few_of
from tests.unit.control.control_planes import ControlPlane, InMemory, Killed, OnKubernetes, OnOneMachine
from tests.unit.core.membership.worlds import signer
from tests.unit.supervisor.fakes import FakeClient, governance, key, world

HOUR_MS = 3_600_000
HOURLY: dict[str, Any] = {"rotation": {"overlap": "1h"}}
CRASH: dict[str, Any] = {"consensus": {"faultModel": "Crash"}}
GOVERNANCE = "aurora-governance"


@pytest.fixture
def home(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ControlPlane:
    where = getattr(request, "param", "memory")
    found = {"memory": InMemory, "machine": lambda: OnOneMachine(tmp_path), "Kubernetes": OnKubernetes}[where]()
    monkeypatch.setattr(reconciler, "unix_ms", lambda: found.now_ms)
    return found


on_all_backends = pytest.mark.parametrize("home", few_of(["memory", "machine", "Kubernetes"]), indirect=True)


def states(home: ControlPlane, name: str = "aurora-0") -> dict[int, str]:
    """Return the state of each generation of a key."""
    assert home.seen.plan is not None
    return {entry.generation: state.value for entry, state in home.seen.plan.rotations[name].keys}


def trusted(home: ControlPlane) -> dict[str, list[int]]:
    """Return the key generations that the active membership directory trusts, by member."""
    return {member.member_id: [key.generation for key in member.keys] for member in home.directories[-1].members}


def governing(home: ControlPlane) -> list[list[int]]:
    """Return the generations of the governance keys in each epoch."""
    return [sorted(key.generation for key in item.governance) for item in home.directories]


def check_directory_chain(home: ControlPlane) -> None:
    """Verify that each membership directory is a valid successor of the previous one."""
    check_first_directory(home.directories[0])
    for before, after in zip(home.directories, home.directories[1:], strict=False):
        check_next_directory(before, after)


def revoked(*key_ids: str) -> list[dict[str, str]]:
    return [{"keyId": key_id, "reason": "stolen"} for key_id in key_ids]


# Rotation


@on_all_backends
async def test_key_is_rotated_on_request_and_on_schedule(home):
    spec: dict[str, Any] = {"rotation": {"overlap": "1h", "interval": "48h"}}
    await home.begin(world(4), key(**spec))
    home.edit(key(generation=2, **spec))
    await home.settle()
    assert (states(home), trusted(home)["aurora-0"]) == ({1: "Retiring", 2: "Active"}, [1, 2])
    home.now_ms += HOUR_MS
    await home.settle()
    assert (states(home), trusted(home)["aurora-0"]) == ({1: "Retired", 2: "Active"}, [2])
    home.now_ms += 48 * HOUR_MS
    await home.settle()
    assert trusted(home)["aurora-0"] == [2, 3]
    home.edit(key(generation=3, **spec))
    await home.settle()
    assert trusted(home)["aurora-0"] == [2, 3, 4], "the clock has not swallowed the wish"
    check_directory_chain(home)


@on_all_backends
async def test_world_rotates_overdue_keys_one_at_a_time_and_includes_a_new_validator(home):
    await home.begin(world(3))
    home.now_ms += 100 * HOUR_MS
    scheduled = world(4)
    scheduled["spec"]["validators"]["keyRotation"] = {"interval": "48h", "overlap": "1h"}
    home.edit(scheduled)
    for hours in (1, 1, 1, 46, 1, 1, 1, 1, 0):
        await home.settle()
        home.now_ms += hours * HOUR_MS
    assert trusted(home) == {"aurora-0": [3], "aurora-1": [3], "aurora-2": [3], "aurora-3": [2]}
    assert max(sum(len(member.keys) > 1 for member in item.members) for item in home.directories) == 1
    check_directory_chain(home)


async def test_governance_key_is_replaced_within_one_epoch(home):
    await home.begin(world(1), governance(**HOURLY))
    home.edit(governance(generation=2, **HOURLY))
    await home.settle()
    assert states(home, GOVERNANCE) == {1: "Retired", 2: "Active"}
    assert governing(home) == [[1], [2]], "both together would be two signatures of one person"
    assert [len(item.signatures) for item in home.directories] == [1, 2]
    home.edit(key(generation=2))
    await home.settle()
    assert states(home)[2] == "Active", "the new key signs alone"
    check_directory_chain(home)


@pytest.mark.parametrize("replicas", [1, 2])
async def test_overlapping_generations_of_a_governance_key_end_with_the_next_epoch(home, replicas):
    """Earlier releases kept the old and the new generation valid together for a while."""
    await home.begin(world(1), governance())
    home.edit(governance(generation=2), world(replicas))
    await home.once()
    await home.once()
    (first,), made = home.directories, home.store.signers(GOVERNANCE)
    both = DirectoryChanges(governance=[key_entry(one.public_key, number) for number, one in made.items()])
    home.directories.append(
        functools.reduce(add_signature, made.values(), next_directory(first, both, now_ms=home.now_ms))
    )
    home.store.entries["signed",] = SignedDocuments()
    home.chain.waiting = home.chain.announced = None
    await home.settle()
    assert governing(home) == [[1], [1, 2], [2]]
    assert len(trusted(home)) == replicas
    check_directory_chain(home)


# Members, fault model and governance


@on_all_backends
async def test_validator_joins_once_it_has_caught_up_and_can_rejoin(home):
    await home.begin(world(4))
    home.behind.add("aurora-4")
    home.edit(world(5))
    await home.settle()
    assert len(trusted(home)) == 4
    home.behind.clear()
    for replicas in (5, 4, 5):
        home.edit(world(replicas))
        await home.settle()
        assert [*trusted(home)] == [f"aurora-{n}" for n in range(replicas)]
    check_directory_chain(home)


async def test_fault_model_is_not_changed_if_the_reachable_validators_would_lose_the_quorum(home):
    await home.begin(world(3, **CRASH))
    home.away.add("aurora-1")
    home.edit(world(3, consensus={"faultModel": "Byzantine"}))
    await home.settle()
    refused = home.seen.plan.members
    assert (len(home.directories), refused.reason, refused.is_removal) == (1, "OthersAway", False)
    home.away.clear()
    await home.settle()
    assert home.directories[-1].fault_model == "Byzantine"


async def test_new_identity_is_not_proposed_while_the_quorum_needs_a_revoked_validator(home, monkeypatch):
    async def refuse(*_given: Any) -> None:
        raise InvalidField("has no new key yet")

    await home.begin(world(4))
    with monkeypatch.context() as patch:
        patch.setattr(home.store, "make_key", refuse)
        home.edit(key(revoked=revoked(home.seen.active["aurora-0"])))
        await home.passes(8)
        offered = len(home.chain.offered)
        home.identities["aurora-1"] = "another"
        await home.passes(8)
        assert [item.reason for item in home.chain.offered[offered:]] == []
        del home.identities["aurora-1"]
    await home.settle()
    home.identities["aurora-1"] = "another"
    await home.settle()
    assert home.directories[-1].members[1].peer_id == "another"


async def test_new_identity_is_not_proposed_together_with_a_forced_revocation(home):
    await home.begin(world(4))
    home.edit(key(revoked=revoked(home.seen.active["aurora-0"]), annotations={FORCE_REVOKE: "true"}))
    home.identities["aurora-1"] = "another"
    await home.once()
    assert (len(home.revoked("aurora-2")), home.seen.has_quorum) == (1, False)
    assert "another" not in [item.members[1].peer_id for item in home.chain.offered]


async def test_governance_member_and_its_replacement_are_swapped_in_one_epoch(home):
    await home.begin(world(4), governance())
    home.edit(governance("root"), world(4, governance={"keys": [GOVERNANCE, "root"], "threshold": 2}, **CRASH))
    await home.settle()
    current = home.directories[-1]
    assert (current.fault_model, len(current.governance), current.governance_threshold) == ("Crash", 2, 2)
    home.edit(governance("late"), world(4, governance={"keys": ["root", "late"], "threshold": 2}))
    await home.settle()
    wanted = {home.seen.active[name] for name in ("root", "late")}
    assert {entry.key_id for entry in home.directories[-1].governance} == wanted
    assert {len(item.governance) for item in home.directories[1:]} == {2}, "never three, of whom two must sign"
    check_directory_chain(home)


# Revocation


async def test_only_a_node_with_the_active_directory_can_reject_a_revocation(home, monkeypatch):
    publish = FakeClient.publish_revocation

    async def reject(client: FakeClient, statement: Revocation, *, force: bool) -> Any:
        if client._node_id == "aurora-3":
            raise InvalidField("is not a governance key", field="signatures[0].key_id")
        return await publish(client, statement, force=force)

    await home.begin(world(7), governance())
    home.edit(governance(generation=2))
    await home.settle()
    monkeypatch.setattr(FakeClient, "publish_revocation", reject)
    home.at_genesis.add("aurora-3")
    home.edit(key(revoked=revoked(home.seen.active["aurora-0"])))
    await home.once()
    assert (len(home.revoked("aurora-1")), home.seen.refused_revocations) == (1, ())
    home.at_genesis.clear()
    await home.once()
    assert [refusal.node for _, refusal in home.seen.refused_revocations] == ["aurora-3"]


async def test_revoked_key_is_replaced_and_an_unreachable_node_learns_of_it_later(home):
    await home.begin(world(7))
    stolen = home.seen.active["aurora-1"]
    home.away.add("aurora-3")
    home.edit(key("aurora-1", "aurora-1", revoked=revoked(stolen)))
    await home.once()
    assert [stolen in home.revoked(f"aurora-{n}") for n in range(4)] == [True, True, True, False]
    await home.settle()
    assert (states(home, "aurora-1"), trusted(home)["aurora-1"]) == ({1: "Revoked", 2: "Active"}, [2])
    assert [entry.key_id for entry in home.directories[-1].revoked] == [stolen]
    home.away.clear()
    await home.settle()
    assert stolen in home.revoked("aurora-3")
    check_directory_chain(home)


async def test_signed_revocation_spreads_from_one_node_and_a_forged_one_does_not(home):
    ada = Ed25519Signer(b"a" * 32)
    rules = {"keys": [GOVERNANCE, "ada"]}
    await home.begin(world(4, governance=rules), governance(), governance("ada", publicKey=ada.public_key.hex()))
    stolen = home.seen.active["aurora-1"]
    statement = Revocation(
        world_id="aurora", key_id=stolen, reason="", revoked_at_ms=1, requester_id="ada", signatures=()
    )
    forged = add_signature(dataclasses.replace(statement, key_id="f" * 32), Ed25519Signer(b"x" * 32))
    home.revoked("aurora-3").update({stolen: add_signature(statement, ada), forged.key_id: forged})
    await home.settle()
    assert [*home.revoked("aurora-0")] == [stolen]
    assert states(home, "aurora-1") == {1: "Revoked", 2: "Active"}


async def test_keys_revoked_together_are_all_replaced(home):
    await home.begin(world(7))
    stolen = [home.seen.active[f"aurora-{n}"] for n in (1, 2)]
    home.edit(key("aurora-1", "aurora-1", revoked=revoked(*stolen)))
    await home.settle()
    assert sorted(entry.key_id for entry in home.directories[-1].revoked) == sorted(stolen)
    assert trusted(home)["aurora-1"] == trusted(home)["aurora-2"] == [2]


async def test_key_of_the_only_validator_is_replaced_before_it_is_revoked(home):
    await home.begin(world(1))
    stolen = home.seen.active["aurora-0"]
    home.edit(key(revoked=revoked(stolen)))
    await home.once()
    assert (home.seen.revocations.replace_first, home.revoked("aurora-0")) == ((stolen,), {})
    await home.settle()
    assert [*home.revoked("aurora-0")] == [stolen]
    assert states(home) == {1: "Revoked", 2: "Active"}


async def test_key_needed_for_the_quorum_during_an_outage_is_replaced_before_it_is_revoked(home):
    await home.begin(world(4))
    stolen = home.seen.active["aurora-1"]
    home.away.add("aurora-3")
    home.edit(key("aurora-1", "aurora-1", revoked=revoked(stolen)))
    await home.settle()
    assert (states(home, "aurora-1"), trusted(home)["aurora-1"]) == ({1: "Revoked", 2: "Active"}, [2])
    assert stolen in home.revoked("aurora-0")


async def test_many_revocations_are_sent_in_batches_and_unknown_key_ids_are_skipped(home):
    await home.begin(world(4))
    made = [signer(f"old {number}") for number in range(150)]
    for number, one in enumerate(made, 2):
        home.store.entries["key", "aurora-0", number - 1000] = (key_entry(one.public_key, number - 1000), 1)
    ids = [one.key_id for one in made]
    home.edit(key(revoked=revoked(*ids, "f" * 32)))
    sizes = []
    for _ in range(3):
        await home.once()
        sizes.append(len(home.revoked("aurora-3")))
    assert sizes == [64, 128, 150]
    await home.settle()
    assert sorted(entry.key_id for entry in home.directories[-1].revoked) == sorted(ids)
    assert home.seen.revocations.unknown == ("f" * 32,)


async def test_key_revoked_before_its_validator_joins_is_replaced_and_blocks_no_rotation(home):
    await home.begin(world(4))
    home.behind.add("aurora-4")
    home.edit(world(5))
    await home.settle()
    home.edit(key("aurora-4", "aurora-4", revoked=revoked(home.seen.active["aurora-4"])), key(generation=2))
    await home.settle()
    assert states(home)[2] == "Active", "other keys are rotated"
    home.behind.clear()
    await home.settle()
    assert (states(home, "aurora-4"), trusted(home)["aurora-4"]) == ({1: "Revoked", 2: "Active"}, [2])


async def test_last_governance_key_is_revoked_only_with_a_successor_or_by_force(home, text_snapshot):
    await home.begin(world(4), governance())
    first = home.seen.active[GOVERNANCE]
    home.edit(governance(revoked=revoked(first)))
    await home.settle()
    text = home.seen.revocations.refused[first]
    assert "spec.generation" in text
    assert text == text_snapshot
    assert not home.revoked("aurora-0")
    home.edit(governance(revoked=revoked(first), generation=2))
    await home.settle()
    assert states(home, GOVERNANCE) == {1: "Revoked", 2: "Active"}
    last = home.seen.active[GOVERNANCE]
    home.edit(governance(revoked=revoked(first, last), generation=2, annotations={FORCE_REVOKE: "true"}))
    await home.once()
    assert last in home.revoked("aurora-0")


async def test_revoked_governance_key_does_not_sign_if_the_other_keys_suffice(home):
    await home.begin(world(4, governance={"keys": ["one", "two"]}), governance("one"), governance("two"))
    stolen, other = (home.seen.active[name] for name in ("one", "two"))
    home.edit(governance("one", revoked=revoked(stolen)))
    await home.settle()
    listed = next(item for item in home.directories if item.revoked)
    assert [item.key_id for item in home.revoked("aurora-0")[stolen].signatures] == [other]
    assert stolen not in [item.key_id for item in listed.signatures]


# Pending membership directories


async def test_directory_rejected_by_all_nodes_is_resubmitted_only_after_a_delay(home):
    await home.begin(world(4))
    home.chain.refuses = StateMismatch("is not what follows")
    home.edit(key(generation=2))
    await home.passes(8)
    assert (len(home.chain.offered), home.seen.refused_directory is None) == (4, False), "once to each node"
    home.chain.refuses = None
    home.now_ms += 10_000
    await home.settle()
    assert states(home)[2] == "Active"


async def test_directory_is_resubmitted_after_an_internal_error_of_the_nodes(home):
    await home.begin(world(4))
    home.chain.refuses = GatewayError({"code": "internal", "message": "the disk is full"}, status=500)
    home.edit(key(generation=2))
    await home.passes(4)
    waiting = home.seen.pending
    home.chain.refuses = None
    await home.settle()
    assert home.directories[1] == waiting


@on_all_backends
async def test_pending_directory_is_resubmitted_unchanged_after_a_restart_and_an_edit(home):
    await home.begin(world(4))
    home.behind |= {"aurora-1", "aurora-2"}
    home.edit(key(generation=2))
    await home.passes(4)
    waiting = home.seen.pending
    assert (waiting is None, len(home.directories)) == (False, 1)
    home.restart()
    home.edit(world(4, **CRASH))
    await home.passes(2)
    home.behind.clear()
    await home.settle()
    assert home.directories[1] == waiting, "no epoch gets a second document"


async def test_no_second_directory_is_signed_for_an_announced_epoch(home):
    await home.begin(world(4))
    home.edit(key(generation=2))
    while home.chain.announced is None:
        await home.once()
    del home.store.entries["signed",]
    home.restart()
    await home.once()
    assert home.seen.pending is None


# Crash recovery

EDITS: dict[str, tuple[int, dict[str, Any]]] = {
    "rotation": (2, key(generation=2, **HOURLY)),
    "governance": (1, governance(generation=2, **HOURLY)),
    "growth": (1, world(2)),
    "shrinking": (2, world(1, annotations={FORCE_REMOVE: "true"})),
    "revocation": (2, key(revoked=revoked(signer("aurora-1 1").key_id))),
}
"""For each scenario: the initial number of validators, and the manifest that is then applied."""


@pytest.mark.parametrize("edit", few_of(EDITS, 2))
async def test_crash_before_or_after_any_write_leads_to_the_same_result(edit):
    async def outcome(killed_at: float) -> tuple[Any, int]:
        home = InMemory()
        await home.begin(world(EDITS[edit][0]))
        begun = home.store.writes
        home.store.killed_at = begun + killed_at
        home.edit(EDITS[edit][1])
        for _ in range(2):
            try:
                await home.settle()
            except Killed:
                home.restart()
                await home.settle()
            home.now_ms += HOUR_MS
        check_directory_chain(home)
        assert len({*map(directory_hash, home.chain.offered)}) == len(home.directories) - 1, "one document for an epoch"
        return (states(home), states(home, GOVERNANCE), trusted(home), len(home.directories)), home.store.writes - begun

    undisturbed, writes = await outcome(0)
    assert writes > 1
    for number in range(2, 2 * writes + 2):
        assert (await outcome(number / 2))[0] == undisturbed, f"killed at write {number / 2}"
