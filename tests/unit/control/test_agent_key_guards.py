"""A control plane signs only the changes that its own AgentKeys ask for."""

from __future__ import annotations

import pytest

from tests.unit.control.test_agent_keys import BAN, Party
from tests.unit.control.test_module_deployment import PATCH, World, world

__all__ = ["world"]


@pytest.mark.slow
async def test_a_wanted_ban_is_not_signed_together_with_another_change(world: World) -> None:
    await world.set_governance("gov", "two", threshold=2)
    await (await world.person()).propose({"agent_keys": {"ada": BAN}, **PATCH})
    await Party(world, ("two",), ada=BAN).step()
    assert (await world.proposals())[0] == "proposed"
