"""List the open governance proposals for a node's status."""

from __future__ import annotations

import itertools

from agentworld_client.nodes.status import OpenProposal
from agentworld_core.world.modules.state_records import OPEN_STATES, ManifestRecord, ProposalCount, ProposalRecord
from agentworld_core.world.tree import Tree


class OpenProposals:
    """A cache of the numbers of the open governance proposals.

    Finding them may require a scan over many closed ones, so the scan is repeated only when a proposal is created or
    closed.
    """

    def __init__(self) -> None:
        self._count = ProposalCount()
        self._numbers: list[int] = []

    def read(self, tree: Tree) -> tuple[OpenProposal, ...]:
        """Return the proposals that can still be applied, oldest first."""
        count = ProposalCount.read(tree) or ProposalCount()
        if count != self._count:
            newest_first = (number for number in range(count.next - 1, 0, -1) if _is_open(tree, number))
            self._count, self._numbers = count, sorted(itertools.islice(newest_first, count.open))
        if not self._numbers:
            return ()
        # A proposal that was based on an older manifest stays open, but every further step is refused.
        base = (ManifestRecord.read(tree) or ManifestRecord()).hash
        proposals = []
        for number in self._numbers:
            record = ProposalRecord.read(tree, number)
            if record is not None and record.base == base:
                key_ids = {record.key_id, *(str(approval["key_id"]) for approval in record.approvals)}
                proposals.append(OpenProposal(number=number, state=record.state, key_ids=tuple(sorted(key_ids))))
        return tuple(proposals)


def _is_open(tree: Tree, number: int) -> bool:
    record = ProposalRecord.read(tree, number)
    return record is not None and record.state in OPEN_STATES
