"""Read a world's governance and its open proposals."""

from __future__ import annotations

from agentworld_client.gateway import GatewayClient
from agentworld_client.governance.client import read_changes, read_proposal, read_record
from agentworld_core.codec import Value
from agentworld_core.dataclass import dataclass
from agentworld_core.ledger.chain import governance_of
from agentworld_core.world.modules.governance import Governance
from agentworld_core.world.modules.state_records import OPEN_STATES, ManifestRecord, ProposalCount, ProposalRecord

MAX_SCANNED_PROPOSALS = 64
"""The number of recent proposals that are searched. A forgotten open proposal must not slow down every later pass."""


@dataclass(frozen=True)
class Proposal:
    """An open proposal with its change set."""

    number: int
    record: ProposalRecord
    changes: dict[str, Value]


@dataclass(frozen=True, kw_only=True)
class GovernanceView:
    """The keys that govern a world, and the proposals that wait for them."""

    world_id: str
    governance: Governance
    base: str  #: the hash of the world's manifest
    proposals: list[Proposal]  #: oldest first
    open_count: int


async def read_base(client: GatewayClient) -> str:
    """Read the hash of the world's manifest. If it has changed between two reads, a proposal was applied."""
    return (await read_record(client, ManifestRecord) or ManifestRecord()).hash


async def read_governance(client: GatewayClient) -> GovernanceView:
    """Read the active governance keys and the open proposals."""
    base = await read_base(client)
    # The latest directory may not be active yet, and the world would refuse its new keys.
    directory = await client.directory((await client.status())["directory"]["epoch"])
    count = await read_record(client, ProposalCount) or ProposalCount()
    return GovernanceView(
        world_id=directory.world_id,
        governance=governance_of(directory),
        base=base,
        proposals=await _read_open_proposals(client, count),
        open_count=count.open,
    )


async def _read_open_proposals(client: GatewayClient, count: ProposalCount) -> list[Proposal]:
    proposals: list[Proposal] = []
    for number in range(count.next - 1, 0, -1)[:MAX_SCANNED_PROPOSALS]:
        if len(proposals) == count.open:
            break
        record = await read_proposal(client, number)
        if record.state in OPEN_STATES and (changes := await read_changes(client, number)):
            proposals.insert(0, Proposal(number, record, changes))
    return proposals
