"""The token of the environment goes to a command's gateway, and to no second address."""

import asyncio
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
import typer
from aiohttp import web
from typer.testing import CliRunner

from agentworld.world import World
from agentworld_cli.app import app
from agentworld_cli.commands import evidence, store, transcripts
from agentworld_cli.registry import MODULES
from agentworld_client.access.credentials import set_endpoint_finder
from agentworld_client.gateway import GatewayClient
from agentworld_core.errors import Unauthenticated
from tests.unit.client.scripted import scripted

pytestmark = pytest.mark.real_time

TOKEN, OTHER_TOKEN = "aurora-0123456789abcdef", "borealis-0123456789abcdef"
SECOND_ADDRESSES = {"source", "sources", "other"}
"""The names of the parameters that take the address of a node."""
REQUIRED_WORDS = {
    "compare other": ["--source", "world.tar"],
    "compare source": ["world.tar"],
    "debug source": ["1"],
    "directory restore source": [],
    "fork source": ["--as", "fork"],
    "inspect receipt source": ["0" * 64],
    "inspect view source": ["ada"],
    "store repair sources": ["--node-data", "."],
    "transcripts source": ["ada.jsonl"],
}


def list_second_addresses(group: Any, *path: str) -> Iterator[Any]:
    for name, command in group.commands.items():
        if hasattr(command, "commands"):
            yield from list_second_addresses(command, *path, name)
            continue
        for parameter in command.params:
            if parameter.name in SECOND_ADDRESSES:
                yield pytest.param([*path, name], command, parameter, id=" ".join([*path, name, parameter.name]))


def load_commands() -> Any:
    for module in MODULES.values():
        import_module(module)
    return typer.main.get_group(app)


async def ask_for_token(_request: web.Request) -> web.Response:
    error = Unauthenticated("no token", remedy="set AGENTWORLD_TOKEN", reason="missing_token")
    return web.json_response({"error": error.as_dict()}, status=401)


async def invoke(*words: str) -> str:
    return (await asyncio.to_thread(CliRunner().invoke, app, list(words))).output


@pytest.fixture(autouse=True)
def token_holder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    monkeypatch.setenv("AGENTWORLD_TOKEN", TOKEN)
    yield
    set_endpoint_finder(None)


@pytest.fixture
def inputs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Provide what the commands read before they ask a node. Stand-ins replace the data that is hard to make."""
    World().export("world.tar")
    for name in ("ada.jsonl", "world.sqlite"):
        Path(name).touch()
    monkeypatch.setattr(evidence, "read_proof", lambda _file: Mock(spec=evidence.Equivocation))
    monkeypatch.setattr(evidence, "with_directories", lambda _proof, source: source.genesis())
    monkeypatch.setattr(transcripts, "state_reader", lambda source: source.genesis())
    monkeypatch.setattr(GatewayClient, "directory", AsyncMock())
    monkeypatch.setattr(store, "repair_folder", lambda _data, *, sources, **_: next(iter(sources.values())).genesis())


@pytest.mark.usefixtures("inputs")
@pytest.mark.parametrize("has_variable", [True, False], ids=["variable", "option"])
@pytest.mark.parametrize(("path", "command", "parameter"), [*list_second_addresses(load_commands())])
async def test_a_second_address_gets_only_the_token_of_its_link(path, command, parameter, has_variable, monkeypatch):
    placeholders = ["1" for each in command.params if each.required and each.param_type_name == "argument"]
    words = [*path, *REQUIRED_WORDS.get(" ".join([*path, parameter.name]), placeholders)]
    async with scripted(ask_for_token) as own, scripted(ask_for_token) as other:
        if has_variable:
            monkeypatch.setenv("AGENTWORLD_GATEWAY", own.url)
        elif any("--gateway" in each.opts for each in command.params):
            words += ["--gateway", own.url]
        words += parameter.opts[:1] if parameter.param_type_name == "option" else []
        shown = await invoke(*words, other.url)
        assert set(other.authorizations) == {None}, shown
        await invoke(*words, f"{other.url}#token={OTHER_TOKEN}")
        assert set(other.authorizations) == {None, f"Bearer {OTHER_TOKEN}"}


@pytest.mark.parametrize("user", ["", "ada:secret@"])
async def test_a_second_address_is_not_said_to_need_the_variable(user, monkeypatch):
    monkeypatch.delenv("AGENTWORLD_TOKEN")
    World().export("world.tar")
    async with scripted(ask_for_token) as other:
        shown = await invoke("compare", other.url.replace("//", f"//{user}"), "--source", "world.tar")
    assert f"append #token=TOKEN to {other.url}" in shown
    assert "AGENTWORLD_TOKEN" not in shown


async def test_the_token_belongs_to_the_variable_and_otherwise_to_the_option(monkeypatch):
    async with scripted(ask_for_token) as own, scripted(ask_for_token) as other:
        await invoke("status", "--gateway", own.url)
        monkeypatch.setenv("AGENTWORLD_GATEWAY", own.url)
        await invoke("status")
        await invoke("verify", own.url)
        shown = await invoke("status", "--gateway", other.url)
    assert (own.authorizations, other.authorizations) == ([f"Bearer {TOKEN}"] * 3, [None])
    assert f"If it is for {other.url}, set AGENTWORLD_GATEWAY to that address" in shown
