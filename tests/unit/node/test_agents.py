"""Agent programs against a running node: one client, concurrent clients of one agent, and a node restart."""

import asyncio
import dataclasses
import runpy
from collections import Counter
from pathlib import Path

import pytest

from agentworld_client.agent import connect
from agentworld_client.errors import ActionNotTaken, OutcomeUnknown
from agentworld_client.identity.agent_keys import kept
from agentworld_client.keys import load, save
from agentworld_client.submit import Agent
from agentworld_core.errors import InvalidField, NotFound, Unauthorized
from agentworld_core.messages import Genesis
from agentworld_supervisor.ports import free_port
from tests.readme import code_block
from tests.unit.client.scripted import hang_up, scripted
from tests.unit.core.world.agents import signer
from tests.unit.node.running import RunningNode
from tests.waiting import eventually

ROOT = Path(__file__).parents[3]
EXAMPLE = ROOT / "examples" / "agents" / "walker.py"
GUIDE = "docs/guides/python-agents.md"


async def test_agent_gets_receipts_and_errors_for_its_actions(node, tmp_path, text_snapshot):
    save(signer("ada"), tmp_path / "ada.pem")
    async with connect(node.url, key=str(tmp_path / "ada.pem"), agent="ada") as ada:
        with pytest.raises(ActionNotTaken, match=r"the agent ada is not registered; call register\(\) first"):
            await ada.act("agent.move", to=[3, 4])
        await ada.register(1, 2)
        await ada.register()
        receipt = await ada.act("agent.move", to=[3, 4])
        assert (receipt.ok, receipt.height) == (True, node.height)
        with pytest.raises(ActionNotTaken) as refused:
            await ada.act("message.send", to="bob", body="hello")
        assert "bob" in str(refused.value)
        assert str(refused.value) == text_snapshot
        assert refused.value.code == "not_found"
        with pytest.raises(ActionNotTaken) as caught:
            await ada.act("agent.move", too=[3, 4])
        assert caught.value.remedy == text_snapshot
        with pytest.raises(ActionNotTaken, match="timestamp_ms: is more than"):
            await ada.submit(
                Agent(ada.agent.signer, world_id="aurora", actor_id="ada", clock=lambda: 2**62).act("agent.leave", {})
            )
        async for event in ada.events(receipt.height):
            if event.caused_by == receipt.action_id:
                assert (event.kind, event.payload["to"]) == ("agent.moved", [3, 4])
                break
    async with connect(node.url, key=signer("eve"), agent="ada") as eve:
        with pytest.raises(Unauthorized, match="ada"):
            await eve.register()


async def test_agent_without_a_key_gets_one_stored_key_per_world(node, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    for position in ([0, 0], [1, 1]):
        async with connect(node.url, agent="ada") as ada:
            await ada.register()
            assert (await ada.act("agent.move", to=position)).ok
    (file,) = key_files(tmp_path / "agentworld")
    assert (load(file).public_key, file.stat().st_mode & 0o777) == (ada.agent.signer.public_key, 0o600)
    with pytest.raises(InvalidField, match="agent"):
        async with connect(node.url, agent="../ada"):
            pass
    genesis = await read_genesis(node)
    other = dataclasses.replace(genesis, created_at_ms=genesis.created_at_ms + 1)
    assert kept("ada", other).public_key != load(file).public_key, "a world of the same name is another world"


def key_files(folder: Path) -> list[Path]:
    return [*folder.rglob("*.pem")]


async def read_genesis(node: RunningNode) -> Genesis:
    async with node.client() as client:
        return await client.genesis()


async def test_past_events_are_read_without_following_and_filtered_by_kind(node):
    async with connect(node.url, key=signer("ada"), agent="ada") as ada:
        assert [event async for event in ada.events(follow=False)] == []
        await ada.register()
        for step in range(3):
            await ada.act("agent.move", to=[step, 0])
        moves = [event.data["to"] async for event in ada.events(1, kind="agent.moved", follow=False)]
        assert moves == [[0, 0], [1, 0], [2, 0]]
        found = [event.name async for event in ada.events(1, kind=["agent.*", "object.*"], follow=False)]
        assert found == ["agent.registered", "agent.moved", "agent.moved", "agent.moved"]


async def test_concurrent_clients_of_one_agent_commit_each_action_exactly_once(node):
    async def program(number: int) -> None:
        async with connect(node.url, key=signer("ada"), agent="ada") as ada:
            await ada.register()
            for count in range(5):
                await ada.act("message.send", to="ada", body=[number, count])

    await asyncio.gather(*map(program, range(8)))
    async with node.client() as client:
        bodies = [tuple(entry["value"]["body"]) for entry in await client.state_entries("mail/ada/")]
    assert Counter(bodies) == Counter((number, count) for number in range(8) for count in range(5))
    assert all([body[1] for body in bodies if body[0] == number] == [*range(5)] for number in range(8))


async def test_action_with_unknown_outcome_can_be_resubmitted(node):
    async with connect(node.url, key=signer("ada"), agent="ada", patience=0) as ada:
        await ada.register()
        async with scripted(hang_up) as gateway:
            ada.client.url, right = gateway.url, ada.client.url
            with pytest.raises(OutcomeUnknown) as unknown:
                await ada.act("agent.move", to=[1, 1])
        ada.client.url = right
        first, again = [await ada.submit(unknown.value.action) for _ in range(2)]
        assert first == again


async def test_connect_reports_a_missing_key_file_or_an_invalid_address(tmp_path, text_snapshot):
    with pytest.raises(NotFound, match="keys generate"):
        async with connect(key=tmp_path / "none.pem", agent="ada"):
            pass
    with pytest.raises(InvalidField) as caught:
        async with connect("nowhere", key=signer("ada"), agent="ada"):
            pass
    assert "nowhere" in str(caught.value)
    assert str(caught.value) == text_snapshot


async def test_walker_example_answers_every_message_across_node_restarts(alone, tmp_path, monkeypatch):
    port = free_port()
    (node,) = await alone.start("v0", http_port=port)
    monkeypatch.setenv("AGENTWORLD_GATEWAY", node.url)
    monkeypatch.chdir(tmp_path)
    save(signer("walker"), Path("walker.pem"))
    example = asyncio.create_task(runpy.run_path(str(EXAMPLE))["main"]())
    async with connect(key=signer("ada"), agent="ada") as ada:
        await ada.register()
        async for event in ada.events(1):
            if event.payload.get("agent_id") == "walker":
                break
        inbox = ada.inbox()
        for to, answer in (([3, 4], "here I am"), ("the moon", "to: must be a list"), ([5, 6], "here I am")):
            await ada.act("message.send", to="walker", body=to)
            message = await anext(inbox)
            assert (message.sender, message.body[: len(answer)]) == ("walker", answer)
            await node.stop()
            (node,) = await alone.start("v0", http_port=port)
        walker = await ada.client.state("agent/walker")
        assert walker["value"]["position"] == [5, 6]
    assert not example.done()
    example.cancel()
    await asyncio.gather(example, return_exceptions=True)


async def test_program_in_the_agents_guide_prints_its_events(node, tmp_path, monkeypatch, capsys):
    program = code_block("Write an agent in Python", "python", page=GUIDE)
    program = program.replace("http://127.0.0.1:8080", node.url).replace("asyncio.run(main())", "")
    (tmp_path / "guide.py").write_text(program, encoding="utf-8")
    monkeypatch.chdir(tmp_path)
    save(signer("alice"), Path("alice.pem"))
    shown = ""

    def is_shown() -> bool:
        nonlocal shown
        shown += capsys.readouterr().out
        return "agent.moved {'to': [5, 6]" in shown

    running = asyncio.create_task(runpy.run_path("guide.py")["main"]())
    await eventually(lambda: running.done() or is_shown(), what="the move")
    assert not running.done()
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)
