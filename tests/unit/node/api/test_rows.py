"""Reading a module's rows and description from a node, with the Python and JavaScript clients and the CLI."""

import asyncio
import functools
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from typer.testing import CliRunner

from agentworld_cli.app import app
from agentworld_client import description
from agentworld_client.audit.inspector import Inspector
from agentworld_core.messages import genesis_module
from agentworld_sandbox import WasmSandbox
from agentworld_sandbox.scripts import build_script
from tests.prerequisites import needs_nodejs
from tests.unit.node.api.test_typescript_client import run
from tests.unit.node.conftest import ALONE
from tests.unit.node.material import Material, agent
from tests.unit.node.running import RunningNode, memory_world

RULES = """
from typing import Annotated
from agentworld import on, rows, start

start({"name": "Sel"})
players = rows("players")


@on("town.join")
def join(state, action, gold: Annotated[int, range(1, 100), "to begin with"] = 10):
    'Live in the town.'
    players[action.actor] = {"gold": gold, "key": b"ab"}


@on("town.name")
def name(state, action):
    for name in action.payload["names"]:
        players[name] = {"gold": len(name)}
"""


@functools.cache
def build_town() -> tuple[bytes, dict[str, Any]]:
    return build_script("town.py", RULES.encode())


@pytest.fixture
async def town(tmp_path: Path) -> AsyncIterator[RunningNode]:
    """Run a node whose module has a table of 303 rows. Two of the keys have non-ASCII or reserved URL characters."""
    code, manifest = build_town()
    modules = [genesis_module(manifest, code)]
    material = Material(tmp_path, validators=("v0",), others=("g0",), parameters=ALONE, modules=modules)
    async with memory_world(material, start=False) as world:
        world.sandbox_of = lambda _name: WasmSandbox.with_user_cache()
        (node,) = await world.start("v0")
        async with node.client() as client:
            ada = agent("ada")
            actions = [ada.act("agent.register", {"position": [0, 0]}), ada.act("town.join", {})]
            actions += [
                ada.act("town.name", {"names": [f"p{n:03}" for n in range(at, at + 100)]}) for at in (0, 100, 200)
            ]
            await client.submit([*actions, ada.act("town.name", {"names": ["Zoë", "a b?&#%"]})], wait=True)
        yield node


async def test_rows_are_read_in_order_and_in_pages(town):
    async with town.client() as client:
        everybody = await client.rows("town", "players")
        assert [*everybody] == sorted(everybody, key=str.encode)
        assert (len(everybody), everybody["ada"]) == (303, {"gold": 10, "key": b"ab"})
        assert [*await client.rows("town", "players", "p01", after="p012", most=3)] == ["p013", "p014", "p015"]
        assert await client.rows("town", "players", height=0) == {}
        assert await client.module_state("town") == {"name": "Sel"}
        inspector = await Inspector.open(client)
        for name in ("Zoë", "a b?&#%"):
            assert (await inspector.state(f"row/town/players/{name}"))["value"] == {"gold": len(name)}


@pytest.mark.real_time
@needs_nodejs
async def test_javascript_client_reads_and_proves_rows(town, tmp_path):
    program = f"""
import {{ get, Prover, rows }} from "agent-world";
const which = {{ gateway: "{town.url}", module: "town", table: "players" }};
const found = [];
for await (const row of rows(which)) found.push(row);
console.log(found.length, found.at(0), found.at(-1));
for await (const [key] of rows({{ ...which, begins: "p01", after: "p018" }})) console.log(key);
for await (const [key] of rows({{ ...which, height: 0 }})) console.log(key);
const {{ genesis_hash: genesis }} = await get("{town.url}/v1/status");
console.log((await new Prover(genesis, "{town.url}").value("row/town/players/a b?&#%")).value);
"""
    status, printed = await run(tmp_path, program)
    assert (status, printed.splitlines()) == (
        0,
        ["303 [ 'Zoë', { gold: 3 } ] [ 'p299', { gold: 4 } ]", "p019", "{ gold: 7 }"],
    )


async def inspect_rows(town: RunningNode, *words: str) -> Any:
    """Run ``inspect rows`` in both output formats, and return the JSON document and the text."""

    def both() -> tuple[Any, str]:
        found = [
            CliRunner().invoke(app, ["inspect", "rows", *words, *more, "--gateway", town.url])
            for more in ((), ("-o", "json"))
        ]
        assert [result.exit_code for result in found] == [0, 0], found
        return json.loads(found[1].stdout), found[0].stdout

    return await asyncio.to_thread(both)


async def test_inspect_rows_lists_tables_and_their_rows(town, text_snapshot):
    found, _ = await inspect_rows(town)
    assert found["tables"] == [{"module": "town", "table": "players", "rows": 303}]
    assert (await inspect_rows(town, "town"))[0] == found
    assert len((await inspect_rows(town, "town", "players"))[0]["rows"]) == 303
    found, text = await inspect_rows(town, "town", "players", "--prefix", "p1", "--limit", "2")
    assert (found["count"], found["rows"], found["next"]) == (303, {"p100": {"gold": 4}, "p101": {"gold": 4}}, "p101")
    assert "agentworld inspect rows town players --prefix p1 --after p101 --gateway http" in text
    assert "not verified" in text
    assert text.splitlines() == text_snapshot(name="latest state")
    found, text = await inspect_rows(town, "town", "players", "--after", "p298", "--height", str(town.height))
    assert (found["rows"], found["next"]) == ({"p299": {"gold": 4}}, None)
    assert f"height {town.height} " in text
    assert text.replace(f"height {town.height} ", "height N ").splitlines() == text_snapshot(name="past state")
    assert (await inspect_rows(town, "town", "nobody"))[0]["rows"] == {}


async def test_description_and_submit_help_list_the_actions_of_modules(town, monkeypatch, text_snapshot):
    read_artifact = Mock(wraps=description.read_artifact)
    monkeypatch.setattr(description, "read_artifact", read_artifact)
    async with town.client() as client:
        first = await client.description()
        await client.submit([agent("eve").act("agent.register", {"position": [0, 0]})], wait=True)
        said = await client.description()
    assert (said["height"] > first["height"], said["modules"]) == (True, first["modules"])
    assert read_artifact.call_count == 1, "the description is cached while the modules are unchanged"
    module = said["modules"]["town"]
    assert (module["rows"], module["start"], len(module["wasm_hash"])) == (["players"], {"name": "Sel"}, 64)
    assert module["actions"]["town.name"] == {"type": "object"}
    assert said["actions"].keys() >= {"agent.register", "message.send"}

    async def shown(*words: str) -> str:
        words = ("submit", *words, "--gateway", town.url)
        return (await asyncio.to_thread(CliRunner().invoke, app, words)).output

    assert await shown("--help", "town.join") == text_snapshot(name="described action")
    assert await shown("town.name", "-h") == text_snapshot(name="undescribed action")
    assert await shown("--help", "agent.move") == text_snapshot(name="built-in action")
    assert "message.send" in await shown("--help", "town.jion")
    assert json.loads(await shown("--help", "town.join", "-o", "json"))["town"] == module["actions"]["town.join"]
