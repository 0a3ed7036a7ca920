"""The ``agentworld status`` command."""

from __future__ import annotations

from pathlib import Path

from agentworld_cli.app import Answer, app, command
from agentworld_cli.formats import Output
from agentworld_cli.local_worlds import loopback_port, world_arguments, world_state_for_gateway
from agentworld_cli.node_status import status_answer
from agentworld_cli.options import DEFAULT_GATEWAY, Gateway, OutputOption
from agentworld_cli.world_view import print_world
from agentworld_client.errors import GatewayUnreachable, checked_addresses
from agentworld_client.gateway import GatewayClient
from agentworld_supervisor.status import STOPPING_PHASE


@command(app)
async def status(gateway: Gateway = DEFAULT_GATEWAY, output: OutputOption = Output.table) -> Answer:
    """Show the status of a node, the leader and the node's peers.

    If the world runs on this machine, the state of all its nodes is shown too.

    Examples:
        agentworld status
        agentworld status --gateway http://127.0.0.1:8081 -o json
    """
    world = await world_state_for_gateway(gateway)
    # Loading a large data directory can take hours, so we show its progress without retrying the request.
    loading_ports = [loopback_port(node.url) for node in (world.nodes if world else ()) if node.is_loading]
    is_loading = bool(loading_ports) and all(loopback_port(url) in loading_ports for url in checked_addresses(gateway))
    # The gateway of a stopping world will not come back.
    skips_retries = is_loading or (world is not None and world.phase == STOPPING_PHASE)
    async with GatewayClient(gateway, patience=0) if skips_retries else GatewayClient(gateway) as client:
        try:
            node_status = await client.status()
        except GatewayUnreachable as error:
            # While no node responds, only the supervisor can tell why the world does not start.
            world = await world_state_for_gateway(gateway)
            if world is not None and output is not Output.json:
                print_world(world)
            if world is not None and world.phase == STOPPING_PHASE:
                error.message = f"the world {world.world} is stopping"
                error.remedy = f"when it has stopped, start it with `agentworld up {world_arguments(Path(world.data))}`"
            raise
    return status_answer(node_status, await world_state_for_gateway(gateway))
