"""Tests for the id of an action batch."""

import dataclasses

from agentworld_core.messages import ActionBatch
from agentworld_core.ordering.mempool import batch_id_of, draft_batch
from tests.unit.core.membership.worlds import WORLD
from tests.unit.core.ordering.actions import action

ACTIONS = [action("a", 1), action("b", 1)]


def batch(**change: object) -> ActionBatch:
    drafted = draft_batch(WORLD, ACTIONS, height=3, term=2, proposer_id="v", timestamp_ms=9)
    return dataclasses.replace(drafted, **change)  # type: ignore[arg-type]


def test_batch_id_depends_on_the_order_and_content_of_the_actions():
    ids = {
        batch_id_of(ACTIONS),
        batch_id_of(ACTIONS[::-1]),
        batch_id_of(ACTIONS[:1]),
        batch_id_of([]),
        batch_id_of([dataclasses.replace(ACTIONS[0], signature=b"\1" * 64), ACTIONS[1]]),
        batch_id_of([dataclasses.replace(ACTIONS[0], timestamp_ms=6), ACTIONS[1]]),
    }
    assert len(ids) == 6
