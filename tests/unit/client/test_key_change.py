"""An agent replaces its key, or gets another one, while it runs. test_player_clients.py kills it at each step."""

import asyncio
import dataclasses
import re

import pytest

from agentworld.world import World
from agentworld_client.agent import connect
from agentworld_client.errors import ActionNotTaken, GatewayError
from agentworld_client.identity import key_rings
from agentworld_client.identity.agent_keys import SEED_VARIABLE, derive_key
from agentworld_client.keys import generate, load, save
from agentworld_client.submit import submit_all
from agentworld_core.errors import AgentWorldError, InvalidField, NotFound, Unauthorized, Unsupported
from tests.unit.client.governing import assign_key
from tests.unit.node.material import PARAMETERS, Material
from tests.unit.node.running import memory_world

OLD_SEED, NEW_SEED = "o" * 64, "n" * 64


@pytest.fixture
async def node(tmp_path, monkeypatch, request):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "home"))
    parameters = dataclasses.replace(PARAMETERS, rules=getattr(request, "param", PARAMETERS.rules))
    async with memory_world(Material(tmp_path, validators=("v0",), parameters=parameters)) as world:
        yield world.nodes["v0"]


@pytest.fixture
def key_file(tmp_path):
    save(generate(), tmp_path / "keys" / "ada.pem")
    return tmp_path / "keys" / "ada.pem"


@pytest.fixture
def seed(tmp_path, monkeypatch):
    (tmp_path / "seed").write_text(OLD_SEED)
    monkeypatch.setenv(SEED_VARIABLE, str(tmp_path / "seed"))
    return tmp_path / "seed"


def rotate(seed):
    seed.with_name("previous").write_text(OLD_SEED)
    seed.write_text(NEW_SEED)


async def ledger_key(agent):
    return (await agent.client.value(f"agent/{agent.id}"))["public_key"]


async def moves(agent):
    return [event.data["to"][0] async for event in agent.events(1, kind="agent.moved", follow=False)]


async def test_a_key_file_gets_the_new_key_and_other_agents_keep_the_old_one(node, key_file):
    old_key, link = load(key_file), key_file.parent.with_name("link.pem")
    link.symlink_to(key_file)
    async with connect(node.url, key=link, agents=["ada", "bob"]) as (ada, bob):
        await asyncio.gather(ada.register(), bob.register())
        await ada.rekey()
        assert await ledger_key(ada) == load(key_file).public_key != old_key.public_key
    files = {path.name: path.stat().st_mode & 0o777 for path in key_file.parent.iterdir()}
    assert files == {"ada.pem": 0o600, f"ada.previous-{old_key.key_id}.pem": 0o600}
    async with connect(node.url, key=link, agents=["ada", "bob"]) as agents:
        for agent in agents:
            await agent.register()
            assert (await agent.act("agent.move", to=[1, 1])).ok


async def test_actions_around_a_change_run_once_and_in_order(node):
    async with connect(node.url, agent="ada") as ada:
        await ada.register()
        tasks = []
        async with asyncio.TaskGroup() as group:
            changing = group.create_task(ada.rekey())
            while not changing.done():
                tasks += [group.create_task(ada.act("agent.move", to=[len(tasks) + n, 0])) for n in range(20)]
                await ada.client.status()
            tasks.append(group.create_task(ada.act("agent.move", to=[len(tasks), 0])))
        assert await moves(ada) == [*range(len(tasks))]


@pytest.mark.quick
async def test_a_second_process_follows_the_change_with_its_signed_actions(node):
    async with connect(node.url, agent="ada") as ada, connect(node.url, agent="ada") as twin:
        await ada.register()
        done = twin.agent.act("agent.move", {"to": [0, 0]})
        receipt = await twin.submit(done)
        signed = [twin.agent.act("agent.move", {"to": [step, 0]}) for step in range(1, 4)]
        await ada.rekey()
        for _ in range(2):
            assert [result["ok"] for result in await submit_all(twin.client, signed, wait=True)] == [True] * 3
            assert await twin.submit(done) == receipt
        await ada.rekey()
        assert (await twin.view())["active"]
        assert await moves(ada) == [0, 1, 2, 3]


async def test_a_key_in_memory_needs_a_stored_successor_and_the_call_can_be_repeated(node):
    old_key, new_key = generate(), generate()
    for _ in range(2):
        async with connect(node.url, agent="ada", key=old_key) as ada:
            if await ada.client.value("agent/ada") is None:
                with pytest.raises(NotFound, match="register the agent first"):
                    await ada.rekey(new_key)
                await ada.register()
            with pytest.raises(InvalidField, match="store it durably"):
                await ada.rekey()
            await ada.rekey(new_key)
            assert await ledger_key(ada) == ada.agent.signer.public_key == new_key.public_key


async def test_a_key_that_cannot_be_stored_is_not_submitted(node, key_file, monkeypatch):
    def refuse(*_, **__):
        raise InvalidField("cannot be written: Read-only file system", field=str(key_file))

    async with connect(node.url, agent="ada", key=key_file) as ada:
        await ada.register()
        monkeypatch.setattr(key_rings, "save", refuse)
        with pytest.raises(InvalidField, match=r"Read-only.*the key was not changed"):
            await ada.rekey()
        assert await ledger_key(ada) == load(key_file).public_key


async def test_a_refused_change_leaves_the_agent_working(node, key_file):
    old_key = load(key_file)
    async with connect(node.url, agent="ada", key=key_file) as ada:
        await ada.register()
        await ada.rekey()
        with pytest.raises(ActionNotTaken, match="has used this key before"):
            await ada.rekey(old_key)
        assert (await ada.act("agent.move", to=[1, 1])).ok
        assert await ledger_key(ada) == load(key_file).public_key


async def test_a_running_agent_works_again_once_it_has_the_assigned_key(node, key_file):
    assigned = generate()
    async with connect(node.url, agent="ada", key=key_file) as ada:
        await ada.register()
        await assign_key(ada.client, "ada", assigned.public_key)
        advice = "agentworld keys rotate.* AgentKey"
        with pytest.raises(ActionNotTaken, match=advice):
            await ada.act("agent.move", to=[1, 0])
        with pytest.raises(GatewayError, match=advice):
            await ada.view()
        save(assigned, key_file, overwrite=True)
        await ada.act("agent.move", to=[2, 0])
        assert await moves(ada) == [2]


async def test_the_victim_of_a_theft_is_shown_a_new_key_that_works_once_assigned(node, key_file):
    stolen = load(key_file)
    async with connect(node.url, agent="ada", key=stolen) as thief:
        await thief.register()
        await thief.rekey(generate())
    async with connect(node.url, agent="ada", key=key_file) as ada:
        for attempt in (ada.register, ada.view, ada.leave):
            with pytest.raises(AgentWorldError, match="agentworld keys rotate") as refusal:
                await attempt()
            assert stolen.public_key.hex() not in str(refusal.value)
        with pytest.raises(Unauthorized) as caught:
            await ada.rekey()
        shown = bytes.fromhex(re.search("[0-9a-f]{64}", str(caught.value))[0])
        await assign_key(ada.client, "ada", shown)
        await ada.act("agent.move", to=[1, 1])
        assert load(key_file).public_key == shown != stolen.public_key
        await assign_key(ada.client, "ada", None)
        with pytest.raises(ActionNotTaken, match="the agent ada is banned"):
            await ada.register()


async def test_agents_move_to_a_new_seed_whenever_they_connect(node, seed):
    async with connect(node.url, agents=["ada", "bob", "eve"]) as (running, *others):
        await asyncio.gather(*(agent.register() for agent in (running, *others)))
        await others[1].leave()
        with pytest.raises(InvalidField, match=r"copy the seed to .*/previous"):
            await running.rekey()
        rotate(seed)
        for names in (["ada", "new"], ["ada", "bob", "eve"]):
            async with connect(node.url, agents=names) as agents:
                for agent in agents:
                    await agent.register()
                    assert await ledger_key(agent) == derive_key(NEW_SEED, agent.id).public_key
        seed.with_name("previous").unlink()
        assert (await running.act("agent.move", to=[1, 1])).ok
        assert len([event async for event in running.events(1, kind="agent.key_changed", follow=False)]) == 3


async def test_a_new_seed_that_cannot_take_over_shows_its_key_instead_of_succeeding(node, seed, key_file):
    async with connect(node.url, agent="ada", key=key_file) as owner:
        await owner.register()
    rotate(seed)
    async with connect(node.url, agent="ada") as ada:
        with pytest.raises(Unauthorized, match=derive_key(NEW_SEED, "ada").public_key.hex()):
            await ada.rekey()


@pytest.mark.parametrize("node", [4], indirect=True)
async def test_an_older_world_names_the_upgrade(node, seed, key_file):
    async with connect(node.url, agent="ada") as ada, connect(node.url, agent="bob", key=key_file) as bob:
        await asyncio.gather(ada.register(), bob.register())
        with pytest.raises(Unsupported, match=r"set spec\.governance\.rules to 5"):
            await bob.rekey()
    assert [*key_file.parent.iterdir()] == [key_file]
    rotate(seed)
    with pytest.raises(Unsupported, match=r"set spec\.governance\.rules to 5"):
        async with connect(node.url, agent="ada"):
            pass


async def test_in_process_handles_and_forks_follow_a_reproducible_change():
    worlds = [World(seed=1), World(seed=1)]
    for world in worlds:
        handle = world.agent("ada")
        for _ in range(2):
            async with world.connect(agent="ada") as ada:
                await ada.rekey()
        for agent in (handle, world.agent("ada"), world.fork("later").agent("ada")):
            assert agent.act("agent.move", to=[1, 1]).ok
    assert len(worlds[0].events("agent.key_changed")) == 2
    assert worlds[0].value("agent/ada") == worlds[1].value("agent/ada")
    async with World(fast=True).connect(agent="ada") as ada:
        await ada.register()
        with pytest.raises(Unsupported, match="fast=False"):
            await ada.rekey()
