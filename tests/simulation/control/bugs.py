"""Planted bugs for the simulator of the control plane. Each is a fault that release 0.5.0 had."""

from __future__ import annotations

import pytest

from agentworld_control import observed
from agentworld_control.membership_result import MembershipResult
from agentworld_operator.reconcile import key_backup, membership, results, world
from tests.simulation.command import Simulator
from tests.simulation.control.edits import EDITS
from tests.simulation.control.oracles import ORACLES
from tests.simulation.control.runner import Bug, simulate


async def _do_nothing(*_arguments: object) -> None:
    pass


def _ignore_pending(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(MembershipResult, "_known_directories", property(lambda result: [result.directory]))


BUGS = [
    Bug("deletes what a pending directory lists", ("KEYS",), _ignore_pending),
    Bug("forgets the edits of a deleted resource", ("KEPT",), lambda p: p.setattr(world, "record_edits", _do_nothing)),
    Bug(
        "leaves the edits out of the key backup",
        ("KEPT",),
        lambda p: p.setattr(key_backup, "edits_to_keep", lambda *_: {}),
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
]

SIMULATOR = Simulator(
    "simulate-control",
    simulate,
    BUGS,
    budget=100,
    about={"edits": {name: item.run.__doc__ for name, item in EDITS.items()}, "oracles": ORACLES},
)
