"""Repair a data directory, by fetching blobs from replicas and by executing its blocks again.

Opening the directory already rebuilds a damaged database from its readable parts. The blocks then determine which blobs
are required. Every restored blob must match the content id that a block refers to, so the replicas need not be trusted.
"""

from __future__ import annotations

import contextlib
import dataclasses
import logging
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from itertools import islice, pairwise
from pathlib import Path

from agentworld_client.source import WorldSource
from agentworld_core.codec import decode, encode
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, HashMismatch
from agentworld_core.hashing import content_id
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.ledger.snapshot import build_snapshot
from agentworld_core.messages import Directory, Genesis
from agentworld_core.world.modules.sandbox import Sandbox
from agentworld_core.world.tree import Tree
from agentworld_node.ledger.blocks import GENESIS, has_snapshot, put_bundle, read_block, read_bundle
from agentworld_node.ledger.data_dir import DataDir, read_stopped_world
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.ledger.records import RECORD_LIMIT
from agentworld_node.ledger.recovery import Recovery
from agentworld_node.maintenance.check import CheckReport, check
from agentworld_node.maintenance.inventory import UNREFERENCED, Inventory
from agentworld_node.storage.filesystem import LOCAL_FILES, FileSystem
from agentworld_node.storage.world_file import WorldFile

log = logging.getLogger(__name__)

# The keys of ``RepairReport.mended`` that do not count blobs.
BLOCKS, ROWS = COUNTED = ("blocks", "rows")
ROUNDS = 5  # each round can reveal more: a restored manifest its missing chunks, and a restored block its rows
NEW_VOTE_RECORD = (
    "the vote record cannot be repaired. Put votes.sqlite back if you have it; otherwise repeat this "
    "with --votes-lost, and the validator recovers its votes from the other members before it signs again"
)
GO_ON_WITHOUT = (
    "When the node starts, it takes them from its peers or the bucket. If it then waits, as nobody has them any more, "
    "repeat this with --votes-lost: the validator then continues without them, and they are permanently lost"
)


@dataclass(frozen=True, kw_only=True)
class RepairReport:
    """The result of a repair, with the check reports from before and after it.

    ``mended`` counts the restored blobs by origin: ``execution``, or the name of a source. It also counts the
    ``blocks`` that were fetched again, and the index ``rows`` that were rewritten. ``notes`` explains the steps that
    could not be tried, and how the user can proceed.
    """

    before: CheckReport
    after: CheckReport
    mended: dict[str, int]
    notes: tuple[str, ...]

    def as_dict(self) -> dict[str, object]:
        """Return the report as a JSON-serializable dict."""
        return {
            "mended": self.mended,
            "notes": list(self.notes),
            "before": self.before.as_dict(),
            "after": self.after.as_dict(),
        }


async def repair(
    path: Path,
    *,
    genesis: Genesis | None = None,
    sources: Mapping[str, WorldSource] | None = None,
    sandbox: Sandbox | None = None,
    votes_lost: bool = False,
    files: FileSystem = LOCAL_FILES,
) -> RepairReport:
    """Repair the data directory of a stopped node, as far as its own blocks and the sources allow.

    ``genesis`` is needed if the directory has lost its own copy, and ``sandbox`` if the world has modules. ``sources``
    maps names to untrusted replicas that may have the missing blobs. ``votes_lost`` allows the repair to start a new,
    empty vote database.

    Raises InvalidField if the genesis belongs to a different world, StorageFull or StorageFailed if a write fails, and
    the errors of opening the data directory.
    """
    before = check(path, files=files)
    if before.is_whole and not before.damaged_unreferenced:
        return RepairReport(before=before, after=before, mended={}, notes=())
    repairer = _Repairer(genesis=genesis, sources=dict(sources or {}), sandbox=sandbox)
    if before.votes_problem:
        if not (votes_lost or repairer.votes_alone(path, files=files)):
            return RepairReport(before=before, after=before, mended={}, notes=(*repairer.notes, NEW_VOTE_RECORD))
        repairer.begin_votes(path, files=files)
    expected = None if genesis is None else genesis_hash(genesis)
    with DataDir.open(path, genesis_hash=expected, force_check=True, files=files) as folder:
        rounds = 0
        while rounds < ROUNDS and await repairer.round(folder.world):
            rounds += 1
        last = folder.votes.highest - 1  # a validator that has signed for a height had committed the previous one
        genesis = repairer.known_genesis(folder.world)
    if genesis is not None and last > 0:
        await repairer.regain_blocks(path, genesis, last, files=files)
    after = check(path, files=files)
    if after.height < (newest := max(last, before.height)):
        gone = f"the blocks after {after.height} are gone, up to {newest}"
        if votes_lost and after.height < last:
            repairer.begin_votes(path, files=files)
            after = dataclasses.replace(after, log_problem="")
            gone += ", and this node goes on without them"
        repairer.notes.append(gone if votes_lost else f"{gone}. {GO_ON_WITHOUT}")
    notes = tuple(dict.fromkeys(repairer.notes))
    return RepairReport(before=before, after=after, mended=dict(repairer.mended), notes=notes)


class _Repairer:
    """Runs the steps of a repair, and accumulates the counts (``mended``) and the ``notes`` for the report."""

    def __init__(self, *, genesis: Genesis | None, sources: dict[str, WorldSource], sandbox: Sandbox | None):
        self._genesis = genesis
        self._sources = sources
        self._sandbox = sandbox
        self.mended: Counter[str] = Counter()
        self.notes: list[str] = []

    async def round(self, world: WorldFile) -> bool:
        """Find and fix the currently detectable problems in a world database, and return whether anything changed."""
        inventory, before = Inventory(world), self.mended.total()
        inventory.examine()
        is_changed = world.delete(item.hash for item in inventory.findings() if item.kind == UNREFERENCED) > 0
        if self._genesis is not None:
            self.mended["the genesis file"] += inventory.mend({genesis_hash(self._genesis): encode(self._genesis)})
        for name in list(self._sources):
            await self._ask(name, inventory)
        self._execute(inventory)
        for row in inventory.right_rows:
            with self._noting(f"the rows of block {row.height} cannot be written"):
                put_bundle(world, read_bundle(world, row))
                self.mended[ROWS] += 1
        for height in set(inventory.snapshots) - set(world.snapshots()):
            begun = world.block_at(height)
            if begun is not None and has_snapshot(read_block(world, begun), world):
                world.put_snapshot(height)
        return is_changed or self.mended.total() > before

    @contextmanager
    def _noting(self, what: str) -> Iterator[None]:
        """Add an error inside the block to the report's notes, prefixed with ``description``, instead of raising it."""
        try:
            yield
        except AgentWorldError as error:
            self.notes.append(f"{what}: {error}")

    async def _ask(self, name: str, inventory: Inventory) -> None:
        """Fetch the damaged and missing blobs from the source ``name``. A source that fails is not asked again."""
        for finding in inventory.findings():
            try:
                data = await self._sources[name].blob(finding.hash)
            except HashMismatch:
                data = b""
            except AgentWorldError as error:
                if error.code.endswith("not_found"):
                    continue
                self.notes.append(f"{name} cannot be asked: {error}")
                del self._sources[name]
                return
            if content_id(data) == finding.hash:
                self.mended[name] += inventory.mend({finding.hash: data})
            else:
                self.notes.append(f"{name} has other bytes for {finding.hash}")

    def _execute(self, inventory: Inventory) -> None:
        """Recompute damaged and missing results and snapshots, by replaying their blocks from the preceding
        snapshot.
        """
        wrong = defaultdict[str, set[int]](set)
        for item in inventory.findings():
            wrong[item.kind].add(item.height)
        cuts, lost = wrong["manifest"] | wrong["chunk"], wrong["block"] | wrong["batch"] | wrong["certificate"]
        gaps = wrong["journal"] | wrong["segment"] | wrong["receipts"] | cuts
        if not gaps:
            return
        if (genesis := self.known_genesis(inventory.world)) is None:
            self.notes.append("the genesis document is not in the folder: name it with --genesis-file")
            return
        recovery = Recovery(genesis, inventory.world, sandbox=self._sandbox)
        starts = [0, *inventory.snapshots]
        for start, end in pairwise([*starts, inventory.height]):
            if not (here := [height for height in gaps if start < height <= end]):
                continue
            with self._noting(f"the blocks up to {max(here)} cannot be executed again"):
                chain = recovery.start_chain(heights=starts[: starts.index(start) + 1])
                # Stop before the first block that is itself damaged or missing.
                last = min([max(here), *(height - 1 for height in lost if height > chain.height)])
                for bundle, execution in islice(recovery.replay(chain), last - chain.height):
                    world_id, height = bundle.block.world_id, bundle.block.height
                    self.mended["execution"] += inventory.mend(execution.blobs)
                    if height in cuts:
                        # Build the full snapshot, because the execution omits the chunks that it shares with earlier
                        # ones.
                        cut = build_snapshot(execution.tree, world_id=world_id, height=height, since=Tree.empty())
                        self.mended["execution"] += inventory.mend(cut.blobs)

    def known_genesis(self, world: WorldFile) -> Genesis | None:
        """Return the genesis that the user gave, or else the stored one. Return None if neither is available."""
        if self._genesis is not None or (found := world.fact(GENESIS)) is None:
            return self._genesis
        try:
            return decode(Genesis, world.get(found), limit=RECORD_LIMIT)
        except AgentWorldError:
            return None

    async def regain_blocks(self, path: Path, genesis: Genesis, last: int, *, files: FileSystem) -> None:
        """Fetch the lost newest blocks, up to height ``last_height``, from the sources that have them.

        The ledger is opened as at a node's startup, which drops the first unreadable block after the snapshot and all
        later ones.
        """
        with self._noting("the node cannot start"):
            ledger = Ledger.open(path, genesis, sandbox=self._sandbox, files=files)
            with contextlib.closing(ledger):
                ledger.persistence.retries_writes = False
                for name, source in self._sources.items():
                    with self._noting(f"{name} does not give the newest blocks"):
                        while ledger.height < last and (bundles := await source.blocks(ledger.height + 1)):
                            for bundle in bundles:
                                self.mended[BLOCKS] += await ledger.apply(bundle)
                await ledger.wait_until_idle()

    def votes_alone(self, path: Path, *, files: FileSystem) -> bool:
        """Return whether the latest membership directory has only one member.

        Such a validator may start a new vote database safely, because its earlier votes only affect its own blocks.
        """
        members = 0
        with (
            self._noting("who votes in this world cannot be found out"),
            read_stopped_world(path, files=files) as world,
        ):
            if carried := world.directories():
                members = len(decode(Directory, world.get(carried[-1].hash), limit=RECORD_LIMIT).members)
            elif (genesis := self.known_genesis(world)) is not None:
                members = len(genesis.directory.members)
        return members == 1

    def begin_votes(self, path: Path, *, files: FileSystem) -> None:
        """Set the vote database aside, and create an empty one."""
        DataDir.open(path, reset_votes=True, files=files).close()
        self.notes.append("a new file of votes was begun; what is left of the old one stays beside it")
