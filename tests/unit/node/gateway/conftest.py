import pytest

from agentworld_node.gateway.gateway import GatewayRole
from tests.unit.node.rig import Rig


@pytest.fixture
async def role(it: Rig) -> GatewayRole:
    """Start the gateway of the rig."""
    return it.gateway()
