"""Restores into another number of replicas, and problems that only the nodes can report, such as a failing bucket."""

from __future__ import annotations

import random
from collections import Counter
from typing import Any

from agentworld_client.nodes.status import BACKUP_DAMAGED, AlertsState, MemberRevocations, Reconciliation
from agentworld_control.restore.unsigned_backup import restrict_to_party
from agentworld_core.hashing import content_id
from tests.simulation.control.cluster import SimulatedCluster
from tests.simulation.control.edits import (
    MACHINE,
    SIMULATED_CLUSTER,
    back_up,
    edit,
    hibernate,
    lose_and_restore,
    pause,
    restart,
    scale,
)
from tests.simulation.control.mistake_oracles import is_refusing
from tests.simulation.control.oracles import require
from tests.simulation.control.plane import SimulatedPlane
from tests.simulation.control.user import NAME, WORLD, User
from tests.unit.operator.troubles import Trouble, Troubles

_FROM_PATHS = "bucket endpoint region pathStyle prefix credentials secretRef.name"
_START_STEPS = 12
_BACKUP, _VOLUME = "NotBackedUp", "VolumeNearlyFull"


async def _ensure_bucket(user: User, rng: random.Random) -> None:
    if "objectStore" not in user.spec.get("storage", {}):
        await back_up(user, rng)


# Restores


@edit(1, [SIMULATED_CLUSTER], World=" ".join(f"restore.from.{path}" for path in _FROM_PATHS.split()))
async def restore_from(user: User, rng: random.Random) -> None:
    """Restore the World into a new prefix with another number of replicas, which may change during the restore."""
    plane = user.plane
    await _ensure_bucket(user, rng)
    if (source := user.spec.get("storage", {}).get("objectStore")) is None:
        return
    members = len(plane.chain[-1].members)
    changes = {
        "validators": {"replicas": max(1, members + rng.choice([-2, -1, -1, 1]))},
        "storage": {"objectStore": {"prefix": f"restored-{plane.clusters}"}},
        "restore": {"from": dict.fromkeys(user.spec.get("restore", {}).get("from", {})) | source, "newKeys": None},
    }
    if not await lose_and_restore(user, rng, changes):
        return
    # A restored node does not vote until it has reached every member, because any of them may have newer blocks.
    plane.nodes.is_syncing_held = True
    if rng.random() < 0.5:
        plane.kill_at_write(rng.randint(1, 50), before=rng.random() < 0.5)
    await plane.wait(rng.choice([0, 1, 2]))
    if rng.random() < 0.5:
        await scale(user, rng)
    plane.refusals = []  # a quota or a policy may keep a member from starting
    for _ in range(_START_STEPS):
        if not _absent_members(plane):
            break
        await plane.wait(1)
    require(not _absent_members(plane), "RESTORED", f"the restored nodes wait in vain for {_absent_members(plane)}")
    plane.nodes.is_syncing_held = False


def _absent_members(plane: SimulatedCluster) -> list[str]:
    """Return the members that do not run with their listed identity, although no manifest suspends them."""
    running = {(node.node_id, node.peer_id) for node in plane.nodes.nodes.values()}
    suspended = [name for name, item in plane.resources("Validator").items() if item["spec"].get("suspend")]
    own = restrict_to_party(plane.chain[-1], NAME if "join" in plane.kube.read("World", NAME)["spec"] else "")
    members = [member for member in own.members if member.member_id not in suspended]
    return [member.member_id for member in members if (member.member_id, member.peer_id) not in running]


# Problems that the nodes report


def troubles_of(plane: Any) -> Troubles:
    return plane.nodes.troubles if isinstance(plane, SimulatedCluster) else plane.machine.chain.troubles


_REFUSED = {"bucket_complete": False, "bucket_problem": "the bucket has denied access"}
_DAMAGED = {"bucket_complete": False, "bucket_problem": f"{BACKUP_DAMAGED}: block 1", "bucket_damaged": True}


def build_bucket_troubles(node: str) -> list[Trouble]:
    return [Trouble(others=_REFUSED), Trouble(node=node, own=_DAMAGED)]


def build_troubles(plane: Any, node: str) -> dict[str, Trouble]:
    """Return the troubles of a node or of the world, other than those of the bucket, by reason."""
    troubles = {
        "EngineFailed": Trouble(node=node, own={"engine_problem": "cannot compile"}),
        "InvalidKey": Trouble(node=node, own={"key_problems": ("g9.pem is unreadable",)}),
        "BeatPostponed": Trouble(others={"beat_problem": "the beat is postponed"}),
        "StateNearlyFull": Trouble(others={"state_bytes": 99, "state_limit_bytes": 100}),
    }
    if isinstance(plane, SimulatedCluster):
        troubles[_VOLUME] = Trouble(node=node, own={"storage_used_percent": 90})
    else:  # the fake cluster elects no node to compare the revocations, and would replay the dead letters
        comparison = Reconciliation(compared_ms=1, members=(MemberRevocations(node_id=node, state="diverged"),))
        own = {"revoked_set_hash": content_id(b"other")}
        troubles["NodesDiverged"] = Trouble(node=node, own=own, others={"reconciliation": comparison})
        troubles["DeadLettersGrowing"] = Trouble(node=node, own={"alerts": AlertsState(accepted=1, dead=1)})
    return troubles


@edit(2, [SIMULATED_CLUSTER])
async def fail_bucket(user: User, rng: random.Random) -> None:
    """Let the bucket refuse the nodes, or let one node find damage in it. If it fails already, let it recover."""
    await _ensure_bucket(user, rng)
    await _start_or_end(user, rng, _BACKUP, rng.choice(build_bucket_troubles(_pick_member(user, rng))))


@edit(2, [SIMULATED_CLUSTER, MACHINE])
async def report_problem(user: User, rng: random.Random) -> None:
    """Let the nodes report a problem of one of them or of the world, or let that problem end."""
    await _start_or_end(user, rng, *rng.choice([*build_troubles(user.plane, _pick_member(user, rng)).items()]))


def _pick_member(user: User, rng: random.Random) -> str:
    return rng.choice(user.plane.chain[-1].members).member_id if user.plane.chain else f"{NAME}-0"


async def _start_or_end(user: User, rng: random.Random, reason: str, trouble: Trouble) -> None:
    """End a problem, or start it and then take away the means to ask the nodes about it."""
    troubles = troubles_of(user.plane)
    if troubles.pop(reason, None):
        user.notes.append(f"{reason} ends")
        return
    troubles[reason] = trouble
    user.notes.append(f"{reason} starts on {trouble.node or 'all nodes'}")
    await user.plane.wait(1)
    for cause in rng.sample([hibernate, pause, restart], rng.choice([0, 1, 1, 2])):
        await cause(user, rng)


class KnownProblems:
    """Checks that a problem which the status has shown stays there for as long as it lasts."""

    def __init__(self, plane: SimulatedPlane, reached: Counter[str]):
        self._plane, self._reached = plane, reached
        self._shown: dict[str, Any] = {}
        """For each reason that the status has shown, the trouble and the things that it concerned then."""

    def check(self) -> None:
        troubles = troubles_of(self._plane)
        world = self._plane.resources("World").get(NAME) if troubles else None
        self._shown = {reason: subject for reason, subject in self._shown.items() if reason in troubles}
        if world is None:
            return
        rows = (world.get("status") or {}).get("conditions", [])
        text = " ".join(f"{row['reason']}: {row.get('message', '')}" for row in rows if row["status"] != "Unknown")
        for reason, trouble in list(troubles.items()):
            subject = (id(trouble), world["metadata"].get("uid"), *self._describe_subject(world, reason, trouble))
            has_no_bucket = reason == _BACKUP and not self._has_bucket(world)
            if has_no_bucket or self._shown.get(reason, subject) != subject:
                del troubles[reason]  # the volume has grown, or the node or the bucket is gone
                self._shown.pop(reason, None)
            elif f"{reason}:" in text:
                self._shown[reason] = subject
                self._reached.update(["problem outlasts its nodes"] if not self._plane.revoked_by_node() else [])
            else:
                degraded = self._plane.condition(WORLD, "Degraded")
                require(reason not in self._shown, "KNOWN", f"{reason} has not ended, but Degraded is {degraded}")

    def _has_bucket(self, world: Any) -> bool:
        """Return whether the active manifest has a bucket, which a refused edit does not give it."""
        if isinstance(self._plane, SimulatedCluster) and is_refusing(self._plane):
            return bool(world["status"].get("storage", {}).get("bucketLocation"))
        return "objectStore" in world["spec"].get("storage", {})

    def _describe_subject(self, world: Any, reason: str, trouble: Trouble) -> list[Any]:
        validator = self._plane.resources("Validator").get(trouble.node)
        is_member = any(member.member_id == trouble.node for item in self._plane.chain[-1:] for member in item.members)
        subject: list[Any] = [validator is not None, is_member]
        if reason == _BACKUP:
            subject.append(world["spec"].get("storage", {}).get("objectStore"))
        if reason == _VOLUME:
            claim = self._plane.resources("PersistentVolumeClaim").get(trouble.node)
            subject.append(claim and (claim["metadata"]["uid"], str(claim["spec"]["resources"])))
        return subject
