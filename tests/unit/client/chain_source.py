"""An in-memory block source that tests can tamper with, and a builder for blocks with forged results."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

from agentworld_client.source import Tip
from agentworld_core.errors import NotFound
from agentworld_core.ledger.block import block_hash_of, execute
from agentworld_core.ledger.journal import receipts_blob, segment_events
from agentworld_core.membership.directory import DirectoryChanges
from agentworld_core.messages import ActionEnvelope, BlockBundle, Directory, Genesis, Receipt, WorldEvent
from tests.unit.core.ledger.chains import PARAMETERS, Chain, header, make_batch, make_certificate, resign
from tests.unit.core.membership.worlds import successor
from tests.unit.core.world.agents import action, register


class ChainSource:
    """Serves a chain from memory. ``asked`` records the start height of each ``blocks`` call."""

    def __init__(self, chain: Chain):
        self.world = chain.genesis
        self.bundles = list(chain.bundles)
        self.blobs = dict(chain.blobs)
        self.asked: list[int] = []
        self.pooled: set[str] = set()

    async def genesis(self) -> Genesis:
        return self.world

    async def tip(self) -> Tip | None:
        if not self.bundles:
            return None
        block = self.bundles[-1].block
        return Tip(block.height, block_hash_of(block), block.state_root)

    async def blocks(self, start: int, *, limit: int = 64) -> tuple[BlockBundle, ...]:
        self.asked.append(start)
        return tuple(self.bundles[start - 1 : start - 1 + limit])

    async def block(self, block: str | int) -> BlockBundle:
        for bundle in self.bundles:
            if str(block) in (str(bundle.block.height), block_hash_of(bundle.block)):
                return bundle
        raise NotFound("no such block", field="block", value=block)

    async def height_of_action(self, action_id: str) -> int | None:
        for bundle in self.bundles:
            if any(item.action_id == action_id for item in bundle.batch.actions):
                return bundle.block.height
        if action_id in self.pooled:
            return None
        raise NotFound("no such action", field="action_id", value=action_id)

    async def directory(self, epoch: int | None = None) -> Directory:
        known = [self.world.directory, *(item.batch.directory for item in self.bundles if item.batch.directory)]
        if epoch is None:
            return known[-1]
        if epoch > len(known):
            raise NotFound("no such epoch", field="epoch", value=epoch)
        return known[epoch - 1]

    async def blob(self, content_hash: str) -> bytes:
        if content_hash not in self.blobs:
            raise NotFound("no such blob", field="hash", value=content_hash)
        return self.blobs[content_hash]


def a_chain(*, last: Sequence[ActionEnvelope] = ()) -> Chain:
    """Build a chain of eight blocks with two agents, a message, an object and a refused action.

    A second membership directory is committed at height 2, and snapshots are taken at heights 3 and 6. If ``last`` is
    given, it replaces the actions of the last block.
    """
    chain = Chain()
    chain.commit(register("ada"), register("bob"))
    chain.commit(directory=successor(chain.genesis.directory, DirectoryChanges()))
    chain.commit(action("ada", "agent.move", {"to": [1, 0]}, 1))
    chain.commit(action("ada", "object.create", {"object_id": "lamp", "data": {"lit": False}}, 2))
    chain.commit(action("bob", "message.send", {"to": "ada", "body": "hello"}, 1))
    chain.commit(action("ada", "object.update", {"object_id": "lamp", "data": {"lit": True}}, 3))
    chain.commit(action("bob", "object.update", {"object_id": "lamp", "data": 0}, 2))
    default_actions = [action("ada", "mailbox.clear", {"up_to": 1}, 4), action("bob", "agent.move", {"to": [5, 5]}, 3)]
    chain.commit(*(last or default_actions))
    return chain


def forged(
    chain: Chain,
    actions: Sequence[ActionEnvelope],
    *,
    event: WorldEvent | None = None,
    receipt: Receipt | None = None,
    state_root: str | None = None,
) -> tuple[BlockBundle, dict[str, bytes]]:
    """Return the next block with a forged result and a valid certificate, and the blobs that it references.

    ``event`` replaces the event with the same id, and ``receipt`` replaces the receipt at the same position.
    """
    state = chain.state
    batch = make_batch(state, actions)
    execution = execute(state, batch, header(state))
    events = [event if event and event.event_id == item.event_id else item for item in execution.events]
    receipts = [receipt if receipt and receipt.position == item.position else item for item in execution.receipts]
    journal = segment_events(events, PARAMETERS.journal_events_per_segment)
    receipts_root, data = receipts_blob(receipts)
    block = dataclasses.replace(
        execution.block,
        event_root=journal.event_root,
        journal_ref=journal.journal_ref,
        segments=journal.segments,
        receipts_root=receipts_root,
        state_root=state_root or execution.block.state_root,
    )
    signed = resign(block, "a")
    blobs = {**execution.blobs, **journal.blobs, receipts_root: data}
    return BlockBundle(block=signed, batch=batch, certificate=make_certificate(signed)), blobs
