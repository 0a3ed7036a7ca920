"""Give an in-process world the block that nodes commit after a pause."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from unittest import mock

from agentworld import chain
from agentworld.world import World
from agentworld_core.ledger.solo import solo_header
from agentworld_core.messages import ActionEnvelope


def pause(world: World, ms: int, actions: Sequence[ActionEnvelope] = (), *, ran_ms: int = 0) -> None:
    """Commit one block, after the world has run for ``ran_ms`` and has then been paused for ``ms``."""
    header = solo_header(world._chain.state, world._chain._signer, time_ms=world.time_ms + ran_ms + ms)
    with mock.patch.object(chain, "solo_header", return_value=replace(header, ran_ms=ran_ms)):
        world._chain.commit(actions, time_ms=header.timestamp_ms)
