"""Signed actions and small states for tests of the world."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from agentworld_core.hashing import EMPTY_HASH, digest
from agentworld_core.messages import ActionEnvelope, Receipt, WorldEvent
from agentworld_core.signing import Ed25519Signer
from agentworld_core.world import actions
from agentworld_core.world.actions import make_action, sign_action
from agentworld_core.world.kernel import StepInput, StepResult, step
from agentworld_core.world.state import BeatRecord, Meta, RulesRecord, StateDraft
from agentworld_core.world.tree import Tree

WORLD = "aurora"


def signer(name: str) -> Ed25519Signer:
    """The key that a name always has."""
    return Ed25519Signer(digest(name.encode()))


def action(
    actor: str, kind: str, payload: Mapping[str, Any], nonce: int, *, key: str = "", world: str = WORLD
) -> ActionEnvelope:
    """A signed action; the key is that of the actor's name unless another is named."""
    draft = make_action(
        world_id=world, actor_id=actor, kind=kind, payload=payload, nonce=nonce, timestamp_ms=1_000 + nonce
    )
    return sign_action(draft, signer(key or actor))


def register(actor: str, nonce: int = 0, *, at: tuple[int, int] = (0, 0), key: str = "") -> ActionEnvelope:
    """The action by which an agent enters the world."""
    return action(actor, "agent.register", {"position": list(at)}, nonce, key=key)


def empty_world(*, rules: int = 0, beat_ms: int = 0) -> Tree:
    """A state before its first step."""
    draft = StateDraft(Tree.empty())
    draft.put(Meta(tick=0, time_ms=0, next_event=1))
    if rules:
        draft.put(RulesRecord(rules))
    if beat_ms:
        draft.put(BeatRecord(0, beat_ms, beat_ms))
    return draft.tree()


class World:
    """A state that steps; remembers everything that happened."""

    def __init__(self, *, rules: int = 0) -> None:
        self.first = self.tree = empty_world(rules=rules)
        self.height = 0
        self.events: list[WorldEvent] = []

    def step(self, *actions: ActionEnvelope) -> StepResult:
        """Takes one step with these actions."""
        self.height += 1
        given = StepInput(height=self.height, time_ms=self.height * 100, prev_block_hash=EMPTY_HASH, actions=actions)
        result = step(self.tree, given)
        self.tree = result.tree
        self.events.extend(result.events)
        return result

    def do(self, *actions: ActionEnvelope) -> list[Receipt]:
        """Takes one step and returns the receipts."""
        return list(self.step(*actions).receipts)


def check_admission(
    state: Tree, envelope: ActionEnvelope, *, world_id: str, now_ms: int | None = None, register_pending: bool = False
) -> None:
    """Judges an action as a gateway does: by itself, then by the state."""
    actions.check_envelope(envelope, world_id)
    actions.check_admission(actions.ActorCache(state), envelope, now_ms=now_ms, register_pending=register_pending)
