"""Requests to the alerting subsystem of validators, for ``alerts`` and ``dead-letters``."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from agentworld_cli.local_worlds import local_worlds, node_url, world_state_for_gateway
from agentworld_client import keys as key_files
from agentworld_client.gateway import GatewayClient
from agentworld_client.nodes.status import NodeStatus
from agentworld_core.alerts.commands import COMMAND_LIFETIME_MS, AlertsCommand
from agentworld_core.errors import InvalidField, NotFound
from agentworld_core.membership.directory import find_member
from agentworld_core.messages import Directory
from agentworld_core.signing import Ed25519Signer, sign
from agentworld_node.keyring import KeyDir
from agentworld_supervisor.status import RESPONSIVE_PHASES
from agentworld_util.clock import unix_ms

POD_KEY_DIR = Path("/etc/agentworld/keys")
"""The directory in which a validator's pod mounts its keys."""


async def validator_urls(node: str | None, gateway: str, *, include_unresponsive: bool = False) -> list[str]:
    """Return the URLs of the validators that a command applies to.

    If ``node`` names a node, return only its URL. If ``gateway`` belongs to a world on this machine, return the URLs of
    that world's validators. Otherwise return ``gateway`` itself.

    The unresponsive validators of a local world are omitted unless ``include_unresponsive`` is set.
    """
    if node is not None:
        return [await node_url(node)]
    world = await world_state_for_gateway(gateway)
    nodes = [item for item in (() if world is None else world.nodes) if item.kind == "validator" and item.url]
    return [item.url for item in nodes if include_unresponsive or item.phase in RESPONSIVE_PHASES] or [gateway]


async def fetch_validator_status(url: str) -> NodeStatus:
    """Return the status of the node at ``url``, or raise NotFound if it is not a validator."""
    async with GatewayClient(url) as client:
        status = NodeStatus.from_json(await client.status())
        if "validator" not in status.roles:
            names = ", ".join(member.member_id for member in (await client.directory()).members)
            remedy = f"send the request to a validator: {names}"
            raise NotFound("only validators raise alerts", field="gateway", value=status.node_id, remedy=remedy)
        return status


async def send_alerts_command(
    url: str, key: Path | None, *, action: int, letters: tuple[int, ...] = ()
) -> dict[str, Any]:
    """Tell a validator to test its alert destinations, or to resend or drop undelivered alerts.

    ``action`` selects the operation, and ``letters`` are the numbers of the undelivered alerts (dead letters). The
    command is signed with the validator's own key, which is read from ``key`` or found on this machine. Returns the
    validator's response.
    """
    status = await fetch_validator_status(url)
    async with GatewayClient(url) as client:
        signer = _load_node_signer(status.node_id, await client.directory(), key)
        request = AlertsCommand(
            world_id=status.world_id,
            node_id=status.node_id,
            action=action,
            letters=letters,
            term=0,
            last_ms=0,
            prefer_capacity_evicted=False,
            expires_at_ms=unix_ms() + COMMAND_LIFETIME_MS,
            key_id=signer.key_id,
            signature=b"",
        )
        return await client.command_alerts(sign(request, signer))


def _load_node_signer(node_id: str, directory: Directory, key: Path | None) -> Ed25519Signer:
    """Return a signing key of a validator: from the file ``key``, a local world, or the validator's pod."""
    if key is not None:
        return key_files.load(key)
    member = find_member(directory, node_id)
    key_dirs = [world.folder / "nodes" / node_id / "keys" for world in local_worlds()]
    for key_dir in (*key_dirs, POD_KEY_DIR):
        signer = KeyDir(key_dir).choose(member.keys) if member is not None and key_dir.is_dir() else None
        if signer is not None:
            return signer
    remedy = f"run this in the pod of {node_id}, or pass one of its signing keys with --key"
    raise InvalidField("is required because the node's keys are not on this machine", field="--key", remedy=remedy)
