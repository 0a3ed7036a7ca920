"""Signed actions and a minimal world for tests of the kernel."""

from __future__ import annotations

import functools
from collections.abc import Mapping
from typing import Any

from agentworld_core.hashing import EMPTY_HASH, digest
from agentworld_core.messages import ActionEnvelope, Receipt, WorldEvent
from agentworld_core.signing import Ed25519Signer
from agentworld_core.world import actions
from agentworld_core.world.actions import make_action, sign_action
from agentworld_core.world.agent_keys import AGENT_REKEY, rekey_payload
from agentworld_core.world.kernel import StepInput, StepResult, step
from agentworld_core.world.state import BeatRecord, Meta, RulesRecord, StateDraft
from agentworld_core.world.tree import Tree

WORLD = "aurora"


@functools.cache
def signer(name: str) -> Ed25519Signer:
    """Return a signing key that is derived from the name."""
    return Ed25519Signer(digest(name.encode()))


def action(
    actor: str, kind: str, payload: Mapping[str, Any], nonce: int, *, key: str = "", world: str = WORLD
) -> ActionEnvelope:
    """Return a signed action. It is signed with the actor's key, unless ``key`` gives another name."""
    draft = make_action(
        world_id=world, actor_id=actor, kind=kind, payload=payload, nonce=nonce, timestamp_ms=1_000 + nonce
    )
    return sign_action(draft, signer(key or actor))


def rekey(actor: str, new: str, nonce: int = 1, *, key: str = "") -> ActionEnvelope:
    """Return a signed ``agent.rekey`` action that gives the actor the key with the name ``new``."""
    payload = rekey_payload(WORLD, actor, old_public_key=signer(key or actor).public_key, new_signer=signer(new))
    return action(actor, AGENT_REKEY, payload, nonce, key=key)


def register(actor: str, nonce: int = 0, *, at: tuple[int, int] = (0, 0), key: str = "") -> ActionEnvelope:
    """Return a signed ``agent.register`` action."""
    return action(actor, "agent.register", {"position": list(at)}, nonce, key=key)


def empty_world(*, rules: int = 0, beat_ms: int = 0) -> Tree:
    """Return the state before the first step. ``rules`` is the protocol version."""
    draft = StateDraft(Tree.empty())
    draft.put(Meta(tick=0, time_ms=0, next_event=1))
    if rules:
        draft.put(RulesRecord(rules))
    if beat_ms:
        draft.put(BeatRecord(0, beat_ms, beat_ms))
    return draft.tree()


class World:
    """A world without modules or consensus.

    It keeps its initial state and all events, so that tests can replay them.
    """

    def __init__(self, *, rules: int = 0) -> None:
        self.first = self.tree = empty_world(rules=rules)
        self.height = 0
        self.events: list[WorldEvent] = []

    def step(self, *actions: ActionEnvelope) -> StepResult:
        """Execute one step with these actions."""
        self.height += 1
        step_input = StepInput(
            height=self.height, time_ms=self.height * 100, prev_block_hash=EMPTY_HASH, actions=actions
        )
        result = step(self.tree, step_input)
        self.tree = result.tree
        self.events.extend(result.events)
        return result

    def do(self, *actions: ActionEnvelope) -> list[Receipt]:
        """Execute one step with these actions and return the receipts."""
        return list(self.step(*actions).receipts)


def check_admission(
    state: Tree, envelope: ActionEnvelope, *, world_id: str, now_ms: int | None = None, register_pending: bool = False
) -> None:
    """Run a gateway's checks of an action: first the stateless ones, then those against the state."""
    actions.check_envelope(envelope, world_id)
    actions.check_admission(actions.ActorCache(state), envelope, now_ms=now_ms, register_pending=register_pending)
