"""The limits of a running world that a proposal can change."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from agentworld_client.gateway import GatewayClient
from agentworld_client.governance.client import read_record
from agentworld_core.codec import Value
from agentworld_core.dataclass import dataclass
from agentworld_core.world.modules.capacity import LIMIT_KEY, limit_of
from agentworld_core.world.modules.change_sets import FUEL_LIMIT
from agentworld_core.world.modules.fuel import DEFAULT_FUEL_LIMIT
from agentworld_core.world.modules.state_records import ManifestRecord
from agentworld_core.world.state import BOUNDED_STATE, GOVERNED_FUEL, FuelRecord


@dataclass(frozen=True, kw_only=True)
class Limit:
    """A limit, with the functions that read it and that build the change set for a new value."""

    name: str
    field: str  #: the field of a World that declares it
    command: str  #: the subcommand of ``agentworld proposal``
    version: int  #: the first protocol version in which it can change
    read: Callable[[GatewayClient], Awaitable[int]]
    build_changes: Callable[[int], dict[str, Value]]

    def describe_too_old(self, version: int) -> str:
        """Describe why the limit cannot change in an older protocol version."""
        return f"this world has protocol version {version}, in which the {self.name} cannot be changed"


async def _read_fuel_limit(client: GatewayClient) -> int:
    return (await read_record(client, FuelRecord) or FuelRecord(DEFAULT_FUEL_LIMIT)).limit


async def _read_state_limit(client: GatewayClient) -> int:
    return limit_of((await read_record(client, ManifestRecord) or ManifestRecord()).content)


FUEL = Limit(
    name="fuel limit",
    field="spec.governance.fuelLimit",
    command="fuel-limit",
    version=GOVERNED_FUEL,
    read=_read_fuel_limit,
    build_changes=lambda value: {FUEL_LIMIT: value},
)
STATE = Limit(
    name="state limit",
    field="spec.governance.maxStateBytes",
    command="state-limit",
    version=BOUNDED_STATE,
    read=_read_state_limit,
    build_changes=lambda value: {"patch": [{"set": {"path": [LIMIT_KEY], "value": value}}]},
)
