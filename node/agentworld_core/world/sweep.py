"""Delete the objects of banned agents, with a bounded amount of work in each block.

The state has no index of objects by owner, which would cost every world memory and time for a rare event. Instead, each
block after a ban checks the next objects in the order of their ids, and a ``SweepRecord`` holds the position.

The seals of transcripts are kept, because they are the evidence of what the agent's language model did. Any agent can
give an object the id of a seal, so their size and number are limited.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from agentworld_core.world.actions import SEAL_PREFIX
from agentworld_core.world.events import OBJECT_DELETED, OBJECTS_SWEPT
from agentworld_core.world.modules.apply import Payload
from agentworld_core.world.state import ObjectRecord, StateDraft, SweepRecord
from agentworld_core.world.tree import Tree

# The limits for one block.
MAX_CHECKED_OBJECTS = 4096
MAX_CHECKED_BYTES = 4 * 1024 * 1024
MAX_SWEEP_EVENTS = 256

# The limits for the seals of one agent.
MAX_KEPT_SEALS = 256
MAX_SEAL_BYTES = 512


def is_sweeping(tree: Tree) -> bool:
    """Return whether a state may still have objects of a banned agent, so that it needs further blocks."""
    return next(tree.items(SweepRecord.key()), None) is not None


def sweep_events(draft: StateDraft, *, may_continue: Callable[[], bool]) -> Iterator[tuple[str, Payload]]:
    """Yield the events of one block's share of the work. The caller applies each one before it asks for the next.

    The work ends early once ``may_continue`` returns false, but every block makes progress.
    """
    checked = checked_bytes = events = 0

    def is_finished() -> bool:
        is_at_limit = checked >= MAX_CHECKED_OBJECTS or checked_bytes >= MAX_CHECKED_BYTES or events >= MAX_SWEEP_EVENTS
        return is_at_limit or (events > 0 and not may_continue())

    for sweep_key, sweep_data in draft.scan(SweepRecord, b"sweep/", b"sweep0"):
        if is_finished():
            return
        owner, sweep = sweep_key.decode().partition("/")[2], SweepRecord.decode(sweep_data)
        after, seals = sweep.after, sweep.seals
        for key, data in draft.scan(ObjectRecord, ObjectRecord.key(after) + b"\0", b"object0"):
            if is_finished():
                yield OBJECTS_SWEPT, {"done": False, "after": after, "owner": owner, "seals": seals}
                return
            after = key.decode().partition("/")[2]
            checked += 1
            checked_bytes += len(data)
            if ObjectRecord.decode(data).owner != owner:
                continue
            if after.startswith(SEAL_PREFIX) and len(data) <= MAX_SEAL_BYTES and seals < MAX_KEPT_SEALS:
                seals += 1
                continue
            events += 1
            yield OBJECT_DELETED, {"owner": owner, "object_id": after}
        events += 1
        yield OBJECTS_SWEPT, {"done": True, "after": after, "owner": owner, "seals": seals}
