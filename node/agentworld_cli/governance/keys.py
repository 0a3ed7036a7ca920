"""Lookup of the governance keys that commands sign with, from key files or from a world on this machine."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from agentworld_cli.local_worlds import world_dir_for_gateway
from agentworld_client import keys as key_files
from agentworld_client.gateway import GatewayClient
from agentworld_core.errors import InvalidField, Unauthorized
from agentworld_core.membership.directory import usable_governance
from agentworld_core.messages import Directory
from agentworld_core.signing import Ed25519Signer
from agentworld_supervisor.world_dir import WorldDir


async def latest_directory(gateway: str) -> Directory:
    """Fetch the latest membership directory from a gateway."""
    async with GatewayClient(gateway) as client:
        return await client.directory()


def governance_signers(files: Sequence[Path], gateway: str, directory: Directory) -> list[Ed25519Signer]:
    """Return the available signers whose keys are valid governance keys in ``directory``.

    The keys are read from ``files``, or if there are none, from the local world behind ``gateway``. Raises InvalidField
    if there is no such world either, and Unauthorized if no key is valid.
    """
    world_dir = world_dir_for_gateway(gateway)
    if not files and world_dir is None:
        remedy = (
            "pass a governance key file with --key. On Kubernetes, the key is in a Secret such as aurora-governance-g1"
        )
        raise InvalidField(
            "is required because the gateway's world is not running on this machine", field="--key", remedy=remedy
        )
    candidates = [key_files.load(path) for path in files]
    if not candidates and world_dir is not None:
        candidates = WorldDir(world_dir).all_signers()
    valid_key_ids = [entry.key_id for entry in usable_governance(directory, ())]
    signers = [signer for signer in candidates if signer.key_id in valid_key_ids]
    if not signers:
        remedy = (
            "run `agentworld keys list` to see the governance keys"
            if world_dir is None or not files
            else "omit --key to use the governance key that is stored on this machine"
        )
        value = ", ".join(map(str, files)) or world_dir
        raise Unauthorized("is not a governance key of this world", field="--key", value=value, remedy=remedy)
    return signers
