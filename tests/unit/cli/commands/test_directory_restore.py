"""``agentworld directory restore`` resubmits signed membership directories from a copy, and reports refusals."""

import asyncio
import json
from typing import Any

from typer.testing import CliRunner

from agentworld_cli.app import FAILED, app
from agentworld_core.codec import encode
from tests.unit.node.material import Material, next_epoch
from tests.unit.node.running import MemoryWorld, memory_world
from tests.waiting import eventually


async def restore(world: MemoryWorld, source: object) -> tuple[int, list[dict[str, Any]]]:
    words = ["directory", "restore", str(source), "-o", "json", "--gateway", world.nodes["v0"].url]
    result = await asyncio.to_thread(CliRunner().invoke, app, words)
    return result.exit_code, json.loads(result.output)


async def test_lost_epochs_are_restored_from_a_gateway_or_data_directory(tmp_path):
    places = [tmp_path / "copy", tmp_path / "lost"]
    for place in places:
        place.mkdir()
    kept, lost = (Material(place, validators=("v0",)) for place in places)
    lost.genesis = kept.genesis
    lost.genesis_file.write_bytes(encode(kept.genesis))
    two = next_epoch(kept.genesis.directory)
    three = next_epoch(two)
    async with memory_world(kept) as copy, memory_world(lost) as world:
        async with copy.nodes["v0"].client() as client:
            await client.publish_directory(two)
            await eventually(lambda: copy.nodes["v0"].node.ledger.directory(2))
            await client.publish_directory(three)
            await eventually(lambda: copy.nodes["v0"].node.ledger.directory(3))
        code, rows = await restore(world, copy.nodes["v0"].url)
        assert (code, [(row["epoch"], row["status"]) for row in rows]) == (0, [(2, "committed"), (3, "waiting")])
        await eventually(lambda: world.nodes["v0"].node.ledger.directory(3) == three)
        code, rows = await restore(world, copy.nodes["v0"].node.config.data_folder)
        assert (code, [(row["epoch"], row["status"]) for row in rows]) == (0, [(3, "committed")])

        file = tmp_path / "000002.cbor"
        file.write_bytes(encode(two))
        code, (row,) = await restore(world, file)
        assert (code, row["epoch"], row["status"], row["reason"]) == (FAILED, 2, "refused", "outdated")
        audit = world.nodes["v0"].node.audit
        await eventually(lambda: not audit._waiting)
        entries = [json.loads(line) for line in audit.lines(0, 64)]
        found = [(entry["about"]["epoch"], entry["outcome"]) for entry in entries if entry["kind"] == "restore"]
        assert found == [(2, "waiting"), (2, "committed"), (3, "waiting"), (3, "committed"), (2, "refused")]
