"""Warn about calls that are close to the fuel limit, and change the limit of a development world."""

from __future__ import annotations

import asyncio
import contextlib
from pathlib import Path

from rich.text import Text

from agentworld_cli.dev.event_lines import print_message
from agentworld_cli.formats import Output
from agentworld_client.errors import GatewayError, GatewayUnreachable
from agentworld_client.gateway import GatewayClient
from agentworld_client.governance.client import read_record
from agentworld_client.governance.world_limits import FUEL
from agentworld_client.nodes.status import NodeStatus
from agentworld_client.scripts.fuel_advice import RAISE_IN_WORLD, describe_high_use, is_near_limit
from agentworld_core.errors import InvalidField, TimedOut
from agentworld_core.manifests.module_spec import REAPPLY_ANNOTATION
from agentworld_core.world.state import RulesRecord
from agentworld_supervisor.client import ControlClient
from agentworld_supervisor.lockfile import running_supervisor
from agentworld_supervisor.manifests import parse_documents
from agentworld_supervisor.waiting import until_deployed
from agentworld_supervisor.world_dir import WorldDir
from agentworld_util.clock import unix_ms

POLL_SECONDS = 1.0


class DevFuel:
    """The fuel of the world that ``dev`` uses. ``own_dir`` is its directory if it is the files' development world."""

    def __init__(self, client: GatewayClient, output: Output, *, own_dir: Path | None):
        self._client = client
        self._output = output
        self._own_dir = own_dir
        self.how_to_raise = RAISE_IN_WORLD if own_dir is None else "run dev again with a higher --fuel-limit"
        self.has_new_block = asyncio.Event()

    async def set_limit(self, limit: int) -> None:
        """Edit the development world's World, with an upgrade if necessary. Raises InvalidField for another world."""
        current = await FUEL.read(self._client)
        if current == limit:
            return
        if self._own_dir is None:
            message = f"changes only a development world, and this world has the limit {current}"
            raise InvalidField(message, field="--fuel-limit", value=limit, remedy=f"set {FUEL.field} in its World")
        world = next(item for item in WorldDir(self._own_dir).manifests() if item["kind"] == "World")
        # Without the annotation, a value that was declared before would not override a later proposal.
        world["metadata"].setdefault("annotations", {})[REAPPLY_ANNOTATION] = str(unix_ms())
        governance = world.setdefault("spec", {}).setdefault("governance", {})
        governance["fuelLimit"] = limit
        notice = f"changing the fuel limit from {current} to {limit}"
        if (await read_record(self._client, RulesRecord) or RulesRecord()).number < FUEL.version:
            governance["rules"] = FUEL.version
            notice += f", which upgrades the world to protocol version {FUEL.version}"
        print_message(self._output, {"notice": notice}, notice)
        control = ControlClient(running_supervisor(self._own_dir))
        await control.apply(parse_documents([("--fuel-limit", world)]).manifests)
        for wait in (await until_deployed(control)).describe_limits("Waiting"):
            print_message(self._output, {"notice": wait}, wait)

    async def warn(self) -> None:
        """Warn once for each version of a module and each limit, until cancelled."""
        warned: dict[str, tuple[str | None, int]] = {}
        while True:
            await self.has_new_block.wait()
            self.has_new_block.clear()
            status = NodeStatus()
            # The node keeps the figures, so the request after the next block makes up for a failed one.
            with contextlib.suppress(GatewayError, GatewayUnreachable, TimedOut):
                status = NodeStatus.from_json(await self._client.status())
            versions = {module.module_id: module.version for module in status.modules or ()}
            for use in status.fuel_uses:
                subject = versions.get(use.module_id), use.limit
                if is_near_limit(use.peak, use.limit) and warned.get(use.module_id) != subject:
                    warned[use.module_id] = subject
                    text = describe_high_use(
                        use.module_id,
                        use.peak,
                        limit=use.limit,
                        world_limit=status.fuel_limit,
                        how_to_raise=self.how_to_raise,
                    )
                    document = {"module_id": use.module_id, "fuel_used": use.peak, "fuel_limit": use.limit}
                    print_message(self._output, document, Text(f"warning: {text}", "yellow"))
            await asyncio.sleep(POLL_SECONDS)
