"""Maintain the block index in a world's bucket.

Blobs in the bucket are named by their content hash, so a restore needs an index to find the block at each height. The
index consists of pages of up to 256 rows, one row per block. All storage nodes append to it without coordination. Each
node compares the existing rows with its own blocks before it writes a page, and reads the page back afterwards.

This module also uploads the documents that a restore needs besides the blocks: membership directories, key revocations
and the encrypted key backup.
"""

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
    """The bucket holds different blocks of this world, because two copies of the world have run independently."""


@dataclass(eq=False, kw_only=True)
class BucketIndex:
    """Appends this node's uploaded blocks to the bucket's block index, and never replaces a block that is listed."""

    ledger: Ledger
    store: ObjectStore
    settings: SettingsFile
    height: int = 0
    """The height up to which the index is known to list all of this node's blocks."""
    tip: int = 0
    """The last height that the index listed when it was loaded. It may be above the ledger's height."""
    _put: set[str] = dataclasses.field(default_factory=set)

    async def begin(self) -> None:
        """Read from the bucket how many blocks the index lists, and update ``tip`` and ``height``.

        Raises DivergentHistory if the listed blocks differ from this node's blocks.
        """
        genesis_hash, full = self.ledger.genesis_hash, 0
        pages = await self.store.sizes(f"{genesis_hash}/blocks")
        while (size := pages.get(page_name(genesis_hash, full + 1), 0)) == PAGE_ROWS * ROW_BYTES:
            full += PAGE_ROWS
        self.tip = full + size // ROW_BYTES
        self.height = min(self.tip, self.ledger.height)
        if self.height:
            # Blocks form a hash chain, so if the last page that we share matches, all earlier pages match too.
            await self._page(self.height, self.ledger.height)

    @property
    def can_grow(self) -> bool:
        """Whether this node can append to the index: it has the last listed block, or block 1 if the index is empty."""
        return self.ledger.first_height <= max(1, self.height)

    async def note(self, newest: int) -> None:
        """Extend the index to the height ``newest``, and wait until reading it back confirms the new rows.

        The caller must have uploaded the blobs of these blocks. If the index has lost rows that this node cannot
        supply, this reloads the index and returns early. Raises DivergentHistory if the index lists different blocks.
        """
        while self.height < newest:
            first = first_on_page(self.height + 1)
            there, ours = await self._page(first, newest)
            listed = first + len(there) - 1
            if listed >= min(first + PAGE_ROWS - 1, newest):
                self.height = min(first + PAGE_ROWS - 1, newest)
            elif listed + 1 in ours:
                rows = [*there, *(row for height, row in ours.items() if height > listed)]
                await self.store.put(page_name(self.ledger.genesis_hash, first), encode_page(rows))
                # Another node may write the same page concurrently, so read it back after a random delay.
                await asyncio.sleep(random.uniform(0.2, 1) * AGAIN_SECONDS)  # noqa: S311 - not used for security
            else:  # the page has lost rows for blocks that this node does not have
                await self.begin()
                return

    async def put_documents(self) -> None:
        """Upload the membership directories, key revocations and key backup that are not in the bucket yet."""
        for name, data in self._documents():
            if name not in self._put:
                await self.store.put_once(f"{self.ledger.genesis_hash}/{name}", data)
                self._put.add(name)

    async def _page(self, height: int, newest: int) -> tuple[Sequence[Row], Mapping[int, Row]]:
        """Read the index page that contains ``height``, and verify it against this node's blocks.

        Returns the rows in the bucket, and this node's rows for the same page by height, up to ``newest``. Raises
        DivergentHistory if they name different blocks.
        """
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
        """Whether the bucket has the current key backup, which the control plane provides in the node's settings."""
        return _sealed_name(self.settings.content.sealed) in self._put

    def _rows(self, first: int, last: int) -> Mapping[int, Row]:
        heights = range(max(first, self.ledger.first_height), last + 1)
        return {height: Row(*self.ledger.ids_at(height)) for height in heights}

    def _documents(self) -> Iterator[tuple[str, bytes]]:
        """Yield the object name and content of each membership directory, key revocation and key backup to upload.

        A restore either cannot derive these documents from the blocks, or could find them only by reading all blocks.
        """
        for item in self.ledger.chain.carried[1:]:
            yield f"directories/{item.directory.epoch:06d}", encode(item.directory)
        for statement in self.ledger.revocations.statements:
            yield f"revocations/{statement.key_id}", encode(statement)
        if (sealed := self.settings.content.sealed).name:
            yield _sealed_name(sealed), base64.b64decode(sealed.data)


def _sealed_name(sealed: SealedKeys) -> str:
    return f"keys/{sealed.name}.age"
