"""A town on the web page in a real browser: the map, speech, the agent table, charts, and comparing worlds."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio

from agentworld_client import keys
from agentworld_client.agent import connect
from agentworld_client.submit import Agent, submit_all
from agentworld_core.world.actions import MAX_COORDINATE
from agentworld_supervisor.world_dir import WorldDir
from tests.browser import Chromium, Firefox, Page, page
from tests.integration.pages import create_world, visiting
from tests.integration.worlds import LocalWorld, world
from tests.waiting import until

TOWN = """from agentworld import emit, on, rows, start

people, shown = rows("people"), rows("map")
start({"chest": 0})


@on("town.crown")
def crown(town, action):
    shown[action.actor] = {"color": "#ff0000"}
    del shown["pond"]
    emit("town.crowned", says="Long live the queen")


@on("town.earn")
def earn(town, action, gold: int):
    one = people.setdefault(action.actor, {"gold": 0, "news": "the gold is in the cellar " * 9})
    one["gold"] += gold - gold * TAX // 100
    town["chest"] += 1
    shown["pond"] = {"position": [20, 20], "size": [10, 10], "color": "blue"}
"""
WRITTEN = """const written = (window.written = new Set());
const write = CanvasRenderingContext2D.prototype.fillText;
CanvasRenderingContext2D.prototype.fillText = function (text, ...where) {
  if (this.canvas.id === "map") written.add(text);
  write.call(this, text, ...where);
};
const clear = CanvasRenderingContext2D.prototype.setTransform;
CanvasRenderingContext2D.prototype.setTransform = function (...where) {
  if (this.canvas.id === "map") written.clear();
  clear.apply(this, where);
};
document.querySelector("#fit").click();
"""
HAS_COLOUR = """(() => {
  const map = document.querySelector("#map");
  const { data } = map.getContext("2d").getImageData(0, 0, map.width, map.height);
  return new Uint32Array(data.buffer).includes(COLOUR);
})()"""
RED, GREEN = "0xff0000ff", "0xff00ff00"


def town(folder: Path, tax: int = 0) -> LocalWorld:
    return create_world(folder, "town", TOWN.replace("TAX", str(tax)))


async def populate(gateway: str, count: int) -> None:
    """Register `count` agents, each of which earns ten times its index. The last one is far from the others."""
    key = keys.generate()
    async with connect(gateway, key=key, agent="p000") as first:
        people = [Agent(first.agent.signer, world_id="aurora", actor_id=f"p{number:03}") for number in range(count)]
        places = [[number % 12, number // 12] for number in range(count - 1)] + [[40, 40]]
        coming = [one.act("agent.register", {"position": place}) for one, place in zip(people, places, strict=True)]
        earning = [one.act("town.earn", {"gold": 10 * number}) for number, one in enumerate(people)]
        for actions in (coming, earning):
            assert all(receipt["ok"] for receipt in await submit_all(first.client, actions, wait=True))


async def map_has(seen: Page, *texts: str, lacks: str = "", colour: str = "") -> None:
    """Wait until the map shows all `texts`, does not show `lacks`, and has a pixel of the given color."""
    script = f"{json.dumps(texts)}.every((text) => written.has(text)) && !written.has({json.dumps(lacks)})"
    script += f" && {HAS_COLOUR.replace('COLOUR', colour)}" if colour else ""
    await seen.waits_for(script, f"the map has {texts} {colour}, and not {lacks!r}")


@pytest.mark.parametrize("browser", [Chromium, pytest.param(Firefox, marks=pytest.mark.long)])
async def test_map_shows_appearance_speech_and_places_live_and_in_history(tmp_path, browser):
    async with visiting(town(tmp_path), browser) as (seen, site):
        (governor,) = WorldDir(site.local.data).signers("aurora-governance").values()
        helper = Agent(governor, world_id="aurora", actor_id="dev-town")
        async with site.agent("ada") as ada:
            await submit_all(ada.client, [helper.act("agent.register", {"position": [0, 0]})], wait=True)
            await ada.register(3, 4)
            await ada.act("town.earn", gold=5)
            await seen.open(site.link)
            await seen.shows(".town #agents-title span", "1")
            await seen.run(f"{{ {WRITTEN} }}")
            await map_has(seen, "ada", "pond", lacks="dev-town")
            first_view = await seen.run("document.body.innerText")
            assert [word for word in ("dev-town", "alidator", "Proof", "root") if word in first_view] == []

            await ada.act("object.create", object_id="ada", data={"color": "lime", "label": "Queen Ada"})
            await map_has(seen, "Queen Ada (ada)", lacks="ada", colour=GREEN)
            await ada.act("town.crown")
            await map_has(seen, "Queen Ada (ada)", "Long live the queen", lacks="pond", colour=RED)

            await seen.put("#height", 4)
            await map_has(seen, "Queen Ada (ada)", "pond", lacks="Long live the queen", colour=GREEN)
            await seen.click("#when")
            await seen.shows("#details tr:has(#proposer)", "aurora-0")
            await seen.click("#play")
            await map_has(seen, "Long live the queen", colour=RED)
            await ada.act("agent.leave")
            await map_has(seen, lacks="Queen Ada (ada)")
            await seen.shows("#empty")


async def test_table_sorts_all_agents_and_its_numbers_open_charts(tmp_path):
    async with visiting(town(tmp_path)) as (seen, site):
        await populate(site.gateway, 150)
        await seen.open(site.link)
        await seen.shows(".town #agents-title span", "100 of 150")
        await seen.shows("#figures", "median 745")
        assert await seen.run("document.querySelector('#agents > div').offsetHeight") < 30, "a long text is cut"
        await seen.click("#columns button", "gold")
        await seen.shows("#agents > div:first-child", "p149 1,490 0")
        await seen.click("#columns button", "gold")
        await seen.shows("#agents > div:first-child", "p000 0")
        for _ in range(2):
            await seen.click("#columns button", "near")
        await seen.shows("#agents > div:first-child", "p149")

        async with site.agent("ada") as ada:
            await ada.register(90, 90)
            for gold in (7, 5000, -1000):
                await ada.act("town.earn", gold=gold)
        await seen.click("#agents button", "4,007")
        await seen.shows("#details-title", "gold of ada")
        await seen.shows("#details dl", "last 4,007 high 5,007 low 7")
        await seen.click("#figures button", "115,757")
        await seen.shows("#details dl", "last 115,757 high 116,757")
        await seen.click("#details button", "max")
        await seen.shows("#details dl", "last 4,007 high 5,007")
        await seen.click("#close")
        await seen.click("#modules td button", "153")
        await seen.shows("#details", "last 153 high 153 low 0")


async def test_large_table_renders_its_hundred_rows_only_after_scrolling(tmp_path):
    async with visiting(LocalWorld(tmp_path, world(1))) as (seen, site):
        async with site.agent("ada") as ada:
            people = [Agent(ada.agent.signer, world_id="aurora", actor_id=f"p{number:04}") for number in range(1001)]
            await submit_all(ada.client, [one.act("agent.register", {"position": [0, 0]}) for one in people], wait=True)
            await seen.open(site.link)
            await seen.shows("#agents-title", "100 of 1,001")
            await ada.register(1, 1)
        await seen.shows("#agents > div:first-child", "ada")
        assert await seen.run("agents.children.length") < 50
        await seen.run("agents.closest('.scroll').scrollTop = 20")
        await seen.shows("#agents > div:last-child", "p0098")


async def test_phone_layout_labels_agents_and_preselects_the_most_common_action(tmp_path):
    async with visiting(town(tmp_path)) as (seen, site):
        async with site.agent("far") as far:
            people = [Agent(far.agent.signer, world_id="aurora", actor_id=f"p{number}") for number in range(81)]
            coming = [
                one.act("agent.register", {"position": [at % 9 * 7, at // 9 * 7]}) for at, one in enumerate(people)
            ]
            await submit_all(
                far.client, [*coming, *(one.act("town.earn", {"gold": 1}) for one in people[:3])], wait=True
            )
            await far.register(1_000_000, 0)
        await seen.call("Emulation.setDeviceMetricsOverride", width=390, height=760, deviceScaleFactor=2, mobile=True)
        await seen.open(site.link)
        await seen.shows("#far", "1 ")
        await seen.run(f"{{ {WRITTEN} }}")
        await map_has(seen, "p0", "p40", "p80", lacks="far")
        assert await seen.run("fit.getBoundingClientRect().bottom <= map.getBoundingClientRect().top")
        await seen.click("#far")
        await map_has(seen, "far")

        await seen.click("#fit")
        await seen.waits_for("events.textContent.includes('p80')", "the page has read what happened before")
        await seen.click("#act")
        await seen.click("#join-form button")
        await seen.shows("#kind", "town.crown town.earn")
        assert await seen.run("kind.value") == "town.earn"


async def test_map_is_drawn_at_the_maximum_coordinates(tmp_path):
    async with visiting(LocalWorld(tmp_path, world(1))) as (seen, site):
        async with site.agent("ada") as ada:
            await ada.register(MAX_COORDINATE, MAX_COORDINATE)
            await ada.act("object.create", object_id="ada", data={"color": "lime"})
        await seen.open(site.link)
        await seen.shows("#agents > div", "ada")
        await seen.run(f"{{ {WRITTEN} }}")
        await map_has(seen, "ada")
        await seen.run("{ written.clear(); for (const _ of [1, 2, 3]) document.querySelector('#in').click(); }")
        await map_has(seen, "ada")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def taxed_url(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[str]:
    """The address of the page of a town with three agents and a tax, for tests that do not change it."""
    async with town(tmp_path_factory.mktemp("taxed"), 50) as local:
        gateway = (await local.up()).gateway
        await populate(gateway, 3)
        yield f"{gateway}/#token={local.token}"


async def test_page_compares_a_world_with_a_file_saved_from_another(tmp_path, taxed_url):
    async with visiting(town(tmp_path)) as (seen, free):
        await seen.call("Page.setDownloadBehavior", behavior="allow", downloadPath=str(tmp_path))
        await populate(free.gateway, 4)
        for url in (taxed_url, free.link):
            await seen.open(url)
            await seen.shows("#agents > div", "p002")
            await seen.click("#compare")
            await seen.shows("#changes li:has(.added)", "agent p002")
            if url == taxed_url:
                await seen.click("#save")
                file = await until(lambda: next(tmp_path.glob("aurora-*.json"), None), "the moment is a file")
        broken = tmp_path / "broken.json"
        for text in ("<html>", "{}", file.read_text().replace('"position":[', '"position":["far",')):
            broken.write_text(text)
            await seen.give("#moment", broken)
            await seen.shows("#notice[data-topics=file]", "broken.json")
            await seen.click("#notice")
        await seen.give("#moment", file)
        await seen.shows("#outcome", "agents saved 3 aurora 4")
        await seen.shows("#outcome", "gold saved 15 5 0 10 3 aurora 60 15 0 30 4")
        await seen.shows("#changes li", "people p002 gold 10 → 20 (+10)")
        await seen.shows("#changes li:has(.added)", "agent p003")
        assert "-" not in await seen.run("location.hash"), "the address names no block of another world"


async def test_loading_notice_disappears_without_dismissing_other_notices(tmp_path, taxed_url):
    async with page(tmp_path, Chromium) as seen:
        await seen.open(taxed_url)
        await seen.shows("#agents > div", "p002")
        await seen.hold()
        await seen.click("#compare")
        (tmp_path / "broken.json").write_text("{}")
        await seen.give("#moment", tmp_path / "broken.json")
        await seen.shows("#notice[data-topics~=loading]", "block 0")
        await seen.run("release()")
        await seen.shows("#live[aria-pressed=false]")
        await seen.shows("#notice", "broken.json")
        assert await seen.run("notice.dataset.topics") == "file"

        await seen.click("#notice")
        await seen.hold()
        await seen.put("#height", 1)
        await seen.shows("#notice[data-topics~=loading]", "block 1")
        await seen.click("#live")
        await seen.run("release()")
        await seen.waits_for("notice.hidden", "the notice of a reading that was given up is gone")
        assert not seen.problems
