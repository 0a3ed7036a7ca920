"""Stored values keep their types and their order on a node: through a restart, a snapshot, the API and both clients."""

import json
from typing import Any

import pytest

from agentworld_client.agent import connect
from agentworld_client.formats.json_format import document
from agentworld_core.messages import genesis_module
from agentworld_sandbox import WasmSandbox
from agentworld_sandbox.scripts import build_script
from tests.prerequisites import needs_nodejs
from tests.stored_values import Model, as_message, to_program
from tests.unit.node.api.test_typescript_client import run as run_javascript
from tests.unit.node.conftest import ALONE
from tests.unit.node.material import Material, signer
from tests.unit.node.running import RunningNode, get, memory_world

pytestmark = [pytest.mark.real_time, needs_nodejs]

READER = """
import { follow, Prover, rows, toJson } from "agent-world";
for await (const [key, row] of rows({ gateway, module: "shelf", table: "boxes" })) {
  const proven = await new Prover(genesisHash, gateway).value(`row/shelf/boxes/${key}`);
  console.log(toJson(row));
  console.log(toJson(proven.value));
}
for await (const block of follow({ gateway, from: 1 })) {
  for (const { kind, payload } of block.events) if (kind === "module.emitted") console.log(toJson(payload.payload));
  if (block.height === height) break;
}
"""


async def play(node: RunningNode, model: Model, count: int) -> list[Any]:
    """Take some steps, compare all that Python and plain HTTP can see of them, and return their events."""
    events, first = [], node.height + 1
    async with connect(node.url, key=signer("ada"), agent="ada") as ada, node.client() as client:
        for _ in range(count):
            step = model.take_step()
            receipt = await ada.act("shelf.step", **step.payload)
            assert repr(document((receipt.results or {}).get("shelf"))) == repr(document(step.result))
            _, text = await get(node.url, f"/v1/actions/{receipt.action_id}")
            assert repr(json.loads(text).get("results", {}).get("shelf")) == repr(document(step.result))
            events += [document(step.event)] if step.event else []
        assert repr(await client.module_state("shelf")) == repr(model.state)
        assert repr(await client.rows("shelf", "boxes")) == repr(model.boxes)
        assert repr((await ada.view())["views"]["shelf"]) == repr(document(model.view))
        assert repr([event.data async for event in ada.events(first, kind="shelf.*", to=node.height)]) == repr(events)
    return events


def as_javascript(value: Any) -> Any:
    """Return a value as JavaScript has it, where 1.0 is 1."""
    if isinstance(value, dict):
        return {key: as_javascript(item) for key, item in value.items()}
    if isinstance(value, list):
        return [as_javascript(item) for item in value]
    return int(value) if isinstance(value, float) and value.is_integer() else value


async def test_a_node_gives_the_results_of_plain_objects(tmp_path):
    model = Model(7)
    code, manifest = build_script("shelf.py", model.write_rules().encode())
    material = Material(
        tmp_path, validators=("v0",), others=("g0",), parameters=ALONE, modules=[genesis_module(manifest, code)]
    )
    async with memory_world(material, start=False) as world:
        world.sandbox_of = lambda _name: WasmSandbox.with_user_cache()
        (node,) = await world.start("v0")
        async with connect(node.url, key=signer("ada"), agent="ada") as ada:
            await ada.register()
            for box, row in model.boxes.items():
                await ada.act("shelf.put", box=box, program=to_program(row))
        events = await play(node, model, 14)
        await node.stop()
        (node,) = await world.start("v0")
        events += await play(node, model, 8)

        (joined,) = await world.start("g0", roles=("gateway",), retain_snapshots=1)
        await world.height(node.height)
        assert joined.node.ledger.start_height > 1, "it has started from a snapshot"
        events += await play(joined, model, 8)

        await world.height(joined.height)
        constants = {"gateway": node.url, "genesisHash": node.node.ledger.chain.genesis_hash, "height": node.height}
        declaration = f"const {{ {', '.join(constants)} }} = {json.dumps(constants)};"
        status, printed = await run_javascript(tmp_path, declaration + READER)
        assert status == 0, printed
        expected = [document(as_message(row)) for row in model.boxes.values() for _ in range(2)] + events
        assert [repr(json.loads(line)) for line in printed.splitlines()] == [*map(repr, as_javascript(expected))]
