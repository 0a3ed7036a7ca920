"""Give the WorldModules and AgentKeys of a local world access to its ledger, with the governance keys."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from urllib.parse import urlsplit

from agentworld_client.gateway import GatewayClient
from agentworld_control import conditions as reasons
from agentworld_control.proposals.serving import GatewayHeights
from agentworld_control.proposals.status import Blocked
from agentworld_control.proposals.step import find_suspension, run_step, waiting_for_quorum
from agentworld_control.signature_collector import governance_signers
from agentworld_core.errors import AgentWorldError
from agentworld_supervisor.desired import DesiredState
from agentworld_supervisor.endpoints import find_endpoint
from agentworld_supervisor.status import RESPONSIVE_PHASES, WorldState
from agentworld_supervisor.world_dir import WorldDir


async def run_on_ledger[T](
    step: Callable[..., Awaitable[T]], world: WorldState, *, world_dir: WorldDir, declared: DesiredState
) -> T | Blocked:
    """Call ``step`` with a client for a voting node and with ``signers``, or return why that is not possible now."""
    if suspension := find_suspension(declared.world):
        return suspension
    node = next((node for node in world.nodes if node.phase == "Voting"), None)
    if node is None or world.phase != "Running":
        return waiting_for_quorum(declared.world)
    signers = governance_signers(world_dir, world_dir.with_former_governance(declared.topology()))
    endpoint = find_endpoint(world_dir.folder, node.node_id, client_port=urlsplit(node.url).port or 0)
    try:
        async with GatewayClient(endpoint.url, credentials=endpoint.credentials) as client:
            return await run_step(step(client, signers=signers), declared.world)
    except AgentWorldError as error:
        return Blocked(reasons.DEPLOYING, f"retrying after an error: {error}")


def gateway_heights(world: WorldState) -> GatewayHeights | None:
    """Return the heights of the gateways that respond, or None if the world has no gateways."""
    gateways = [node for node in world.nodes if node.kind == "gateway"]
    return {node.name: node.height for node in gateways if node.phase in RESPONSIVE_PHASES} if gateways else None
