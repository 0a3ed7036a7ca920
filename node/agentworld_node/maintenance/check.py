"""Check a data directory for missing or corrupt blobs, wrong index rows, and gaps in the chain.

A blob is *required* if it belongs to a stored block, a retained snapshot or a pin. Only required blobs affect the
verdict.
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

MAX_REPORTED_FINDINGS, MAX_REPORTED_PROBLEMS = 1_000, 100


@dataclass(frozen=True, kw_only=True)
class CheckReport:
    """The result of checking a data directory whose blocks range from height ``first`` to ``height``.

    The field names are the JSON keys of ``agentworld store check``:

    - ``damaged`` and ``missing`` count required blobs, and ``damaged_unreferenced`` counts the other damaged blobs.
      ``findings`` lists the first of all these.
    - ``index_problems`` describes the index rows that do not match the blocks.
    - ``log_problem`` is set if a part of the world database is unreadable, or the newest blocks are lost. It is then
      unknown which blobs are unreferenced.
    - ``votes_problem`` is set if the vote database is missing or damaged. The node then refuses to start.
    - ``waiting`` counts the pending actions that a clean shutdown has saved for the next start.
    - ``pool_problem`` is set if the file with these actions is unusable. The next start sets it aside and continues.
    """

    height: int = 0
    snapshots: tuple[int, ...] = ()
    stored: Amount = Amount()
    unreferenced: Amount = Amount()
    damaged: int = 0
    missing: int = 0
    damaged_unreferenced: int = 0
    findings: tuple[Finding, ...] = ()
    index_problems: tuple[str, ...] = ()
    index_problem_count: int = 0
    log_problem: str = ""
    votes_problem: str = ""
    waiting: int = 0
    pool_problem: str = ""
    first: int = 1

    @property
    def is_intact(self) -> bool:
        """Whether all required data is present and correct, including the vote database."""
        return not (self.needs_repair or self.votes_problem)

    @property
    def needs_repair(self) -> bool:
        """Whether blobs, index rows or blocks are damaged or missing, which a repair may be able to fix."""
        return bool(self.damaged or self.missing or self.index_problem_count or self.log_problem)

    def as_dict(self) -> dict[str, object]:
        """Return the report as a JSON-serializable dict."""
        return {"whole": self.is_intact, **dataclasses.asdict(self)}


def check(path: Path, *, files: FileSystem = LOCAL_FILES) -> CheckReport:
    """Verify the data directory of a stopped node, or a copy of one, and return a report.

    This writes nothing, so it works on read-only media. Damage to the databases is reported, not raised. Raises
    NotFound if the path is not a data directory, DataDirLocked if its node is running, and other errors of opening it.
    """
    try:
        with read_stopped_world(path, files=files) as world:
            world.check_integrity()
            report = _check_inventory(Inventory(world))
            has_voted = needs_migration(path) or world.fact(VOTED)
    except WorldFileDamaged as error:
        report, has_voted = CheckReport(log_problem=str(error)), False
    try:
        votes = read_votes(path, exclusive=True) if has_voted else VotesFile.temporary()
        with votes:
            # A validator signs for a height only after committing the previous one, so the ledger must reach that far.
            if (signed_height := votes.highest) > report.height + 1:
                problem = (
                    f"blocks {report.height + 1} to {signed_height - 1} are missing: this node has signed a vote at "
                    f"height {signed_height}"
                )
                report = dataclasses.replace(report, log_problem=problem)
    except StorageFailed as error:
        report = dataclasses.replace(report, votes_problem=str(error))
    try:
        pool = read_mempool_file(path / POOL, files=files)
    except (PoolDamaged, NewerFormat, OSError) as error:
        return dataclasses.replace(report, pool_problem=str(error))
    return dataclasses.replace(report, waiting=0 if pool is None else len(pool[1]))


def _check_inventory(inventory: Inventory) -> CheckReport:
    """Verify every stored blob, and return a report of the problems in the world database."""
    inventory.verify_blobs()
    inventory.verify_event_index()
    counts: Counter[str] = Counter()
    findings: list[Finding] = []
    for finding in inventory.findings():
        counts[UNREFERENCED if finding.kind == UNREFERENCED else finding.problem] += 1
        if len(findings) < MAX_REPORTED_FINDINGS:
            findings.append(finding)
    return CheckReport(
        height=inventory.height,
        snapshots=tuple(inventory.snapshots),
        stored=inventory.amount(),
        unreferenced=inventory.amount(unreferenced=True),
        damaged=counts[Problem.damaged],
        missing=counts[Problem.missing],
        damaged_unreferenced=counts[UNREFERENCED],
        findings=tuple(findings),
        index_problems=tuple(inventory.problems[:MAX_REPORTED_PROBLEMS]),
        index_problem_count=len(inventory.problems),
        first=inventory.first,
    )
