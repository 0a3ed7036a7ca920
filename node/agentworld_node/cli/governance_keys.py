"""Governance keys that commands sign with: those of key files, or else those of a world that runs on this machine."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from agentworld_client import keys as key_files
from agentworld_client.gateway import GatewayClient
from agentworld_core.errors import InvalidField, Unauthorized
from agentworld_core.membership.directory import usable_governance
from agentworld_core.messages import Directory
from agentworld_core.signing import Ed25519Signer
from agentworld_node.cli.local_worlds import folder_behind
from agentworld_node.supervisor.world_dir import WorldFolder


async def latest_directory(gateway: str) -> Directory:
    """Returns the newest directory that a gateway knows."""
    async with GatewayClient(gateway) as client:
        return await client.directory()


def governance_signers(files: Sequence[Path], gateway: str, directory: Directory) -> list[Ed25519Signer]:
    """Returns the signers that govern now, of the files or else of the world behind the gateway; at least one."""
    folder = folder_behind(gateway)
    if not files and folder is None:
        remedy = "give --key with a governance key file; on Kubernetes it is in a Secret such as aurora-governance-g1"
        raise InvalidField("is required: the world behind the gateway does not run here", field="--key", remedy=remedy)
    found = [key_files.load(path) for path in files]
    if not found and folder is not None:
        found = WorldFolder(folder).all_signers()
    usable = [entry.key_id for entry in usable_governance(directory, ())]
    chosen = [signer for signer in found if signer.key_id in usable]
    if not chosen:
        remedy = "see agentworld keys list" if folder is None or not files else "leave --key out: the right one is here"
        value = ", ".join(map(str, files)) or folder
        raise Unauthorized("is no governance key of this world", field="--key", value=value, remedy=remedy)
    return chosen
