"""Planted bugs in the backup. The first five are faults of release 0.5.0."""

from __future__ import annotations

from unittest.mock import AsyncMock

import pytest

from agentworld_client.bucket import owners
from agentworld_node.backup import ownership
from agentworld_node.backup.ownership import BucketOwnership
from agentworld_node.backup.pruning import Pruner
from agentworld_node.backup.uploader import BucketUploader
from agentworld_node.ledger.persistence import Persistence
from tests.simulation.command import Simulator
from tests.simulation.nodes.backups.oracles import ORACLES
from tests.simulation.nodes.backups.runner import Bug, simulate
from tests.simulation.nodes.backups.steps import STEPS


def stop_without_takeover(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(BucketUploader, "take_over", AsyncMock())


def stay_replaced(patch: pytest.MonkeyPatch) -> None:
    advance = BucketOwnership._advance_claim

    async def advance_unless_replaced(self, store, view, *, elapsed):
        if view.has_lost_backup:
            await self._compare_blocks(store, view)
        else:
            await advance(self, store, view, elapsed=elapsed)

    patch.setattr(BucketOwnership, "_advance_claim", advance_unless_replaced)


def fetch_all_history(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Pruner, "_has_last_missing_block", AsyncMock(return_value=False))


def leave_no_headroom(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Persistence, "check_headroom", lambda _self, _size: None)


def ask_own_bucket_first(patch: pytest.MonkeyPatch) -> None:
    request = BucketUploader.request
    patch.setattr(BucketUploader, "request", lambda self, operation, **_: request(self, operation))


def never_object(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ownership, "open_claims", lambda *_: [])


def stop_without_a_look(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(BucketOwnership, "finish", AsyncMock())


def ignore_objections(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(owners, "_is_refused", lambda *_: False)
    patch.setattr(owners, "is_former_owner", lambda known, instance: bool(known.about(instance, owners.OBJECTION)))


def count_own_blocks_as_saved(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(BucketUploader, "height", property(lambda self: self.ledger.height))


def always_advise_pruning(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Persistence, "remedy", lambda _self, **_: "expand the volume, or enable spec.storage.pruneToBucket")


BUGS = (
    Bug("stops without its takeover", ("SAVED",), stop_without_takeover, ("restore", "move")),
    Bug("stays replaced by an idle copy", ("RESUMES", "SAVED"), stay_replaced, ("drill",)),
    Bug("fetches the history that it prunes", ("RUNS",), fetch_all_history, ("restore-from-snapshot", "prune")),
    Bug("fills its disk with old blocks", ("RUNS",), leave_no_headroom, ("restore-from-snapshot",)),
    Bug("asks its new prefix first", ("REQUESTS",), ask_own_bucket_first, ("restore-to-height",)),
    Bug("never objects to a copy", ("LIVING",), never_object, ("copy", "wait")),
    Bug("stops without a last look", ("LIVING", "SAVED"), stop_without_a_look, ("copy", "stop")),
    Bug("claims again after an objection", ("DRILL",), ignore_objections, ("copy", "wait")),
    Bug("counts its own blocks as saved", ("CLAIMED", "SAVED"), count_own_blocks_as_saved, ()),
    Bug("advises pruning while it prunes", ("ADVICE",), always_advise_pruning, ("prune", "fill-disk")),
)

SIMULATOR = Simulator(
    "simulate-backups",
    simulate,
    BUGS,
    budget=40,
    about={"steps": {name: str(step.__doc__) for name, step in STEPS.items()}, "oracles": ORACLES},
)
