"""Simulated module governance: activate a module, then upgrade it repeatedly through proposals on the ledger.

The module runs in a fake sandbox whose programs are Python functions. Everything around it is production code.
"""

from __future__ import annotations

import asyncio
import functools
from typing import TYPE_CHECKING, Any

import cbor2

from agentworld_core.codec import encode_value
from agentworld_core.hashing import content_id
from agentworld_core.world.modules.apply import split_artifact
from agentworld_core.world.modules.sandbox import CallFailed
from agentworld_core.world.modules.state_records import read_manifest
from tests.simulation.nodes.clients import Client
from tests.unit.core.world.modules.governed import APPROVER, AUTHOR, FakeSandbox, manifest

if TYPE_CHECKING:
    from tests.simulation.nodes.world import World

MODULE = "counter"
SUBSCRIPTIONS = [{"event_kinds": ["agent.moved", "step.beat"]}]
"""The module subscribes to completed moves. If it ran before a move, its failures would reject the move."""
VERSIONS = 50


def code_of(version: int) -> bytes:
    """Return the placeholder bytes for a version of the module."""
    return f"{MODULE} {version}".encode()


def count(version: int, step_input: dict[str, Any]) -> dict[str, bytes]:
    """Add the version number to the counter. Every third version traps if the counter is odd."""
    before = cbor2.loads(step_input["state"]) if step_input["state"] else 0
    if version % 3 == 0 and before % 2:
        raise CallFailed("trap", "does not like odd numbers")
    return {"new_state": encode_value(before + version)}


def sandbox() -> FakeSandbox:
    """Return a fake sandbox that can run all versions of the module."""
    fake = FakeSandbox()
    for version in range(1, VERSIONS + 1):
        fake.add(code_of(version), functools.partial(count, version))
    return fake


class Proposers:
    """The author and the approver of a world's proposals. Each action waits for the commit of the previous one."""

    def __init__(self, world: World):
        self.world = world
        self.author, self._approver = (Client(world, name, key="gov") for name in (AUTHOR, APPROVER))
        self._proposals = 0
        self._is_registered = False

    async def register(self) -> None:
        """Register both as helpers, unless they are registered."""
        if self._is_registered:
            return
        self._is_registered = True
        for person in (self.author, self._approver):
            await person.act("agent.register", {"position": [0, 0]})

    async def activate(self, code: bytes, event_kinds: list[str], **fields: Any) -> None:
        """Activate a world's only module, a reducer of these events. ``fields`` go into its manifest."""
        await self.register()
        for piece in split_artifact(code):
            await self.author.act("artifact.put", piece)
        subscriptions = [{"event_kinds": event_kinds}]
        document = manifest(MODULE, content_id(code), kind="reducer", subscriptions=subscriptions, **fields)
        await self.enact({"register": [document], "activate": [{"module_id": MODULE, "version": "1.0.0"}]})

    async def enact(self, changes: dict[str, Any]) -> None:
        """Take a proposal through all of its steps."""
        self._proposals += 1
        await self.author.act("proposal.create", {"base": await self._active_manifest_hash(), "changes": changes})
        for person, step in ((self.author, "shadow"), (self._approver, "approve"), (self.author, "apply")):
            await person.act(f"proposal.{step}", {"proposal": self._proposals})

    async def _active_manifest_hash(self) -> str:
        """Return the hash of the world's manifest, from a node that has every acknowledged block."""
        acknowledged_height = max(self.world.acknowledged.values())
        while True:
            for machine in self.world.machines.values():
                if machine.node is not None and machine.node.ledger.height >= acknowledged_height:
                    return read_manifest(machine.node.ledger.chain.tree).hash
            await asyncio.sleep(0.2)


class ModuleGovernance:
    """Activates the versions of the module."""

    def __init__(self, world: World):
        self.world = world
        self._proposers = world.proposers

    async def run(self) -> None:
        """Activate one version after another until the chaos phase ends."""
        await self._proposers.register()
        for version in range(1, VERSIONS + 1):
            if self.world.calm:
                return
            await self._activate(version)

    async def _activate(self, version: int) -> None:
        code, name = code_of(version), f"{version}.0.0"
        for piece in split_artifact(code):
            await self._proposers.author.act("artifact.put", piece)
        document = manifest(MODULE, content_id(code), kind="reducer", version=name, subscriptions=SUBSCRIPTIONS)
        changes: dict[str, Any] = {"activate": [{"module_id": MODULE, "version": name}]}
        if version == 1:
            changes["register"] = [document]
        else:
            before = {"module_id": MODULE, "from_version": f"{version - 1}.0.0", "to_version": name}
            changes["upgrade"] = [{**before, "wasm_hash": document["wasm_hash"], "manifest": document}]
        await self._proposers.enact(changes)
        self.world.reach("module upgraded" if version > 1 else "module in force")
