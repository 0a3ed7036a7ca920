"""Give the actions and events of one block their sources of random numbers, and keep the counters in the state.

``modules.randomness`` defines the sources. Counters are written to the draft only after an action has been accepted or
reverted, so a refusal does not undo them. The event ``nonces.used`` lists the new values for a replay of the journal.

Modules are called ahead of time for later actions, so those actions need a source before their counters are known. The
prediction assumes that every earlier action of the block is counted. It depends only on the block, and not on how far
this node has looked ahead, because batch calls use fuel and must be the same on every node. A wrong prediction gives
the action a new trigger, which discards the output that was computed for the old one.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import cast

from agentworld_core.messages import ActionEnvelope
from agentworld_core.world.actions import AGENT_REGISTER, is_about_seal
from agentworld_core.world.modules.apply import STEP_BEAT, Payload
from agentworld_core.world.modules.capacity import MeteredDraft
from agentworld_core.world.modules.output import Trigger
from agentworld_core.world.modules.randomness import (
    NEWCOMERS,
    SEAL,
    SHARED,
    WORLD,
    action_chance,
    advance,
    beat_chance,
    current_count,
    event_chance,
    event_counter,
    newcomer_chance,
)
from agentworld_core.world.state import DrawRecord, StateDraft

_NO_COUNTERS: Mapping[str, int] = {}


class Draws:
    """The counters of a seeded world while one block is executed.

    ``digest`` is that of the world's seed, and ``actions`` are those of the block. The kernel sets ``owner`` to the
    agent whose action is in progress. ``changed`` has the new value of each changed counter, by owner and name.
    """

    def __init__(self, digest: bytes, draft: StateDraft, actions: Sequence[ActionEnvelope]):
        self.owner = WORLD
        self.changed: dict[str, dict[str, int]] = {}
        self._digest = digest
        self._draft = draft
        self._actions = actions
        self._action_kind = ""
        self._before_block: dict[str, Mapping[str, int]] = {}
        self._earlier_in_block = _count_earlier(actions)

    def predict(self, position: int) -> bytes:
        """Return the source that the action at a position of the block will probably get."""
        action = self._actions[position]
        actor_id, kind = action.actor_id, action.action_kind
        if kind == AGENT_REGISTER:
            return newcomer_chance(self._digest, actor_id, current_count(self._initial(WORLD), NEWCOMERS))
        count = current_count(self._initial(actor_id), kind) + self._earlier_in_block[position]
        return action_chance(self._digest, actor_id, kind, count)

    def for_action(self, actor_id: str, action: Trigger, *, is_newcomer: bool) -> bytes:
        """Return the source for the action in progress. A newcomer is an actor that has never been registered."""
        kind = self._action_kind = _counted_kind(action)
        if is_newcomer:
            return newcomer_chance(self._digest, actor_id, current_count(self._current(WORLD), NEWCOMERS))
        return action_chance(self._digest, actor_id, kind, current_count(self._current(actor_id), kind))

    def count_action(self, actor_id: str, *, is_newcomer: bool, is_refused: bool) -> None:
        """Count the action in progress, after a module was called for it."""
        if not is_newcomer:
            self._advance(actor_id, self._action_kind)
        elif is_refused:
            self._advance(WORLD, NEWCOMERS)

    def count_event(self, event: Trigger) -> bytes:
        """Count an event that is due for delivery, and return its source."""
        if event.kinds[0] == STEP_BEAT:
            return beat_chance(self._digest, cast("int", cast("Payload", event.document["payload"])["beat"]))
        kind = _counted_kind(event)
        return event_chance(self._digest, self.owner, kind, self._advance(self.owner, event_counter(kind)))

    def _current(self, owner: str) -> Mapping[str, int]:
        record = self._draft.record(DrawRecord, owner)
        return _NO_COUNTERS if record is None else record.counters

    def _initial(self, owner: str) -> Mapping[str, int]:
        """Return an owner's counters as they were before this block."""
        counters = self._before_block.get(owner)
        return self._current(owner) if counters is None else counters

    def _advance(self, owner: str, name: str) -> int:
        old = self._current(owner)
        self._before_block.setdefault(owner, old)
        new = {**old}
        count = advance(new, name, has_room=name in old or self._has_room(owner, {**old, name: 0}))
        self._draft.put(DrawRecord(new), owner)
        self.changed.setdefault(owner, {})[name if name in new else SHARED] = count + 1
        return count

    def _has_room(self, owner: str, counters: dict[str, int]) -> bool:
        """Return whether the state has room for these counters. The shared counter needs none, like a nonce record."""
        draft = self._draft
        if not isinstance(draft, MeteredDraft):
            return True
        return draft.has_room(draft.growth(DrawRecord, owner, data=DrawRecord(counters).encode()))


def _counted_kind(trigger: Trigger) -> str:
    kind = trigger.kinds[-1]
    return SEAL if is_about_seal(kind, trigger.document["payload"]) else kind


def _count_earlier(actions: Sequence[ActionEnvelope]) -> list[int]:
    """Return for each action the number of earlier actions with the same actor and kind."""
    seen: dict[tuple[str, str], int] = {}
    counts = []
    for action in actions:
        key = action.actor_id, action.action_kind
        count = seen.get(key, 0)
        counts.append(count)
        seen[key] = count + 1
    return counts
