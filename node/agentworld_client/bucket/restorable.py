"""Check the part of a restore that needs no private key: the last block, the membership and the revocations.

Every restore, ``agentworld verify --bucket`` and the nodes' scan start here. The bucket is untrusted, so a document is
accepted only if a chain of signatures links it to the genesis. Only a few blocks are read.

``directories/`` is only a shortcut, because each membership directory is also in the block that has committed it. A
copy of a live bucket may have that block without the object, so a missing directory is searched in the blocks.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from agentworld_client.bucket.layout import DAMAGED_OBJECT_REMEDY
from agentworld_client.bucket.source import BucketSource, check_documents_size
from agentworld_core.codec import decode
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, NotAvailable, NotFound
from agentworld_core.ledger.validate import check_standalone
from agentworld_core.membership.directory import ACTIVATION_DELAY, MAX_ACTIVATION_DELAY
from agentworld_core.membership.directory_chain import DirectoryChain, Governances
from agentworld_core.membership.omitted import OmittedRevocations
from agentworld_core.membership.revocation import check_revocation, is_listed
from agentworld_core.messages import Directory, Revocation
from agentworld_util.text import listing


@dataclass(frozen=True, kw_only=True)
class RestorableChain:
    """The verified membership with which a world can resume after the block at ``height``.

    ``is_past`` is whether the bucket has later blocks. ``directories`` has all known epochs, and ``active`` is the one
    of that block. ``committed`` is the newest directory in the blocks up to ``height``, which may not be active yet.
    ``warnings`` describes the missing and invalid objects that a restore can do without.
    """

    height: int
    is_past: bool
    directories: tuple[Directory, ...]
    active: Directory
    committed: Directory
    revocations: tuple[Revocation, ...]
    warnings: tuple[str, ...]


async def check_restorable(source: BucketSource, *, height: int | None = None) -> RestorableChain:
    """Verify the block at ``height``, by default the newest, and the documents that a restore to it needs.

    Raise an AgentWorldError that explains what is missing or invalid. Key backups, snapshots and most earlier blocks
    are not read.
    """
    newest = await find_newest_height(source, height)
    last = await source.block(newest if height is None else height)
    height, epoch = last.block.height, max(1, last.block.directory_epoch)
    chain = _DirectoryChain(source, (await source.genesis()).directory)
    await chain.load()
    await chain.extend_to(epoch, height)
    # Verify the block's signatures. Otherwise the holder of a retired governance key could forge a block that names an
    # epoch in which that key was valid, and then sign key backups and revocations with it.
    check_standalone(last, chain.verified[epoch - 1])
    committed = await chain.find_committed(epoch, height)
    if height < newest:
        # Key backups and revocations may be newer than the block, so later directories can verify them too.
        try:
            await chain.extend_to((await source.header(newest)).directory_epoch, newest)
        except AgentWorldError as error:
            chain.warnings.append(f"keys that were revoked after block {height} may be unknown: {error}")
    revocations, warnings = await _read_revocations(source, chain.verified[epoch - 1 :], chain.omitted)
    return RestorableChain(
        height=height,
        is_past=height < newest,
        directories=tuple(chain.verified),
        active=chain.verified[epoch - 1],
        committed=committed,
        revocations=revocations,
        warnings=(*chain.describe_problems(), *warnings),
    )


async def find_first_height(source: BucketSource, epoch: int, *, up_to: int) -> int:
    """Return the first height at which an epoch is active, or ``up_to`` if it is not active before that height."""
    low, high = 1, up_to
    while low < high:
        middle = (low + high) // 2
        if (await source.header(middle)).directory_epoch < epoch:
            low = middle + 1
        else:
            high = middle
    return low


async def find_newest_height(source: BucketSource, wanted: int | None = None) -> int:
    """Return the height of the bucket's newest block. Raise an AgentWorldError if it is 0 or below ``wanted``."""
    if wanted is None:
        newest = 0 if (tip := await source.tip()) is None else tip.height
    else:
        newest = await source.last_height()  # the blocks after `wanted` may be damaged
    if not newest:
        remedy = "wait until storage.bucketComplete is true in the World's status"
        raise NotFound("the bucket does not list any blocks of this world yet", field="bucket", remedy=remedy)
    if wanted is not None and wanted > newest:
        raise NotAvailable(f"the newest block in the bucket is at height {newest}", field="--height", value=wanted)
    return newest


class _DirectoryChain(DirectoryChain):
    """Collects the verified membership directories from the genesis on, from ``directories/`` and from the blocks."""

    def __init__(self, source: BucketSource, first: Directory):
        super().__init__(first)
        self._source = source
        self._unverified: dict[int, list[Directory]] = {}
        self._epochs_from_blocks: list[str] = []
        self.warnings: list[str] = []

    async def load(self) -> None:
        """Read ``directories/``, and verify it up to the first gap."""
        unverified_bytes = 0
        async for name, data in self._source.stream_documents("directories"):
            count = len(self.verified)
            try:
                directory = decode(Directory, data)
            except AgentWorldError as error:
                self.warnings.append(f"ignoring the damaged object {name}: {error}")
            else:
                self._unverified.setdefault(directory.epoch, []).append(directory)
                await self._verify_stored()
            if len(self.verified) == count:
                unverified_bytes += len(data)
                check_documents_size("directories", unverified_bytes)

    async def extend_to(self, epoch: int, height: int) -> None:
        """Fill the gaps up to ``epoch``, which is active at ``height``, from the blocks."""
        while (wanted := len(self.verified) + 1) <= epoch:
            first_height = await find_first_height(self._source, wanted, up_to=height)
            if not await self._search_blocks(wanted, first_height, count=MAX_ACTIVATION_DELAY + 1):
                message = "the bucket has no valid membership directory for this epoch"
                remedy = "; ".join([*self.warnings, DAMAGED_OBJECT_REMEDY])
                raise NotFound(message, field="epoch", value=wanted, remedy=remedy)

    async def find_committed(self, epoch: int, height: int) -> Directory:
        """Return the successor of ``epoch`` if a block up to ``height`` carries it, and otherwise that epoch."""
        delay = self.verified[epoch].activation_delay if epoch < len(self.verified) else ACTIVATION_DELAY
        is_committed = await self._search_blocks(epoch + 1, height, count=delay)
        return self.verified[epoch if is_committed else epoch - 1]

    def describe_problems(self) -> list[str]:
        """Return warnings about the objects that were invalid or missing."""
        if not self._epochs_from_blocks:
            return self.warnings
        epochs = listing(self._epochs_from_blocks)
        return [*self.warnings, f"directories/ lacks these epochs, which were read from the blocks instead: {epochs}"]

    async def _search_blocks(self, epoch: int, last: int, *, count: int) -> bool:
        """Return whether one of the ``count`` blocks up to ``last`` carries this epoch, and add it if it is new."""
        for height in range(last, max(0, last - count), -1):
            change = (await self._source.header(height)).directory_change
            if change is None or change.epoch != epoch:
                continue
            if epoch > len(self.verified) and (directory := (await self._source.block(height)).batch.directory):
                self.append(directory)
                self._epochs_from_blocks.append(str(epoch))
                await self._verify_stored()
            return epoch <= len(self.verified)
        return False

    async def _verify_stored(self) -> None:
        while candidates := self._unverified.pop(len(self.verified) + 1, None):
            for directory in candidates:
                await asyncio.sleep(0)  # there may be thousands, so let other tasks run
                try:
                    self.append(directory)
                except AgentWorldError as error:
                    self.warnings.append(f"ignoring a membership directory of epoch {directory.epoch}: {error}")


async def _read_revocations(
    source: BucketSource, directories: Sequence[Directory], omitted: OmittedRevocations
) -> tuple[tuple[Revocation, ...], list[str]]:
    """Return the bucket's revocations that are valid under one of the directories, and warnings about the others."""
    verified, unverified_key_ids, warnings = dict[str, Revocation](), list[str](), list[str]()
    governances = Governances(directories)
    for name, data in (await source.documents("revocations")).items():
        await asyncio.sleep(0)  # there may be thousands, so let other tasks run
        try:
            statement = decode(Revocation, data)
        except AgentWorldError as error:
            warnings.append(f"ignoring the damaged object {name}: {error}")
            continue
        if is_listed(statement, directories[-1], omitted) or any(
            is_valid_revocation(directory, statement)
            for directory in governances.with_keys(item.key_id for item in statement.signatures)
        ):
            verified[statement.key_id] = statement
        else:
            unverified_key_ids.append(statement.key_id)
    if unverified_key_ids:
        warnings.append(
            "ignoring the revocations of these keys, because they lack valid governance signatures:"
            f" {listing(unverified_key_ids)}"
        )
    if lost := [item.key_id for item in omitted.with_listed(directories[-1]) if item.key_id not in verified]:
        warnings.append(f"revocations/ lacks these keys, which the membership lists as revoked: {listing(lost)}")
    return tuple(verified[key_id] for key_id in sorted(verified)), warnings


def is_valid_revocation(directory: Directory, statement: Revocation) -> bool:
    """Return whether the directory lists the revocation, or its governance keys have validly signed it."""
    try:
        check_revocation(statement, directory, forced=True)
    except AgentWorldError:
        return False
    return True
