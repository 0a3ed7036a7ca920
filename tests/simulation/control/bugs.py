"""Planted bugs for the simulator of the control plane. Each is a fault that an earlier release had."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Any

import pytest

from agentworld_control import observed
from agentworld_control.access import AccessInputs, AccessPlan
from agentworld_control.conditions import true
from agentworld_control.membership_result import MembershipResult
from agentworld_control.restore.restore_point import RestorePoint
from agentworld_operator.plan import edits
from agentworld_operator.reconcile import access, implied, key_backup, membership, read, results, world
from tests.simulation.command import Simulator
from tests.simulation.control.edits import EDITS
from tests.simulation.control.oracles import ORACLES
from tests.simulation.control.runner import Bug, simulate
from tests.simulation.control.tools import LAST_APPLIED


async def _do_nothing(*_arguments: object) -> None:
    pass


def _ignore_pending(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(MembershipResult, "_known_directories", property(lambda result: [result.directory]))


def _take_manifests_for_patches(patch: pytest.MonkeyPatch) -> None:
    without_applied = edits.without_applied

    def without_marked(fields: Mapping[str, Any], resource: Any) -> dict[str, Any]:
        is_marked = resource["kind"] == "Validator" and LAST_APPLIED in resource["metadata"].get("annotations", {})
        return without_applied(fields, resource) if is_marked else dict(fields)

    patch.setattr(edits, "without_applied", without_marked)


def _leave_peers_open(patch: pytest.MonkeyPatch) -> None:
    plan_access = access.plan_access

    def plan_open(inputs: AccessInputs, **options: Any) -> AccessPlan:
        network = dataclasses.replace(inputs.spec.network, peers="Anyone")
        return plan_access(
            dataclasses.replace(inputs, spec=dataclasses.replace(inputs.spec, network=network)), **options
        )

    patch.setattr(access, "plan_access", plan_open)
    patch.setattr(access, "access_conditions", lambda *_, **__: [true("AccessApplied")])


BUGS = [
    Bug("deletes what a pending directory lists", ("KEYS",), _ignore_pending),
    Bug(
        "forgets the edits of a deleted resource",
        ("STORED", "KEPT"),
        lambda p: p.setattr(world, "record_edits", _do_nothing),
    ),
    Bug(
        "leaves the edits out of the key backup",
        ("KEPT",),
        lambda p: p.setattr(key_backup, "edits_to_keep", lambda *_: {}),
        needs_restore=True,
    ),
    Bug(
        "keeps a replaced network identity",
        ("TIDY", "REPLACED"),
        lambda p: p.setattr(membership, "_destroy_replaced_identities", _do_nothing),
    ),
    Bug(
        "vouches for the former bucket",
        ("STATUS",),
        lambda p: p.setattr(observed, "about_backup_of", lambda status, _: status),
    ),
    Bug(
        "loses a pruned governance key",
        ("CONVERGES",),
        lambda p: p.setattr(world, "with_former_governance", lambda topology, _: topology),
    ),
    Bug("reopens old revocations", ("STATUS",), lambda p: p.setattr(results, "read_lacking_nodes", lambda *_: {})),
    Bug("keeps a pruned manifest active", ("PRUNED",), _take_manifests_for_patches),
    Bug("owns the fields that it restores", ("PRUNED",), lambda p: p.setattr(implied, "release_patch", lambda _: {})),
    Bug("acknowledges a refused patch", ("STORED",), lambda p: p.setattr(results, "find_unstored", lambda *_: {})),
    Bug("stops all repairs for a bad edit", ("REPAIRS",), lambda p: p.setattr(read, "read_last_valid", lambda *_: {})),
    Bug("leaves the peer port open", ("CLOSED",), _leave_peers_open),
    Bug("forgets a problem with its nodes", ("KNOWN",), lambda p: p.setattr(results, "read_problems", lambda _: ())),
    Bug(
        "restores only the declared replicas",
        ("RESTORED", "KEYS"),  # if the declared replicas are no quorum, the restore is refused and no key returns
        lambda p: p.setattr(RestorePoint, "list_members", lambda *_: []),
        needs_restore=True,
    ),
]

SIMULATOR = Simulator(
    "simulate-control",
    simulate,
    BUGS,
    budget=100,
    about={"edits": {name: item.run.__doc__ for name, item in EDITS.items()}, "oracles": ORACLES},
)
