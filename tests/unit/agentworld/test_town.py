"""The town example: its programs run, gold is conserved, and the code in its documentation works."""

import asyncio
import contextlib
import fcntl
import importlib
import os
import re
import shutil
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import agentworld
from agentworld.testing import call
from agentworld.world import World
from agentworld_client.description import actions_of
from agentworld_client.errors import ActionNotTaken
from tests.unit.cli.commands.test_debug import run_debug

ROOT = Path(__file__).parents[3]
PAGE = (ROOT / "docs/getting-started/town-tutorial.md").read_text(encoding="utf-8")
WITH_LOOKS = [ROOT / "examples/town/town.py", ROOT / "examples/town/looks.py"]
FEAST, TEST, FORAGE = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)


@pytest.fixture
def town(tmp_path, monkeypatch):
    """An importable copy of the example directory, with the extra rule from docs/getting-started/town-tutorial.md."""
    folder = shutil.copytree(ROOT / "examples" / "town", tmp_path / "town")
    with (folder / "town.py").open("a", encoding="utf-8") as rules:
        rules.write(f"\n\n{FEAST}")
    monkeypatch.syspath_prepend(folder)
    monkeypatch.setattr(agentworld, "script", agentworld.Script())
    yield folder
    for name in ("town", "people", "taxes", "folk"):
        sys.modules.pop(name, None)


async def test_season_matches_the_documented_result_and_conserves_gold(town):
    world = World([town / "town.py"], fuel_limit=10_000_000)
    found = await importlib.import_module("taxes").season(world, 100, 20)
    assert f"now: {found}\n" in PAGE
    gold = sum(one["gold"] for one in world.rows("town", "people").values())
    assert gold + world.module_state("town")["chest"] == 100 * 100


async def test_folk_register_with_icons_act_on_beats_and_answer_messages(town):
    world, folk = World(WITH_LOOKS, fuel_limit=10_000_000), importlib.import_module("folk")
    folk.DICE.seed(1)
    living = asyncio.create_task(folk.main(world.connect))
    for _ in range(300):
        for _ in range(30):
            await asyncio.sleep(0)
        world.step(ms=1_000)
        if any(world.events("looks.said")) and any(key.startswith("house/") for key in world.rows("looks", "map")):
            break
    assert {key.split("/")[0] for key in world.rows("looks", "map")} == {"dog", "field", "house", "market"}
    async with world.connect(agent="rosa") as rosa, contextlib.aclosing(rosa.inbox()) as inbox:
        await rosa.register()
        await rosa.act("message.send", to="alma", body="Any news?")
        assert (await anext(inbox)).sender == "alma"
        assert (await rosa.client.value("object/alma"))["data"] == {"icon": "🐻", "color": "tomato"}
    living.cancel()
    with pytest.raises(asyncio.CancelledError):
        await living


def test_folk_script_explains_how_to_start_the_town_if_it_is_unreachable(town):
    advice = {"": "agentworld dev town.py", "127.0.0.1": "kubectl get"}

    def run_folk(cluster):
        there = os.environ | {"AGENTWORLD_GATEWAY": gateway, "KUBERNETES_SERVICE_HOST": cluster}
        words = [sys.executable, town / "folk.py"]
        return subprocess.run(words, env=there, capture_output=True, text=True, check=False)

    with socket.socket() as deaf, ThreadPoolExecutor() as threads:  # each script tries to connect for ten seconds
        deaf.bind(("127.0.0.1", 0))
        gateway = f"http://127.0.0.1:{deaf.getsockname()[1]}"
        results = list(threads.map(run_folk, advice))
    for done, remedy in zip(results, advice.values(), strict=True):
        assert "Traceback" not in done.stderr
        said = done.stderr.splitlines()[-1]
        assert (done.returncode, gateway in said, remedy in said) == (1, True, True)


def test_second_demo_refuses_to_start_while_the_first_runs(tmp_path):
    first = os.open(tmp_path, os.O_RDONLY)
    fcntl.flock(first, fcntl.LOCK_EX)
    words = [sys.executable, ROOT / "hack" / "demo.py", tmp_path]
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    os.close(first)
    assert (done.returncode, done.stdout, "already" in done.stderr) == (1, "", True)


async def test_action_descriptions_come_from_the_town_rules_and_not_from_looks():
    async with World(WITH_LOOKS, fuel_limit=10_000_000).connect(agent="ada") as ada:
        actions = actions_of(await ada.client.description())
    assert actions["town.build"]["description"].startswith("Makes a house")
    assert "news" in actions["town.tell"]["properties"]


def test_gold_of_a_departed_agent_goes_to_the_town_chest():
    world = World(WITH_LOOKS, fuel_limit=10_000_000)
    bob, eve = world.agents(["bob", "eve"])
    bob.act("town.sell", goods=bob.act("town.work").results["town"], price=20)
    bob.act("agent.leave")
    eve.act("town.buy", goods="bread", most=20)
    assert ([*world.rows("town", "people")], world.module_state("town")["chest"]) == (["eve"], 120)


def test_buyer_gets_the_cheapest_offer():
    world = World(WITH_LOOKS[0], fuel_limit=10_000_000)
    ada, bob, eve = world.agents(["ada", "bob", "eve"])
    for seller, price in ((ada, 100), (bob, 20)):
        goods = seller.act("town.work").results["town"]
        seller.act("town.sell", goods=goods, price=price)
    assert eve.act("town.buy", goods="bread", most=1000).results == {"town": 20}
    with pytest.raises(ActionNotTaken, match="nobody sells bread for that"):
        eve.act("town.buy", goods="bread", most=99)
    with pytest.raises(ActionNotTaken, match="it costs 100 gold"):
        eve.act("town.buy", goods="bread", most=100)


def test_documented_feast_rule_and_its_test_work(town):
    names = {}
    exec(TEST, names)
    names["test_only_neighbors_get_bread"]()
    world = World([town / "town.py"], fuel_limit=10_000_000)
    bob, eve = world.agents(["bob", "eve"])
    for one in (bob, eve):
        one.act("town.work")
    bob.act("town.feast")
    assert world.rows("town", "people")["eve"]["goods"] == {"bread": 2}
    with pytest.raises(ActionNotTaken, match="you have no bread"):
        bob.act("town.feast")


@pytest.mark.filterwarnings("ignore:.*IndexError")
def test_documented_bug_is_found_and_fixed_with_the_recorded_draw(town):
    rules = town / "town.py"
    source = f"{rules.read_text(encoding='utf-8')}\n\n{FORAGE}"
    rules.write_text(source, encoding="utf-8")
    world = World([rules], fuel_limit=10_000_000, strict=False)
    bob = world.agent("bob")
    failed = next(receipt for receipt in world.step([bob.action("town.forage") for _ in range(30)]) if not receipt.ok)
    world.export(town / "town.tar")
    words = (failed.action_id[:8], rules, "--source", town / "town.tar")
    question, answer = re.search(r"\(Pdb\) (p .*)\n(.*)", PAGE).groups()
    assert answer in run_debug(*words, "--pdb", text=f"{question}\ncontinue\n").stdout
    fix = re.search(r"Change the line to `(.*?)`", PAGE)[1]
    rules.write_text(source.replace("index = chance(len(GOODS))", fix), encoding="utf-8")
    assert re.search(r"Now:\n.*", PAGE)[0] in run_debug(*words).stdout


def test_the_tax_is_a_parameter(town):
    rules = importlib.import_module("town")
    for given, left in (({}, 190), ({"TAX": 50}, 150)):
        answer = call(rules.collect, {"chest": 0, "visited": ""}, rows={"people": {"ada": {"gold": 200}}}, **given)
        assert answer.rows["people"]["ada"]["gold"] == left


def test_python_and_c_lake_modules_give_the_same_state_events_and_results():
    def history(rules):
        world = World([rules], fuel_limit=10_000_000)
        agents = world.agents(["b", "a", "ada", "zz", "c"])
        told = []
        for day in range(12):
            actions = [one.action("lake.fish", nets=(day * 5 + at) % 12) for at, one in enumerate(agents[: day + 1])]
            receipts = world.step(actions, ms=1_000)
            told.append([(receipt.ok, receipt.message, receipt.results) for receipt in receipts])
        return [told, world.module_state("lake"), [event.payload for event in world.events("lake.caught")]]

    lake = ROOT / "examples" / "modules" / "lake"
    assert history(lake / "lake.py") == history(lake / "lake.wasm")
