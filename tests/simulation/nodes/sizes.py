"""Lowered size thresholds, so that short runs also exercise database checkpoints and large-block code paths."""

from __future__ import annotations

import pytest

from agentworld_core.ordering import deferred
from agentworld_node.consensus import compact_proposals, executor
from agentworld_node.ledger import persistence

CHECKPOINT_BYTES = 256 * 1024
LARGE_BYTES = 3 * 1024
RETAINED_SNAPSHOTS = 2


def install_sizes(patch: pytest.MonkeyPatch, *, offers: bool, busy: bool) -> None:
    """Make checkpoints frequent.

    With ``offers``, small blocks are also sent as compact proposals. With ``busy``, a single action makes a world busy.
    """
    patch.setattr(persistence, "CHECKPOINT_BYTES", CHECKPOINT_BYTES)
    if offers:
        patch.setattr(compact_proposals, "MAX_FULL_PROPOSAL_BYTES", LARGE_BYTES)
    if busy:
        patch.setattr(deferred, "BUSY_ACTIONS", 1)
        patch.setattr(executor, "MIN_PREVIEW_ACTIONS", 1)
