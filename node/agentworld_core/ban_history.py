"""Find every ban that a world has had, including those that were lifted.

Lifting a ban leaves no trace in the records of the agent, and a node may lack old blocks. The record of an applied
proposal stays in the state, however, and its report names each ban in words that are fixed by the protocol.
"""

from __future__ import annotations

import re

from agentworld_core.codec import encode_value
from agentworld_core.hashing import content_id
from agentworld_core.world.modules.state_records import APPLIED, ChangesRecord, ProposalCount, ProposalRecord
from agentworld_core.world.tree import Tree

_BAN_EFFECT = re.compile(r"bans the agent (\S+), ")
_ID_DIGITS = 12


class BanHistory:
    """Follows the growing state of one world. It reads a closed proposal only once."""

    def __init__(self) -> None:
        self.bans: dict[str, tuple[str, ...]] = {}
        """The banned agents by an ID of the proposal. Its number would not do, because a restore reuses numbers."""
        self._count = ProposalCount()
        self._open: list[int] = []

    def update(self, tree: Tree) -> bool:
        """Read the proposals that have closed since the last call. Return False if none was created or closed."""
        count = ProposalCount.read(tree) or ProposalCount()
        if count == self._count:
            return False
        numbers = [*self._open, *range(self._count.next, count.next)]
        self._count, self._open = count, [number for number in numbers if tree.get(ChangesRecord.key(number))]
        for number in numbers:
            record = ProposalRecord.read(tree, number)
            if record is not None and record.state == APPLIED and (agent_ids := _banned_agents(record)):
                self.bans[content_id(encode_value([number, record.encode()]))[:_ID_DIGITS]] = agent_ids
        return True


def _banned_agents(record: ProposalRecord) -> tuple[str, ...]:
    effects = record.report.get("changes")
    if not isinstance(effects, list):
        return ()
    return tuple(found[1] for effect in effects if (found := _BAN_EFFECT.match(str(effect))))
