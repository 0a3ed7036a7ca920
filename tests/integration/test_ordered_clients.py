"""The order of a rule's dicts passes through a real node to the command line, both client libraries and the page."""

import json

from agentworld_client.agent import connect
from tests.browser import Chromium
from tests.integration.pages import create_world, join, submit, verify, visiting
from tests.integration.test_float_clients import RULES as FLOAT_RULES
from tests.integration.test_float_clients import command, sea
from tests.prerequisites import needs_nodejs
from tests.unit.node.api.test_typescript_client import run as run_javascript

RULES = """
from agentworld import emit, on, rows, view

books = rows("books")

@on("sea.open")
def open_book(state, action):
    books["fish"] = {"spot": (3, 4), "10": 7, "2": 5}
    emit("sea.opened", **{"10": 7, "seller": action.actor, "2": 5})
    return {"weight": 1.0, "10": 7, "2": 5}

@on("sea.turn")
def turn(state, action):
    books["fish"]["10"] = books["fish"].pop("10")

@view
def see(state, agent):
    return {"news": "The harbor opens at dawn, and closes at dusk.", "book": books.get("fish"), "id": 1}
"""
RESULT, EVENT, ROW, VIEW = ["weight", "10", "2"], ["10", "seller", "2"], ["spot", "10", "2"], ["news", "book", "id"]


@needs_nodejs
async def test_every_client_reads_dicts_in_the_order_of_the_rule(tmp_path):
    async with sea(tmp_path, RULES) as gateway:
        async with connect(gateway, agent="ada") as ada:
            await ada.register()
            for _ in range(3):  # the first action does not wait for the WebSocket
                opened = await ada.act("sea.open")
                assert [*opened.results["sea"]] == RESULT
            view = (await ada.view())["views"]["sea"]
            assert ([*view], [*view["book"]]) == (VIEW, ROW)
            assert repr(await ada.client.rows("sea", "books")) == "{'fish': {'spot': (3, 4), '10': 7, '2': 5}}"
            await ada.act("sea.turn")
        assert '(order of keys): ["spot", "10", "2"] → ["spot", "2", "10"]' in await command(
            gateway, "diff", str(opened.height), "HEAD"
        )
        assert ",10,seller,2," in await command(gateway, "events", "sea.opened")
        program = f"""
import {{ Agent, entries, get, makeKey, Prover }} from "./agentworld.js";
const gateway = "{gateway}";
const {{ world_id: world, genesis_hash: genesis }} = await get(`${{gateway}}/v1/status`);
const ivy = new Agent({{ gateway, world, id: "ivy", ...(await makeKey()) }});
await ivy.register();
const {{ results, height, action_id: id }} = await ivy.act("sea.open", {{}});
const {{ value: event }} = await ivy.events({{ from: height, kind: "sea.opened" }}).next();
const prover = new Prover(genesis, gateway);
const dicts = [
  results.sea,
  (await prover.action(id, height)).receipt.results.sea,
  event.payload.payload,
  (await ivy.view()).views.sea.book,
  (await prover.value("row/sea/books/fish", height)).value,
];
console.log(JSON.stringify(dicts.map((dict) => entries(dict).map(([key]) => key))));
"""
        status, output = await run_javascript(tmp_path, program)
        assert status == 0, output
        assert json.loads(output) == [RESULT, RESULT, EVENT, ROW, ROW]


async def test_page_submits_floats_and_shows_and_verifies_dicts_in_the_order_of_the_rule(tmp_path):
    async with visiting(create_world(tmp_path, "sea", RULES + FLOAT_RULES), Chromium) as (seen, site):
        await seen.open(site.link)
        await seen.shows("#details", "first block")
        await seen.click("#act", "Join")
        await join(seen, "ada")
        await seen.shows("#action-form button")
        for speed, wind in (("1.125", "1.375"), ("2", "3.375")):
            await submit(seen, "sea.sail", speed=speed)
            await seen.shows("#details [role=status]", f"sea returned {wind}")
            await seen.shows("#modules", wind)

        await submit(seen, "sea.open")
        await seen.shows("#details [role=status]", "weight 1, 10 7, 2 5")
        await seen.shows("#own-view", "spot")
        names = "[...document.querySelectorAll('#own-view dt')].map((name) => name.textContent)"
        assert await seen.run(names) == ["news", "book", *ROW, "id"]
        top = "[...document.querySelector('#own-view .tiles').children].map((tile) => tile.offsetTop)"
        assert await seen.run(top) == sorted(await seen.run(top))
        await seen.click("#events button", "10 7, seller ada, 2 5")
        await verify(seen, "receipt")
        await seen.run("location.hash = 'row=sea/books/fish'")
        await seen.shows("#details", "spot 3, 4 10 7 2 5")
        await verify(seen, "These values match block", "books/fish")
