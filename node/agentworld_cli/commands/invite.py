"""The ``agentworld invite`` command."""

from __future__ import annotations

import secrets

import yaml

from agentworld_cli.app import Answer, app, command
from agentworld_cli.formats import print_line
from agentworld_cli.local_worlds import world_dir_for_gateway
from agentworld_cli.options import DEFAULT_GATEWAY, Gateway
from agentworld_client.gateway import GatewayClient
from agentworld_control.party import build_invitation
from agentworld_core.errors import InvalidField
from agentworld_core.membership.directory import is_shared
from agentworld_core.membership.passes import Grant, create_grant
from agentworld_core.messages import Directory
from agentworld_supervisor.world_dir import WorldDir
from agentworld_util.clock import timestamp, unix_ms


@command(app)
async def invite(gateway: Gateway = DEFAULT_GATEWAY) -> Answer:
    """Print an invitation to a shared world.

    The invitation is a secret. For 14 days, anyone who has it can run a node that reads the whole world and submits
    actions. Voting needs the signatures of the parties.

    Run the command on your party's machine, because it signs with your governance key. Elsewhere, it prints an
    invitation that serves only the parties that are members or whose card is being admitted.
    """
    async with GatewayClient(gateway) as client:
        directory, status = await client.directory(), await client.status()
    if not is_shared(directory):
        remedy = (
            "use `agentworld share` to let others view and play, or `agentworld bootstrap` to create a"
            " world that several parties run"
        )
        raise InvalidField("is not a shared world", field="world", value=directory.world_id, remedy=remedy)
    grant = _create_own_grant(gateway, directory)
    invitation = build_invitation(directory, status["genesis_hash"], grant=grant)
    spec = {"worldId": invitation.world_id, "join": {"genesisHash": invitation.genesis_hash, "peers": invitation.peers}}
    expires_at = None if grant is None else timestamp(grant.expires_at_ms)
    note = f"Keep this invitation secret. Until {expires_at}, it lets anyone read the whole world and submit actions."
    if grant is None:
        note = (
            "This invitation admits no new party, because this machine has no governance key for that gateway."
            " A new party can use it after you have submitted its card: agentworld governance prepare admit CARD"
        )

    def print_text() -> None:
        print_line(
            f"agentworld join {invitation.text()}\n\n{note}\n\nA party on Kubernetes first sends you its card,"
            " and then adds this to its World:\n"
        )
        print_line(yaml.safe_dump({"spec": spec}, sort_keys=False).rstrip())

    summary = {
        "invitation": invitation.text(),
        "world_id": invitation.world_id,
        "genesis_hash": invitation.genesis_hash,
        "peers": invitation.peers,
        "expires_at": expires_at,
        "note": note,
    }
    return Answer(summary, print_text)


def _create_own_grant(gateway: str, directory: Directory) -> Grant | None:
    """Sign a grant with the governance key of the local party that serves ``gateway``. Return None without one."""
    world_dir = world_dir_for_gateway(gateway)
    key_ids = [key.key_id for key in directory.governance]
    for signer in WorldDir(world_dir).all_signers() if world_dir else ():
        if signer.key_id in key_ids:
            return create_grant(signer, directory, seed=secrets.token_bytes(32), now_ms=unix_ms())
    return None
