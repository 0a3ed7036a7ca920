"""The gateway's web page in a real browser: joining, moving, browsing history, comparing and verifying."""

import pytest

from agentworld_client import keys
from agentworld_client.agent import connect
from agentworld_client.errors import ActionNotTaken
from agentworld_client.submit import submit_all
from tests.browser import Chromium, Firefox, Page
from tests.integration.pages import create_world, join, verify, visiting
from tests.integration.worlds import LocalWorld, world
from tests.waiting import until


@pytest.mark.parametrize("browser", [Chromium, Firefox])
async def test_user_joins_moves_browses_history_and_verifies_blocks(tmp_path, browser):
    async with visiting(LocalWorld(tmp_path, world(1)), browser) as (seen, site):
        await seen.open(site.link)
        await seen.shows("#details .command", "agent.register")

        await seen.click("#act")
        await join(seen, "ivy")
        await seen.shows("#act", "ivy")
        await seen.shows("#agents > div", "ivy 0, 0")
        await seen.run("document.querySelector('#map').focus()")
        await seen.press("ArrowRight")
        await seen.shows("#agents > div", "ivy 1, 0")

        await seen.put("#height", 1)
        await seen.shows("#height[aria-valuetext^='Block 1,']")
        await seen.shows("#agents > div", "ivy 0, 0")
        await seen.click("#live[aria-pressed=false]")
        await seen.shows("#agents > div", "ivy 1, 0")

        await seen.click("#events button", "0, 0")  # the registration
        await verify(seen, "receipt", "block 1")

        await seen.click("#compare")
        await seen.shows("#live[aria-pressed=false]")
        await seen.shows("#changes li:has(.added)", "agent ivy", "position 1, 0")
        await seen.put("#other", 1)
        await seen.shows("#changes li", "agent ivy position 0, 0 → 1, 0")
        shared = await seen.run("location.href")
        assert shared.startswith(f"{site.gateway}/#1-2&action=")
        await seen.open(shared)
        await seen.click("#changes button", "0, 0 → 1, 0")

        await verify(seen, "Block 2", "aurora-0")
        await seen.shows("#details code", site.genesis_hash)


BANK = """from agentworld import emit, on, start

KNOWS = ["the bank is open at night", "the gold is in the cellar", "the cellar has a door"]
start({"gold": 2**60, "clients": {f"client-{n}": {"at": [10, n], "coins": n, "knows": KNOWS} for n in range(3)}})


@on("bank.add")
def add(state, action):
    state["gold"] += 1
    emit("bank.added", gold=state["gold"])
"""


async def test_page_shows_large_integers_exactly_and_nested_data_with_its_owner(tmp_path):
    async with visiting(create_world(tmp_path, "bank", BANK)) as (seen, site), site.agent("ada") as ada:
        await ada.register()
        for _ in range(2):
            await ada.act("bank.add")
        await seen.open(site.link)
        await seen.shows("#events li", "added: gold 1,152,921,504,606,846,978")
        await seen.shows("#modules dd", "1,152,921,504,606,846,978")
        await seen.shows("#modules td.number", "1,152,921,504,606,846,978")
        await seen.shows("#modules .rows td", "client-2")
        height = "Math.max(...[...document.querySelectorAll('#modules .rows tr')].map((row) => row.offsetHeight))"
        assert await seen.run(height) < 30, "each client has one line, however much he knows"
        await seen.open(f"{site.gateway}/#2-3")
        await seen.shows("#changes li", "gold 1,152,921,504,606,846,977 → 1,152,921,504,606,846,978 (+1)")

        await ada.act("object.create", object_id="lamp", data={"owner": "bob", "bulbs": {"left": {"watts": 40}}})
        await seen.open(f"{site.gateway}/#object=lamp")
        await seen.shows("#details h3", "bulbs")  # no level of headings is skipped
        await seen.click("#compare")
        await seen.shows("#changes li", "lamp", "owner ada", "owner bob")


TOWN = """from agentworld import on, rows

players = rows("players")


@on("town.join")
def join(state, action):
    players[action.actor] = {"gold": 100}
    for n in range(60):
        players[f"{n}"] = {"gold": n}


@on("town.pay")
def pay(state, action):
    players[action.actor]["gold"] -= 1
    players["7"]["gold"] += 1
"""


async def test_rows_appear_under_their_module_and_agent_and_in_diffs(tmp_path):
    async with visiting(create_world(tmp_path, "town", TOWN)) as (seen, site):
        await seen.open(site.link)
        await seen.shows("#modules article:has(p.soft)", "town 1.0.0")
        async with site.agent("ada") as ada:
            await ada.register()
            await ada.act("town.join")
            await seen.shows("#modules", "players 61 rows")
            for _ in range(2):
                await ada.act("town.pay")
        await seen.shows("#height[aria-valuetext^='Block 4,']")
        await seen.click("#modules button", "town")
        await seen.shows("#details tr:nth-child(2)", "0 0")
        await seen.click("#details .show-more")
        await seen.shows("#details tr:last-child", "ada 98")
        await seen.put("#details input", "ad")
        await seen.click("#details tr:nth-child(2) button", "ada")
        await verify(seen, "value", "block 4")
        await seen.click("#agents button", "ada")
        await seen.shows("#details", "players town gold 98")
        await seen.click("#events button", "town.pay")
        await seen.shows("#details .changes", "town players ada gold 99 → 98")
        await seen.shows("#details .changes", "town players 7 gold 8 → 9")
        await seen.open(f"{site.gateway}/#2-4")
        await seen.shows("#changes li", "players ada gold 100 → 98 (−2)")


DESK = """
from agentworld import migration, on, on_event, rows

tickets = rows("tickets")


@migration("add-total")
def add_total(state):
    state.setdefault("total", 0)


@on("desk.open")
def open_ticket(state, action, title: str, priority: str):
    state["total"] += 1
    tickets[str(state["total"])] = {"title": title, "by": action.actor, "hours": {"low": 8}[priority]}


@on_event("step.beat")
def expire(state, event):
    if "3" in tickets:
        state["late"] += 1
"""


async def test_world_without_a_map_shows_its_tables_and_how_to_debug_failures(tmp_path):
    async with visiting(create_world(tmp_path, "desk", DESK)) as (seen, site):
        await seen.open(site.link)
        async with connect(site.gateway, key=keys.generate(), agents=["ann", "bob"]) as agents:
            for agent in agents:
                await agent.register()
                await agent.act("desk.open", title="printer", priority="low")
            await seen.shows(".placeless main #modules tr", "2", "bob", "printer")
            assert "_migrations" not in await seen.run("document.body.innerText")
            with pytest.raises(ActionNotTaken):
                await agents[0].act("desk.open", title="fire", priority="urgent")
            await seen.click("#events button", "urgent")
            await seen.shows("#details", "title fire")
            action_id = await seen.run("document.querySelector('#events [aria-current]').parentNode.key.id")
            await seen.shows("#details .command", f"agentworld debug {action_id} --gateway {site.gateway}")
            receipt = await agents[0].act("desk.open", title="coffee", priority="low")
        await seen.click("#events button", "late")
        height = await seen.run("document.querySelector('#events [aria-current]').parentNode.key.height")
        await seen.shows("#details .command", f"agentworld debug {height} --gateway")
        await seen.open(f"{site.gateway}/#{receipt.height}")
        await seen.shows("#details tr", "ann desk.open", "title coffee")


OLD = """// A browser may have an empty page before the first one, which has no keys at all.
for (const name of window.SubtleCrypto ? ["generateKey", "importKey"] : []) {
  const real = SubtleCrypto.prototype[name];
  SubtleCrypto.prototype[name] = function (...words) {
    const isNew = words.includes("Ed25519");
    return isNew ? Promise.reject(new DOMException("Unrecognized name.")) : real.apply(this, words);
  };
}
URL.canParse = AbortSignal.any = undefined;
"""
INSECURE = "Object.defineProperty(Crypto.prototype, 'subtle', { get: () => undefined });"
LIGHT = "getComputedStyle(document.querySelector('#state'), '::before').backgroundColor"
FORGETFUL = "Object.defineProperty(window, 'indexedDB', { get: () => undefined });"


async def opened(seen: Page, address: str) -> None:
    """Open a page and wait until it has loaded the world's status."""
    await seen.open(address)
    await seen.shows("#state[data-leader=aurora-0] ~ #more", "aurora-0")


async def test_missing_browser_features_are_explained_and_keys_fall_back_to_files(tmp_path):
    async with visiting(LocalWorld(tmp_path, world(1))) as (seen, site):
        async with site.agent("ada") as ada:
            await ada.register()
        await opened(seen, site.link)
        await seen.shows("#state[data-leader]:not(.bad)")
        healthy = await seen.run(LIGHT)
        for lack, token in ((OLD, "137"), (INSECURE, "https://")):
            async with seen.running_first(lack):
                await opened(seen, f"{site.gateway}/")
            await verify(seen, token, verdict="soft")  # not "bad", which means a failed proof
            await seen.click("#act")
            await seen.click("#join-form button")
            await seen.shows("#join-form .bad", token)

        await seen.call("Page.setDownloadBehavior", behavior="allow", downloadPath=str(tmp_path))
        await seen.call("Page.addScriptToEvaluateOnNewDocument", source=FORGETFUL)
        await opened(seen, f"{site.gateway}/")
        await seen.click("#act")
        await join(seen, "ivy")
        await seen.shows("#notice[data-topics=me]", "ivy", "key file")
        await seen.shows("#act", "ivy")
        file = tmp_path / "ivy.pem"
        await until(file.exists, "the key is a file")
        await opened(seen, f"{site.gateway}/")
        await seen.click("#act")
        await seen.give("#details input[type=file]", file)
        await seen.click("#join-form button")
        await seen.shows("#act", "ivy")

        # The page does not look healthy before the gateway has answered.
        await seen.call("Emulation.setScriptExecutionDisabled", value=True)
        await seen.open(f"{site.gateway}/?again")
        await seen.shows("#state.unknown")
        assert await seen.run(LIGHT) not in (healthy, None)


async def test_user_joins_with_an_existing_key_and_the_page_keeps_the_mailbox_from_filling(tmp_path):
    async with visiting(LocalWorld(tmp_path, world(1, genesis={"rules": 1}))) as (seen, site):
        rosa = keys.generate()
        keys.save(rosa, tmp_path / "rosa.pem")
        async with connect(site.gateway, key=rosa, agent="rosa") as before, site.agent("bob") as friend:
            await before.register(3, 4)
            await friend.register()
            await opened(seen, site.link)
            await seen.click("#act")
            await join(seen, "rosa")
            await seen.shows("#join-form .bad", "rosa", "taken")
            await seen.put("#details input", "guest")
            await seen.give("#details input[type=file]", tmp_path / "rosa.pem")
            await seen.click("#join-form button")
            await seen.shows("#act", "rosa")

            async def has_room() -> bool:
                return len(await friend.client.state_entries("mail/rosa/")) <= 128

            for part in range(3):
                letters = [
                    friend.agent.act("message.send", {"to": "rosa", "body": f"letter {part}-{number}"})
                    for number in range(120)
                ]
                receipts = await submit_all(friend.client, letters, wait=True)
                assert all(receipt["ok"] for receipt in receipts), receipts
                await seen.shows("#mail li", f"letter {part}-119")
                await until(has_room, "old messages are removed")
