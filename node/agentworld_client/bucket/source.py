"""A bucket as a source of the blocks of a world; whoever reads it checks everything that it returns."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from agentworld_client.bucket.layout import (
    NOT_WHOLE,
    PAGE,
    ROW_BYTES,
    Row,
    blob_name,
    first_on_page,
    page_name,
    read_page,
)
from agentworld_client.bucket.object_store import OTHER_OBJECTS, ObjectStore
from agentworld_client.source import Tip
from agentworld_core.blob_protocol import MAX_BLOB_BYTES
from agentworld_core.codec import DEFAULT_LIMIT, decode
from agentworld_core.errors import HashMismatch, InvalidField, NotFound, TooLarge
from agentworld_core.hashing import content_id
from agentworld_core.ids import check_hash, is_hash
from agentworld_core.ledger.block import block_hash_of
from agentworld_core.ledger.genesis import MAX_BATCH_BYTES
from agentworld_core.messages import (
    GENESIS_LIMIT,
    ActionBatch,
    BlockBundle,
    CommitCertificate,
    Directory,
    Genesis,
    Revocation,
    Revocations,
    WorldBlock,
)

AT_ONCE = 8
"""Blocks or documents that are read at the same time."""
ANSWER_BYTES = 16 * 1024 * 1024
BATCH_LIMIT = MAX_BATCH_BYTES + DEFAULT_LIMIT
"""Bytes of the actions of a block, and of the directory that it may carry."""
FOLDER_BYTES = 64 * 1024 * 1024
"""Most bytes of all directories, of all revocations, and of the newest sealed keys."""


async def find_genesis(store: ObjectStore, wanted: str | None = None) -> str:
    """Returns the hash of the genesis of the one world there, or of the wanted one; InvalidField when that is unclear.

    Several worlds may have had the same name one after the other.
    """
    found = [name for name in await store.folders() if is_hash(name)]
    if wanted in found or (len(found) == 1 and wanted is None):
        return wanted or found[0]
    if len(found) > 1 and wanted is None:
        says = f"there are {len(found)} worlds of this name in the bucket"
        raise InvalidField(says, field="--genesis-hash", remedy=f"say which: {', '.join(found)}")
    remedy = "correct the name of the bucket, the prefix or the world"
    raise NotFound("there is no such world in the bucket", field="bucket", value=wanted, remedy=remedy)


class BucketSource:
    """The blocks of the world with this genesis, with ``up_to`` as if those after that height had never been."""

    def __init__(self, store: ObjectStore, genesis_hash: str, *, up_to: int | None = None):
        self._store = store
        self.genesis_hash = genesis_hash
        self._up_to = up_to
        self._page: tuple[int, list[Row]] = (0, [])

    async def genesis(self) -> Genesis:
        """Returns the genesis document."""
        return decode(Genesis, await self.blob(self.genesis_hash, limit=GENESIS_LIMIT), limit=GENESIS_LIMIT)

    async def tip(self) -> Tip | None:
        """Returns the newest block of which the bucket has everything."""
        pages = await self._store.sizes(f"{self.genesis_hash}/blocks")
        if not pages:
            return None
        self._page = (0, [])
        rows = await self._rows(int(max(pages).rpartition("/")[2]))
        if not rows:
            raise InvalidField("is an empty list of blocks", field=max(pages), remedy=NOT_WHOLE)
        block = decode(WorldBlock, await self.blob(rows[-1].block, limit=DEFAULT_LIMIT))
        if self._up_to is not None and block.height > self._up_to:
            block = await self.header(self._up_to)
        return Tip(block.height, block_hash_of(block), block.state_root)

    async def blocks(self, start: int, *, limit: int = 64) -> tuple[BlockBundle, ...]:
        """Returns consecutive blocks from a height on, up to the end of a page; empty behind the last."""
        if self._up_to is not None:
            limit = max(0, min(limit, self._up_to - start + 1))
        rows = (await self._rows(start))[(start - 1) % PAGE :][:limit]
        found, size = list[BlockBundle](), 0
        while rows and size < ANSWER_BYTES:
            some = await asyncio.gather(*map(self._bundle, rows[:AT_ONCE]))
            found += [bundle for bundle, _ in some]
            size += sum(length for _, length in some)
            rows = rows[AT_ONCE:]
        return tuple(found)

    async def block(self, block: str | int) -> BlockBundle:
        """Returns the block of a height or hash."""
        text = str(block)
        height = int(text) if text.isdecimal() and len(text) < 20 else 0
        if is_hash(text):
            height = decode(WorldBlock, await self.blob(text, limit=DEFAULT_LIMIT)).height
        for bundle in await self.blocks(height, limit=1) if height > 0 else ():
            return bundle
        raise NotFound("the bucket has no such block", field="block", value=block)

    async def block_id(self, height: int) -> str | None:
        """Returns the content id of the block of a height, None behind the last; the block is not read."""
        rows = (await self._rows(height))[(height - 1) % PAGE :]
        return rows[0].block if rows else None

    async def header(self, height: int) -> WorldBlock:
        """Returns the block of a height without its actions."""
        block_id = await self.block_id(height)
        if block_id is None:
            raise NotFound("the bucket has no such block", field="block", value=height)
        return decode(WorldBlock, await self.blob(block_id, limit=DEFAULT_LIMIT))

    async def height_of_action(self, action_id: str) -> int | None:
        """Always raises NotFound: nobody has noted where actions are."""
        raise NotFound("a bucket is not searched for actions", field="action_id", value=action_id)

    async def directory(self, epoch: int | None = None) -> Directory:
        """Returns a directory epoch, the latest by default."""
        found = await self.directories()
        if epoch is not None and not 1 <= epoch <= len(found):
            raise NotFound("the bucket has no such epoch", field="epoch", value=epoch)
        return found[-1 if epoch is None else epoch - 1]

    async def blob(self, content_hash: str, *, limit: int = MAX_BLOB_BYTES) -> bytes:
        """Returns the bytes of a content id, checked against it; ``limit`` is the most that one of its kind has."""
        check_hash(content_hash, field="hash")
        name = blob_name(content_hash)
        data = await self._store.get(name, limit=limit)
        if data is None:
            raise NotFound("the bucket lacks an object", field=name)
        if await asyncio.to_thread(content_id, data) != content_hash:
            remedy = "remove this object from the bucket; nodes that have it put it there again"
            raise HashMismatch("has other bytes than its name says", field=name, remedy=remedy)
        return data

    # What does not follow from the blocks

    async def directories(self) -> list[Directory]:
        """Returns all directories, from that of the genesis on."""
        signed = await self._documents("directories")
        return [(await self.genesis()).directory, *(decode(Directory, data) for data in signed.values())]

    async def revocations(self) -> Revocations:
        """Returns the revocations that nodes have known."""
        found = [decode(Revocation, data) for data in (await self._documents("revocations")).values()]
        return Revocations((await self.genesis()).world_id, tuple(sorted(found, key=lambda item: item.key_id)))

    async def sealed_keys(self) -> Sequence[bytes]:
        """Returns the encrypted copies of the keys of the world, the newest first."""
        return list(reversed((await self._documents("keys")).values()))

    async def _documents(self, folder: str) -> dict[str, bytes]:
        """Returns the documents of a folder by name, the newest last."""
        names = list(await self._store.sizes(f"{self.genesis_hash}/{folder}"))
        found, size = dict[str, bytes](), 0
        for end in range(len(names), 0, -AT_ONCE):
            some = names[max(0, end - AT_ONCE) : end]
            answers = await asyncio.gather(*(self._store.get(name, limit=DEFAULT_LIMIT) for name in some))
            size += sum(len(data or b"") for data in answers)
            if size > FOLDER_BYTES and folder == "keys":  # there may be any number of older copies
                break
            if size > FOLDER_BYTES:
                raise TooLarge(f"has more than {FOLDER_BYTES} bytes", field=folder, remedy=OTHER_OBJECTS)
            found |= {name: data for name, data in zip(some, answers, strict=True) if data is not None}
        return dict(sorted(found.items()))

    async def _rows(self, height: int) -> list[Row]:
        """Returns the rows of the page with a height; one that is not full is read again each time."""
        first, name = first_on_page(height), page_name(self.genesis_hash, height)
        if self._page[0] != first or len(self._page[1]) < PAGE:
            self._page = first, read_page(await self._store.get(name, limit=PAGE * ROW_BYTES), name)
        return self._page[1]

    async def _bundle(self, row: Row) -> tuple[BlockBundle, int]:
        """Returns a block with its batch and a certificate, and how long they are together."""
        encoded, certificate = await asyncio.gather(
            self.blob(row.block, limit=DEFAULT_LIMIT), self.blob(row.certificate, limit=DEFAULT_LIMIT)
        )
        block = decode(WorldBlock, encoded)
        batch = await self.blob(block.action_root, limit=BATCH_LIMIT)
        bundle = BlockBundle(
            block, decode(ActionBatch, batch, limit=BATCH_LIMIT), decode(CommitCertificate, certificate)
        )
        return bundle, len(encoded) + len(certificate) + len(batch)
