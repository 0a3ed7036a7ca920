"""The ``agentworld head`` command."""

from __future__ import annotations

from agentworld_cli.app import Answer, app, command
from agentworld_cli.options import DEFAULT_GATEWAY, Gateway
from agentworld_cli.output import console, print_pairs
from agentworld_client.gateway import GatewayClient


@command(app)
async def head(gateway: Gateway = DEFAULT_GATEWAY) -> Answer:
    """Show the latest committed block of a node."""
    async with GatewayClient(gateway) as client:
        announcement = await client.head()
    if announcement is None:
        return Answer(None, lambda: console.print("no block has been committed yet; submit an action first"))
    summary = {
        "world": announcement.world_id,
        "height": announcement.height,
        "block_hash": announcement.block_hash,
        "state_root": announcement.state_root,
        "term": announcement.term,
        "epoch": announcement.directory_epoch,
        "signers": len(announcement.certificate.votes),
    }
    rows = [(name.replace("_", " "), value) for name, value in summary.items()]
    return Answer(summary, lambda: print_pairs("Head", rows))
