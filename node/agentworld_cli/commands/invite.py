"""The ``agentworld invite`` command."""

from __future__ import annotations

import dataclasses

import yaml

from agentworld_cli.app import Answer, app, command
from agentworld_cli.formats import print_line
from agentworld_cli.options import DEFAULT_GATEWAY, Gateway
from agentworld_client.gateway import GatewayClient
from agentworld_control.party import build_invitation
from agentworld_core.errors import InvalidField
from agentworld_core.membership.directory import is_shared


@command(app)
async def invite(gateway: Gateway = DEFAULT_GATEWAY) -> Answer:
    """Print the invitation to a shared world.

    The invitation identifies the world and lists its addresses. It is not secret, and does not grant membership.
    """
    async with GatewayClient(gateway) as client:
        directory, status = await client.directory(), await client.status()
    if not is_shared(directory):
        remedy = (
            "use `agentworld share` to let others view and play, or `agentworld bootstrap` to create a"
            " world that several parties run"
        )
        raise InvalidField("is not a shared world", field="world", value=directory.world_id, remedy=remedy)
    invitation = build_invitation(directory, status["genesis_hash"])
    spec = {"worldId": invitation.world_id, "join": {"genesisHash": invitation.genesis_hash, "peers": invitation.peers}}

    def print_text() -> None:
        print_line(
            f"agentworld join {invitation.text()}\n\nOn Kubernetes, add this to a World that is named after the"
            " party:\n"
        )
        print_line(yaml.safe_dump({"spec": spec}, sort_keys=False).rstrip())

    return Answer({"invitation": invitation.text(), **dataclasses.asdict(invitation)}, print_text)
