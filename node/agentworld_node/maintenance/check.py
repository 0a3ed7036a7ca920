"""Check of a data folder: every blob against its hash, every row of a block against its blobs and its neighbours.

Needed are the blobs of every block, the snapshots that are retained, and what is pinned.
"""

from __future__ import annotations

import dataclasses
from collections import Counter
from pathlib import Path

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import NewerFormat
from agentworld_node.gateway.mempool_file import PoolDamaged, read_mempool_file
from agentworld_node.ledger.data_dir import POOL, read_stopped_world, read_votes
from agentworld_node.ledger.rebuild import VOTED
from agentworld_node.maintenance.inventory import UNREFERENCED, Amount, Finding, Inventory, Problem
from agentworld_node.storage.errors import StorageFailed, WorldFileDamaged
from agentworld_node.storage.filesystem import LOCAL_FILES, FileSystem
from agentworld_node.storage.format_v1 import needs_migration
from agentworld_node.storage.votes_file import VotesFile

KEPT_FINDINGS, KEPT_PROBLEMS = 1_000, 100


@dataclass(frozen=True, kw_only=True)
class CheckReport:
    """What a check has found from block ``first`` to ``height``.

    ``damaged`` and ``missing`` count blobs that are needed, ``damaged_unreferenced`` those that are not; ``findings``
    are the first of all these. ``index_problems`` say which rows of the world file do not fit the blocks, and
    ``log_problem`` is not empty when a part of the file cannot be read or the newest blocks are gone; then it is not
    known what nothing needs. ``votes_problem`` is not empty when it is not known what the node has signed; then the
    node does not start. ``waiting`` counts the actions that a clean stop has kept for the next start;
    ``pool_problem`` says why their file is no use: the next start sets it aside and goes on without it.

    ``settled`` is ``height``, ``unsettled`` is 0 and ``quarantined`` is empty: a block is whole when it is committed,
    and nothing is set aside. Earlier releases could have others there.
    """

    height: int = 0
    settled: int = 0
    snapshots: tuple[int, ...] = ()
    stored: Amount = Amount()
    unreferenced: Amount = Amount()
    quarantined: Amount = Amount()
    damaged: int = 0
    missing: int = 0
    damaged_unreferenced: int = 0
    unsettled: int = 0
    findings: tuple[Finding, ...] = ()
    index_problems: tuple[str, ...] = ()
    index_problem_count: int = 0
    log_problem: str = ""
    votes_problem: str = ""
    waiting: int = 0
    pool_problem: str = ""
    first: int = 1

    @property
    def is_whole(self) -> bool:
        """True when nothing that is needed is wrong."""
        return not (self.is_mendable or self.votes_problem)

    @property
    def is_mendable(self) -> bool:
        """True when something is wrong that a repair may mend."""
        return bool(self.damaged or self.missing or self.index_problem_count or self.log_problem)

    def as_dict(self) -> dict[str, object]:
        """Returns plain data for JSON."""
        return {"whole": self.is_whole, **dataclasses.asdict(self)}


def check(path: Path, *, files: FileSystem = LOCAL_FILES) -> CheckReport:
    """Verifies the data folder of a node that does not run, or a copy; changes nothing in it, and need not be able to.

    Raises what opening the folder raises, but for a damaged world file, which the report tells.
    """
    try:
        with read_stopped_world(path, files=files) as world:
            world.examine()
            report = _look_into(Inventory(world))
            has_voted = needs_migration(path) or world.fact(VOTED)
    except WorldFileDamaged as error:
        report, has_voted = CheckReport(log_problem=str(error)), False
    try:
        with read_votes(path, exclusive=True) if has_voted else VotesFile.temporary() as votes:
            # Whoever has signed for a height had committed the one before.
            if (signed := votes.highest) > report.height + 1:
                gone = (
                    f"the blocks after {report.height} are gone, up to {signed - 1}: this node has signed for {signed}"
                )
                report = dataclasses.replace(report, log_problem=gone)
    except StorageFailed as error:
        report = dataclasses.replace(report, votes_problem=str(error))
    try:
        pool = read_mempool_file(path / POOL, files=files)
    except (PoolDamaged, NewerFormat, OSError) as error:
        return dataclasses.replace(report, pool_problem=str(error))
    return dataclasses.replace(report, waiting=0 if pool is None else len(pool[1]))


def _look_into(inventory: Inventory) -> CheckReport:
    """Verifies every stored blob, and returns all that is wrong with a world file."""
    inventory.examine()
    counts: Counter[str] = Counter()
    findings: list[Finding] = []
    for finding in inventory.findings():
        counts[UNREFERENCED if finding.kind == UNREFERENCED else finding.problem] += 1
        if len(findings) < KEPT_FINDINGS:
            findings.append(finding)
    return CheckReport(
        height=inventory.height,
        settled=inventory.height,
        snapshots=tuple(inventory.snapshots),
        stored=inventory.amount(),
        unreferenced=inventory.amount(unreferenced=True),
        damaged=counts[Problem.damaged],
        missing=counts[Problem.missing],
        damaged_unreferenced=counts[UNREFERENCED],
        findings=tuple(findings),
        index_problems=tuple(inventory.problems[:KEPT_PROBLEMS]),
        index_problem_count=len(inventory.problems),
        first=inventory.first,
    )
