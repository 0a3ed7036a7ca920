"""The example module ``counter``, with helpers that deploy it to a running world and read its state."""

from __future__ import annotations

import json
from pathlib import Path

from agentworld_client.gateway import GatewayClient
from agentworld_client.governance.client import Governor, manifest_for, read_value
from agentworld_client.submit import Agent
from agentworld_core.codec import Value, decode_value
from agentworld_core.signing import Ed25519Signer
from agentworld_core.world.modules.state_records import ModuleStateRecord

EXAMPLE = Path(__file__).parents[1] / "examples" / "modules" / "counter"
CODE = (EXAMPLE / "counter.wasm").read_bytes()
MANIFEST: dict[str, Value] = json.loads((EXAMPLE / "manifest.json").read_text())


async def activate_counter(url: str, signer: Ed25519Signer, version: str) -> None:
    """Activate a version of the module through a proposal that one agent submits and another approves."""
    manifest = manifest_for(CODE, {**MANIFEST, "version": version})
    async with GatewayClient(url, patience=60) as client:
        world_id = (await client.genesis()).world_id
        author, approver = (
            Governor(client, Agent(signer, world_id=world_id, actor_id=f"{name}-{signer.key_id[:12]}"))
            for name in ("author", "approver")
        )
        await author.register()
        await approver.register()
        await author.publish(CODE)
        number = await author.propose(await author.changes_for(manifest, activate=True))
        report = await author.shadow(number)
        assert report["status"] == "ok", report
        await approver.approve(number)
        await author.apply(number)
        assert (await author.proposal(number)).state == "applied"


async def total(url: str) -> Value:
    """Return the module's state: the total and the number of changes."""
    async with GatewayClient(url, patience=60) as client:
        value = await read_value(client, ModuleStateRecord.key("counter"))
    return decode_value(ModuleStateRecord.from_value(value).state)
