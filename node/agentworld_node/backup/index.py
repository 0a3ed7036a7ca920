"""Notes of a node in the bucket of a world: which blocks are there; without them, nobody could begin from it."""

from __future__ import annotations

import asyncio
import base64
import dataclasses
import random
from collections.abc import Iterator, Mapping, Sequence

from agentworld_client.bucket.layout import PAGE_ROWS, ROW_BYTES, Row, encode_page, first_on_page, page_name, read_page
from agentworld_client.bucket.object_store import ObjectStore
from agentworld_core.codec import encode
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import NotAvailable
from agentworld_core.planning.node_config import SealedKeys
from agentworld_node.config_files import SettingsFile
from agentworld_node.ledger.ledger import Ledger

AGAIN_SECONDS = 0.5


class OtherHistory(NotAvailable):
    """The bucket has other blocks of the same world: two copies of it have gone on by themselves."""


@dataclass(eq=False, kw_only=True)
class BucketIndex:
    """Notes in a bucket what a node has put there. What others have noted stays, so no block is ever replaced."""

    ledger: Ledger
    store: ObjectStore
    settings: SettingsFile
    height: int = 0
    """The last block of this node up to which the bucket was seen to list all."""
    tip: int = 0
    """The last block that it listed at the beginning, which this node may not have yet."""
    _put: set[str] = dataclasses.field(default_factory=set)

    async def begin(self) -> None:
        """Finds out how far the bucket is; raises OtherHistory when its blocks are not those of this node."""
        genesis_hash, full = self.ledger.genesis_hash, 0
        pages = await self.store.sizes(f"{genesis_hash}/blocks")
        while (size := pages.get(page_name(genesis_hash, full + 1), 0)) == PAGE_ROWS * ROW_BYTES:
            full += PAGE_ROWS
        self.tip = full + size // ROW_BYTES
        self.height = min(self.tip, self.ledger.height)
        if self.height:
            # Each block names the one before it, so the last page that both know speaks for all before it.
            await self._page(self.height, self.ledger.height)

    @property
    def can_grow(self) -> bool:
        """True when this node has the last block that the bucket lists, or there is none: new ones go behind it."""
        return self.ledger.first_height <= max(1, self.height)

    async def note(self, newest: int) -> None:
        """Lists the blocks up to a height, whose blobs are there, and returns once the bucket was seen to do so."""
        while self.height < newest:
            first = first_on_page(self.height + 1)
            there, ours = await self._page(first, newest)
            listed = first + len(there) - 1
            if listed >= min(first + PAGE_ROWS - 1, newest):
                self.height = min(first + PAGE_ROWS - 1, newest)
            elif listed + 1 in ours:
                rows = [*there, *(row for height, row in ours.items() if height > listed)]
                await self.store.put(page_name(self.ledger.genesis_hash, first), encode_page(rows))
                # Two nodes may write the same page at the same time, so it is read again a moment later.
                await asyncio.sleep(random.uniform(0.2, 1) * AGAIN_SECONDS)  # noqa: S311 - guards nothing
            else:  # somebody has removed rows that this node does not have
                await self.begin()
                return

    async def put_documents(self) -> None:
        """Puts the directories, revocations and keys that the bucket lacks."""
        for name, data in self._documents():
            if name not in self._put:
                await self.store.put_once(f"{self.ledger.genesis_hash}/{name}", data)
                self._put.add(name)

    async def _page(self, height: int, newest: int) -> tuple[Sequence[Row], Mapping[int, Row]]:
        """Returns the page with a height as it is there, and by height what this node has of it up to the newest."""
        first, name = first_on_page(height), page_name(self.ledger.genesis_hash, height)
        there = read_page(await self.store.get(name, limit=PAGE_ROWS * ROW_BYTES), name)
        ours = await asyncio.to_thread(self._rows, first, min(first + PAGE_ROWS - 1, newest))
        for number, row in enumerate(there, first):
            if number in ours and ours[number].block != row.block:
                says = f"the bucket has other blocks of this world, from height {number} on"
                remedy = "let no second copy of the world run, and name another prefix for the blocks of this one"
                raise OtherHistory(says, field="spec.storage.objectStore", remedy=remedy)
        return there, ours

    @property
    def has_keys(self) -> bool:
        """True when the bucket has the keys of the world as its home has them now."""
        return _sealed_name(self.settings.content.sealed) in self._put

    def _rows(self, first: int, last: int) -> Mapping[int, Row]:
        heights = range(max(first, self.ledger.first_height), last + 1)
        return {height: Row(*self.ledger.ids_at(height)) for height in heights}

    def _documents(self) -> Iterator[tuple[str, bytes]]:
        """Yields what does not follow from the blocks alone, or could not be found without them."""
        for item in self.ledger.chain.carried[1:]:
            yield f"directories/{item.directory.epoch:06d}", encode(item.directory)
        for statement in self.ledger.revocations.statements:
            yield f"revocations/{statement.key_id}", encode(statement)
        if (sealed := self.settings.content.sealed).name:
            yield _sealed_name(sealed), base64.b64decode(sealed.data)


def _sealed_name(sealed: SealedKeys) -> str:
    return f"keys/{sealed.name}.age"
