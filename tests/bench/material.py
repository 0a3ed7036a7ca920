"""What several benchmarks measure with: signed actions, and a chain with a state of any size."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from unittest import mock

from agentworld_core.hashing import digest
from agentworld_core.ledger.block import Execution
from agentworld_core.ledger.chain import ChainState
from agentworld_core.ledger.solo import solo_block
from agentworld_core.messages import ActionEnvelope, BlockBundle
from agentworld_core.signing import Ed25519Signer
from agentworld_core.world.actions import make_action, sign_action
from agentworld_core.world.state import AgentRecord, ObjectRecord, StateDraft
from agentworld_core.world.tree import Tree
from agentworld_node.storage.files import File, FileSystem
from tests.unit.node.material import WORLD, signer

VALIDATOR = "v0"


def agent_signer(name: str) -> Ed25519Signer:
    """The key that an agent of this name always has."""
    return Ed25519Signer(digest(name.encode()))


def moves(count: int, *, actors: int = 16, first_nonce: int = 1) -> list[ActionEnvelope]:
    """Signed moves of so many registered actors in turn."""
    signers = [agent_signer(f"agent-{number}") for number in range(actors)]
    return [
        sign_action(
            make_action(
                world_id=WORLD,
                actor_id=f"agent-{number % actors}",
                kind="agent.move",
                payload={"to": [number, -number]},
                nonce=first_nonce + number // actors,
                timestamp_ms=1_700_000_000_000 + number,
            ),
            signers[number % actors],
        )
        for number in range(count)
    ]


def state_of(objects: int, *, base: Tree, actors: int = 16) -> Tree:
    """The state with so many objects more, and with the actors of ``moves`` registered."""
    draft = StateDraft(base)
    for number in range(objects):
        data = {"colour": "green", "size": number}
        draft.put(ObjectRecord("agent-0", 1, data), f"thing-{digest(number.to_bytes(8, 'big')).hex()[:16]}")
    for number in range(actors):
        name = f"agent-{number}"
        draft.put(AgentRecord([0, 0], 1, 1, agent_signer(name).public_key), name)
    return draft.tree()


def next_block(chain: ChainState, actions: Sequence[ActionEnvelope]) -> tuple[BlockBundle, Execution]:
    """The next block of the one validator, signed and certified, with its execution."""
    return solo_block(chain, actions, signer(VALIDATOR), time_ms=chain.time_ms + 1)


@contextmanager
def unsynced() -> Iterator[None]:
    """Builds what is only measured later without waiting for the disk."""
    with (
        mock.patch.object(File, "sync", return_value=None),
        mock.patch.object(FileSystem, "sync_folder", return_value=None),
        mock.patch.object(FileSystem, "synchronous", "OFF"),
    ):
        yield


def populated(chain: ChainState, objects: int, *, actors: int = 16) -> ChainState:
    """The chain with actors and so many objects more in its state, as if all had been there at genesis."""
    tree = state_of(objects, base=chain.tree, actors=actors)
    return dataclasses.replace(chain, tree=tree, snapshot_tree=tree)
