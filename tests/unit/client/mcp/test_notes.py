"""Notes in transcripts, and the table of usage that is computed from them."""

from __future__ import annotations

import asyncio
import dataclasses
import datetime
import json
import subprocess
import sys
from contextlib import asynccontextmanager

import pytest
from mcp import Client
from pydantic import BaseModel

from agentworld.gateway import MemoryGateway
from agentworld.world import World
from agentworld_client.mcp import server as mcp_server
from agentworld_client.mcp.notes import build_note, count_tokens
from agentworld_client.mcp.server import serving
from agentworld_client.mcp.transcript import check
from agentworld_client.mcp.usage import usage_table
from agentworld_core.errors import HashMismatch, InvalidField
from tests.readme import ROOT, code_block
from tests.waiting import eventually

pytestmark = [pytest.mark.quick, pytest.mark.real_time]
USAGE = {"prompt_tokens": 100, "completion_tokens": 10}
OUTCOMES = ("acted", "abstained", "invalid", "refused", "timeout", "error", "truncated", "filtered")
RULES = """
from agentworld import on, refuse

@on("game.play")
def play(state, action, number: int):
    if number == 1:
        refuse("not that one")
    return 10 // number
"""


@asynccontextmanager
async def playing(world, **options):
    async with world.connect(agent="ada") as ada, serving([ada], **options) as server, Client(server) as client:
        yield server, client


def outcomes_of(row):
    return {name: row[name] for name in OUTCOMES if row[name]}


async def test_a_note_is_sealed_and_a_change_of_it_is_detected(tmp_path):
    world, path = World(), tmp_path / "ada.jsonl"
    async with playing(world, record=tmp_path) as (server, _):
        # The verification must not take a detail named `action` for an action in the ledger.
        server.note("ada", messages=[{"role": "user", "content": "Fish?"}], answer="No.", usage=USAGE, action="none")
    assert json.loads(path.read_text().splitlines()[-1])["note"]["messages"][0]["content"] == "Fish?"
    async with world.connect(agent="ada") as ada:
        assert (await check(path, ada.client)).items() >= {"lines": 2, "actions": 0, "unsealed": 0}.items()
        path.write_text(path.read_text().replace('"prompt_tokens": 100', '"prompt_tokens": 1'))
        with pytest.raises(HashMismatch):
            await check(path, ada.client)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::agentworld.world.RuleFailedWarning")
async def test_each_turn_gets_one_outcome(tmp_path):
    class APITimeoutError(Exception):
        pass

    good, refused, broken = (("game_play", {"number": number}) for number in (2, 1, 0))
    turns = [
        ([("look", {})], {}, "abstained"),
        ([], {"answer": ""}, "abstained"),
        ([good], {}, "acted"),
        ([refused, good, refused], {}, "acted"),
        ([refused, ("look", {})], {}, "refused"),
        ([("object_delete", {"object_id": "missing"})], {}, "refused"),
        ([("game_play", {"number": "two"})], {}, "invalid"),
        ([("game_play", {})], {}, "invalid"),
        ([("agent_move", {"to": "north"})], {}, "invalid"),
        ([("speak", {"to": "ada", "text": "x" * 2000})], {}, "invalid"),
        ([refused, ("fly", {})], {}, "invalid"),
        ([], {"failure": "invalid", "error": "prose"}, "invalid"),
        ([], {"failure": "truncated"}, "truncated"),
        ([], {"failure": "filtered"}, "filtered"),
        ([broken], {}, "error"),
        ([good], {"error": ConnectionError()}, "error"),
        ([], {"error": TimeoutError()}, "timeout"),
        ([], {"error": APITimeoutError()}, "timeout"),
    ]
    (tmp_path / "game.py").write_text(RULES)
    async with playing(World([tmp_path / "game.py"], strict=False), record=tmp_path) as (server, client):
        for number, (calls, note, _) in enumerate(turns):
            for call in calls:
                await client.call_tool(*call)
            server.note("ada", model=str(number), **note)
    assert [outcomes_of(row) for row in usage_table(tmp_path)] == [{outcome: 1} for *_, outcome in turns]


async def test_the_outcome_of_a_queued_action_counts_for_the_turn_that_made_the_call(tmp_path, monkeypatch):
    running, post = asyncio.Event(), MemoryGateway._post

    async def held_post(gateway, actions, wait):
        await running.wait()
        return await post(gateway, actions, wait)

    async def is_paused(_watch):
        return not running.is_set()

    async with playing(World(), record=tmp_path) as (server, client):
        monkeypatch.setattr(MemoryGateway, "_post", held_post)
        monkeypatch.setattr(mcp_server.WorldWatch, "is_paused", is_paused)
        monkeypatch.setattr(mcp_server, "_PAUSE_CHECK_SECONDS", 0.01)
        for model in ("queued", "turned away"):
            await client.call_tool("agent_move", {"to": [1, 1]})
            server.note("ada", model=model)
        running.set()
        await client.call_tool("wait")
        server.note("ada", model="waiting")
    assert [*map(outcomes_of, usage_table(tmp_path))] == [{"acted": 1}, {"error": 1}, {"abstained": 1}]


async def test_tokens_and_cost_are_added_up_for_each_model_over_several_runs(tmp_path):
    world = World()
    for model in ("small", "large", "small"):
        async with playing(world, record=tmp_path, model=model) as (server, client):
            server.note("ada", usage=USAGE)
            server.note("ada", error=TimeoutError())
            await client.call_tool("agent_move", {"to": [1, 1]})
    with (tmp_path / "ada.jsonl").open("a") as file:
        file.write('{"note": {"usa')
    small, large = usage_table(str(tmp_path), prices={"small": (1, 2.5), "large": [10, 30]})
    assert small == dict.fromkeys(OUTCOMES, 0) | {
        "agent": "ada",
        "model": "small",
        "turns": 4,
        "abstained": 2,
        "timeout": 2,
        "cost": 250 / 1e6,
        "input_tokens": 200,
        "output_tokens": 20,
        "turns_without_usage": 2,
        "calls_without_note": 2,
    }
    assert large["cost"] == 1300 / 1e6
    assert "cost" not in usage_table(tmp_path / "ada.jsonl")[0]
    for prices in ({"small": (1, 2)}, {"small": (1, 2), "large": 3}, {"small": (1, 2), "large": (1, -1)}):
        with pytest.raises(InvalidField, match="'large'"):
            usage_table(tmp_path, prices=prices)


@pytest.mark.slow
async def test_the_transcripts_command_counts_the_outcomes_of_sealed_turns(tmp_path):
    world = World()
    async with playing(world, record=tmp_path) as (server, _):
        for failure in ("truncated", "filtered", "truncated"):
            server.note("ada", failure=failure)
    world.export(tmp_path / "world.tar")
    with (tmp_path / "ada.jsonl").open("a") as file:
        file.write('{"note": {"failure": "filtered"}}\n')
    command = [sys.executable, "-m", "agentworld_node", "transcripts", tmp_path, "--source", tmp_path / "world.tar"]
    assert "2 truncated, 1 filtered" in await asyncio.to_thread(subprocess.check_output, command, text=True)


def test_a_transcript_without_notes_has_no_turns_and_other_files_are_refused(tmp_path):
    with pytest.raises(InvalidField, match="cannot be read"):
        usage_table(tmp_path)
    header = {"object": "record-1", "agent": "ada", "key_scope": "scope", "model": "old"}
    (tmp_path / "ada.jsonl").write_text(json.dumps(header) + '\n{"tool": "look", "error": true}\n')
    (row,) = usage_table(tmp_path)
    assert (row["model"], row["turns"], row["calls_without_note"]) == ("old", 0, 1)
    (tmp_path / "bob.jsonl").write_text("{}\n")
    with pytest.raises(HashMismatch, match=r"bob\.jsonl"):
        usage_table(tmp_path)


@pytest.mark.parametrize(
    "usage",
    [
        {"prompt_tokens": 7, "completion_tokens": 3, "total_tokens": 10},
        {"input_tokens": 2, "cache_read_input_tokens": 5, "cache_creation_input_tokens": None, "output_tokens": 3},
        {"prompt_token_count": 7, "candidates_token_count": 1, "thoughts_token_count": 2},
    ],
)
def test_the_usage_of_each_provider_is_counted(usage):
    assert count_tokens(build_note({"usage": usage})["usage"]) == (7, 3)


def test_the_objects_of_sdks_become_json():
    numpy = pytest.importorskip("numpy", reason="needs NumPy, which has no build for this Python version")

    class Usage(BaseModel):
        input_tokens: int = 4
        output_tokens: int = 2

    message = dataclasses.make_dataclass("Message", ["parts", "day"])(("a", b"\x01"), datetime.date(2026, 1, 2))
    assert build_note({"messages": [message], "usage": Usage(), "round": numpy.int64(3), "logprob": -numpy.inf}) == {
        "messages": [{"parts": ["a", "01"], "day": "2026-01-02"}],
        "usage": {"input_tokens": 4, "output_tokens": 2},
        "round": 3,
        "logprob": "-inf",
    }


async def test_a_note_that_cannot_be_stored_is_refused_with_its_place(tmp_path):
    loop = []
    loop.append(loop)
    async with playing(World(), record=tmp_path) as (server, _):
        for agent, note, field in [
            ("bob", {}, "agent"),
            ("ada", {"messages": [{"content": object()}]}, "messages.0.content"),
            ("ada", {"answer": loop}, "answer"),
            ("ada", {"usage": {"tokens": 3}}, "usage"),
            ("ada", {"usage": USAGE | {"prompt_tokens": "3"}}, "usage.prompt_tokens"),
            ("ada", {"failure": "it broke"}, "failure"),
            ("ada", {"model": ["small"]}, "model"),
        ]:
            with pytest.raises(InvalidField) as caught:
                server.note(agent, **note)
            assert caught.value.field == field
    with pytest.raises(InvalidField, match="no open transcript"):
        server.note("ada")
    assert usage_table(tmp_path)[0]["turns"] == 0
    async with playing(World()) as (server, _):
        with pytest.raises(InvalidField, match="record="):
            server.note("ada")


def test_api_keys_are_removed_and_other_text_stays(monkeypatch):
    monkeypatch.setenv("SOME_API_KEY", "hidden-in-the-environment")
    monkeypatch.setenv("LOCAL_API_KEY", "none")
    answer = "Bearer of bad news: none of the task-sharing-arrangements-work, see https://example.org/?page=2"
    note = build_note(
        {
            "messages": [{"content": "my key is hidden-in-the-environment", "hidden-in-the-environment": 1}],
            "error": OSError(
                "401 for https://me:hidden@example.org/v1?key=hidden0123456789ab: sk-hidden0123456789abcdef"
            ),
            "headers": {"Authorization": "hidden", "x-api-key": "hidden", "x-goog-api-key": "hidden"},
            "log": "sent Bearer hidden0123456789ab",
            "api_key": "hidden",
            "answer": answer,
            "max_tokens": 5,
        }
    )
    assert "hidden" not in json.dumps(note)
    assert (note["answer"], note["max_tokens"]) == (answer, 5)
    assert build_note(note) == note, "a rerun notes the same values again"


async def test_the_state_root_does_not_depend_on_how_long_a_model_thinks(tmp_path, monkeypatch):
    monkeypatch.setattr(mcp_server, "SEAL_SECONDS", 0.001)
    roots = set()

    async def think(seconds):
        if seconds:  # a rerun does not even yield to the event loop
            await asyncio.sleep(seconds)

    for seconds in (0, 0.02):
        world = World()
        async with playing(world, record=tmp_path / str(seconds)) as (server, client):
            for call in [("look", {}), ("fly", {}), ("object_delete", {"object_id": "missing"}), ("look", {})]:
                world.agent("bob").act("message.send", to="ada", body="hello")
                await think(seconds)
                await client.call_tool(*call)
                await think(seconds)
                server.note("ada", usage=USAGE)
                world.step(ms=1)
        assert len(world.events("mailbox.cleared")) == 2
        roots.add(world.state_root)
    assert len(roots) == 1


async def test_a_world_on_a_node_is_still_sealed_periodically(tmp_path, shorten, monkeypatch):
    shorten(mcp_server, "SEAL_SECONDS", 0.001)
    for module in ("server", "transcript"):
        monkeypatch.setattr(f"agentworld_client.mcp.{module}.is_in_process", lambda _client: False)
    world = World()
    async with playing(world, record=tmp_path) as (server, _):
        server.note("ada")
        await eventually(lambda: world.events("object.updated"), seconds=120)


@pytest.mark.slow
def test_example_in_the_manual_runs(tmp_path, monkeypatch, capsys):
    pytest.importorskip("pandas", reason="needs pandas, which has no build for this Python version")
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    monkeypatch.chdir(tmp_path)
    heading, page = "Record prompts, answers and cost", "docs/reference/mcp.md"
    exec(code_block(heading, "python", page=page), {})
    assert capsys.readouterr().out == code_block(heading, "text", page=page)
