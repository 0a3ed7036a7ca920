"""Find the modules and tables that remain in a world after they were renamed or removed in the source files."""

from __future__ import annotations

from collections.abc import Collection

from agentworld import MIGRATIONS_TABLE
from agentworld_client.description import described_by, find_undeclared_tables
from agentworld_client.gateway import GatewayClient
from agentworld_client.governance.client import read_record
from agentworld_core.dataclass import dataclass
from agentworld_core.world.modules.manifest import parse_manifest
from agentworld_core.world.modules.state_records import ProposalRecord, RegistryRecord
from agentworld_supervisor.module_files import ModuleFile

DEV_AGENT_PREFIX = "dev-"
"""The prefix of the IDs of the agents with which ``agentworld dev`` changes the rules."""


@dataclass(frozen=True)
class OtherModule:
    """An active module without a source file. ``from_dev`` is true if ``agentworld dev`` has registered its version."""

    module_id: str
    version: str
    from_dev: bool


async def find_other_modules(client: GatewayClient, module_ids: Collection[str]) -> list[OtherModule]:
    """Return the active modules of a world whose IDs are not in ``module_ids``."""
    modules = []
    for entry in await client.state_entries("active/"):
        module_id, version = entry["key"].removeprefix("active/"), entry["value"]["version"]
        if module_id in module_ids:
            continue
        registered = await read_record(client, RegistryRecord, module_id, version)
        # A module of the genesis has no proposal.
        proposal = None if registered is None else await read_record(client, ProposalRecord, registered.proposal)
        from_dev = proposal is not None and proposal.author.startswith(DEV_AGENT_PREFIX)
        modules.append(OtherModule(module_id, version, from_dev))
    return modules


async def find_unused_tables(client: GatewayClient, module: ModuleFile) -> dict[str, int]:
    """Return the row counts of the tables that a module has in the world, but no longer declares."""
    manifest = parse_manifest(module.manifest)
    description = described_by([(manifest, module.code)])["modules"][manifest.module_id]
    prefix = f"rows/{manifest.module_id}/"
    counts = {
        entry["key"].removeprefix(prefix): entry["value"]["count"] for entry in await client.state_entries(prefix)
    }
    return {table: counts[table] for table in find_undeclared_tables(description, counts) if table != MIGRATIONS_TABLE}
