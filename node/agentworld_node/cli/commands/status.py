"""The ``agentworld status`` command."""

from __future__ import annotations

from agentworld_client.errors import GatewayUnreachable
from agentworld_client.gateway import GatewayClient
from agentworld_node.cli.app import Answer, app, command
from agentworld_node.cli.formats import Output
from agentworld_node.cli.local_worlds import world_behind
from agentworld_node.cli.node_status import status_answer
from agentworld_node.cli.options import DEFAULT_GATEWAY, Gateway, OutputOption
from agentworld_node.cli.world_view import print_world


@command(app)
async def status(gateway: Gateway = DEFAULT_GATEWAY, output: OutputOption = Output.table) -> Answer:
    """Show what a node knows of itself, its writer and its peers; and the whole world where it runs on this machine."""
    world = await world_behind(gateway)
    # Loading a large data directory can take hours, so its progress is shown without retries.
    is_loading = world is not None and any(node.is_loading and node.url == gateway for node in world.nodes)
    async with GatewayClient(gateway, patience=0) if is_loading else GatewayClient(gateway) as client:
        try:
            found = await client.status()
        except GatewayUnreachable:
            # Why a world does not come up is what its supervisor knows while no node answers.
            world = await world_behind(gateway)
            if world is not None and output is not Output.json:
                print_world(world)
            raise
    return status_answer(found, await world_behind(gateway))
