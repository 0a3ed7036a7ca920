"""The web page as an explorer of a history that is longer than the blocks that it loads at first."""

import contextlib
from pathlib import Path

import pytest

from agentworld.world import World
from tests.browser import Chromium, Page, page
from tests.integration.pages import EDIT_ANSWERS, has_all, verify

pytestmark = pytest.mark.integration

EXCHANGE = """from agentworld import emit, on, rows

accounts, book = rows("accounts"), rows("book")


@on("exchange.trade")
def trade(state, action, price: int):
    account = accounts.setdefault(action.actor, {"balance": 0, "trades": 0})
    account["balance"] -= price
    account["trades"] += 1
    book["ORE/buy/99999913/01798766371917/0000000000000158"] = 158
    emit("exchange.traded", price=price)


@on("exchange.note")
def note(state, action, names: list):
    for name in names:
        rows("notes")[name] = {"text": "seen", "n": 1}
"""
TRADES = 400
UNINDEXED = """if (String(address).includes("v1/actions/"))
  reply({ error: { code: "not_found", reason: "not_indexed", message: "not found", retryable: false } }, 404)"""
REPLAYING = """if (String(address).includes("v1/status")) {
  const status = await answer.json();
  reply({ ...status, sync: { ...status.sync, network_height: 9000 } }, 200);
}"""
ROLLED_BACK = """const query = new URLSearchParams(String(address).split("?")[1]);
if (query.has("row") && query.get("from") <= 300 && query.get("to") >= 300) {
  const events = [{ kind: "module.rolled_back", payload: { module_id: "exchange" }, caused_by: "" }];
  reply({ blocks: [{ height: 300, timestamp_ms: 0, outcomes: [], events }], next: null }, 200);
}"""
ACTIVATED = """if (String(address).includes("v1/events?") && String(address).includes("to=")) {
  const page = await answer.json();
  const event = { kind: "module.activated", payload: { module_id: "exchange" }, caused_by: "" };
  page.blocks.find(({ height }) => height === 12)?.events.push(event);
  reply(page, 200);
}"""
FORGED = """if (/prefix=row|full=1/.test(address))
  reply(JSON.parse((await answer.text()).replace(/"(balance|price)": ?-?74/g, '"$1": 75')), 200)"""
CELLS_ARE_APART = """[...document.querySelectorAll("#modules .rows td button")].every(
  (button) => button.getBoundingClientRect().right + 8 < button.parentNode.getBoundingClientRect().right)"""


def create_exchange(folder: Path) -> tuple[World, str]:
    """Return a world whose extreme prices, and all actions of zoe, are old. Also return the ID of her first trade."""
    (folder / "exchange.py").write_text(EXCHANGE)
    origin = World([folder / "exchange.py"])
    origin.step([origin.agent("ned").action("exchange.trade", price=55)])
    run = origin.fork("exchange")  # the account of ned is in its genesis
    zoe, mia = run.agents(["zoe", "mia"])
    first = zoe.action("exchange.trade", price=74)
    for action in (first, zoe.action("exchange.trade", price=108), zoe.action("agent.leave")):
        run.step([action], ms=1000)
    for number in range(TRADES):
        run.step([mia.action("exchange.trade", price=82 + number % 19)], ms=1000)
    return run, first.action_id


async def search(seen: Page, text: str, result: str) -> None:
    await seen.put("#search", text)
    await seen.click("#found button", result)


async def has_fragment(seen: Page, fragment: str) -> None:
    await seen.waits_for(f"location.hash === {fragment!r}", f"the URL ends with {fragment}")


async def test_page_searches_pages_and_charts_the_whole_history(tmp_path):
    run, action_id = create_exchange(tmp_path)
    with contextlib.closing(run.show()) as shown:
        async with page(tmp_path, Chromium) as seen:
            await has_all(shown.url, run)
            await seen.open(shown.url)
            await check_charts(seen, run.height)
            assert await seen.run(CELLS_ARE_APART)
            await check_histories(seen, run)
            await check_search(seen, shown.url, action_id)
            assert not seen.problems
            await check_partial_gateways(seen, action_id)
            await check_named_blocks(seen, shown.url, run)
            await check_whole_searches(seen, shown.url, run)
            await check_proofs(seen, shown.url, action_id)


async def check_charts(seen: Page, height: int) -> None:
    await seen.shows("#modules .caption", f"{height - 255} to {height}")
    await seen.click("#modules .caption button")
    await seen.shows("#details .chart:not(.partial)", "high 108 low 74")
    await seen.shows("#details .x-axis", "block 2", f"{height}")  # the first trade
    await seen.click("#close")
    await seen.click("#modules td button", f"{TRADES}")
    await seen.shows("#details .chart:not(.partial)", f"high {TRADES} low 1")
    await seen.click("#close")


async def check_histories(seen: Page, run: World) -> None:
    for pages in range(1, 5):
        await seen.shows(f"#pager[data-is-complete=false][data-from='{run.height + 1 - 100 * pages}']")
        await seen.click("#older")
    await seen.shows("#pager[data-is-complete=true]")
    await seen.shows("#events li", "zoe", "price 74")

    await seen.click("#modules td button", "mia")
    await has_fragment(seen, "#row=exchange/accounts/mia")
    await seen.shows("#events li:first-child", "mia", f"trades {TRADES - 1} → {TRADES}")
    run.step([run.agent("mia").action("exchange.trade", price=90)], ms=1000)
    await seen.shows("#events li:first-child", f"trades {TRADES} → {TRADES + 1}")
    for count in range(TRADES, 0, -100):
        await seen.shows("#events li:first-child", f"trades {count} → {count + 1}")
        await seen.click("#older", "Older")
    await seen.shows("#events li:only-child", "balance −82", "trades 1")
    await seen.shows("#pager[data-is-complete=true]")

    await seen.run(EDIT_ANSWERS.replace("EDIT", ROLLED_BACK))
    await search(seen, "accounts/ned", "exchange/accounts/ned")
    await seen.shows("#events li:first-child", "300", "rollback")
    await seen.shows("#events li:nth-child(2):last-child", "genesis", "balance −55")


async def check_search(seen: Page, url: str, action_id: str) -> None:
    await seen.open(url)
    await seen.shows("#pager")
    await search(seen, "zoe", "zoe")  # she has left
    await seen.shows("#pager[data-is-complete=true]")
    await seen.hold("since=")  # leaving the action then aborts the requests for its changes
    await seen.click("#events button", "price 74")
    await seen.shows("#details", action_id)
    await seen.waits_for("held === 2", "the changes have been requested")
    await has_fragment(seen, f"#action={action_id}&at=2")
    await seen.run("history.back()")
    await seen.shows("#details-title", "zoe")
    await has_fragment(seen, "#agent=zoe")
    await seen.run("release(), history.forward()")
    await seen.shows("#details", action_id)

    await search(seen, "3", "3")
    await seen.click("#details td button", "exchange.trade")
    await seen.shows("#details", "price 108")
    await search(seen, f'"{action_id[:8]}…"', action_id)
    await seen.shows("#details .changes", "zoe", "74")

    await seen.open(url.replace("#", "#2&row=exchange/accounts/zoe&"))
    await seen.shows("#details", "balance −74")
    await seen.shows("#events li:only-child", "balance −74")
    await seen.click("#live")
    await seen.shows("#events li:first-child", "balance −74 → −182")


async def check_partial_gateways(seen: Page, action_id: str) -> None:
    await seen.run(EDIT_ANSWERS.replace("EDIT", UNINDEXED))
    await seen.run(f"location.hash = 'action={action_id}'")
    await seen.click("#scan")
    await seen.click("#events button", "price 74")
    await seen.shows("#details", action_id, "price 74")

    await seen.run(EDIT_ANSWERS.replace("EDIT", REPLAYING))
    await seen.shows("#state.bad ~ #more", "9,000")
    await seen.shows("#covered", "9,000")


def at_rest(panel: str, height: int) -> str:
    return f"section.{panel}[data-height='{height}'][aria-busy=false]"


async def check_named_blocks(seen: Page, url: str, run: World) -> None:
    await seen.open(url.replace("#", "#agent=mia&"))
    verified = run.height
    await seen.shows(at_rest("details", verified), f"trades {TRADES + 1}")
    await seen.click("#verify")
    await seen.shows("#details .good", f"block {verified}", "exchange/accounts/mia")
    run.step([run.agent("mia").action("exchange.trade", price=90)], ms=1000)
    await seen.shows(at_rest("modules", run.height))
    await seen.shows(at_rest("details", verified), f"as of block {verified}", f"trades {TRADES + 1}", "✓")
    await seen.run("document.activeElement.blur()")
    await seen.shows(at_rest("details", run.height), f"trades {TRADES + 2}")

    await seen.run("document.querySelector('#height').focus()")
    for _ in range(5):
        await seen.press("ArrowLeft")
    await seen.shows(at_rest("details", run.height - 5))

    await seen.run(EDIT_ANSWERS.replace("EDIT", ACTIVATED))
    await seen.run("location.hash = '8-10&agent=mia'")
    await seen.shows(at_rest("compared", 10), "mia trades 4 → 6")
    await seen.click("#play")
    compared = "document.querySelector('.compared')"
    is_in_step = f"{compared}.innerText.includes(`mia trades 4 → ${{{compared}.dataset.height - 4}}`)"
    await seen.waits_for(f"{compared}.dataset.height > 14 && {is_in_step}", "playback passes an activation")
    await seen.click("#live")
    await seen.shows(at_rest("details", run.height), f"trades {TRADES + 2}")

    await seen.run("location.hash = '0&row=x'")
    await seen.shows("#notice", "MODULE/TABLE/KEY")
    await seen.shows(at_rest("details", 0), "Genesis")


async def check_whole_searches(seen: Page, url: str, run: World) -> None:
    before, names = run.height, ["Acme Inc.", *(f"n{number:04}" for number in range(1100))]
    for start in range(0, len(names), 200):
        run.step([run.agent("mia").action("exchange.note", names=names[start : start + 200])], ms=1000)
    await has_all(url, run)
    await seen.open(url.replace("#", f"#{before}-{run.height}&"))
    await seen.put("#filter", "notes/n1099")
    await seen.shows(at_rest("compared", run.height), "1 of 1,101", "n1099")
    await seen.click("#live")
    await seen.put("#search", "price 108")
    await seen.shows("#events li:only-child", "zoe")
    await search(seen, "notes/Acme Inc.", "Acme Inc.")
    await seen.shows("#details", "text seen")
    await search(seen, "accounts/zoe", "zoe")
    await seen.put("#search", "balance -74 → -182")
    await seen.shows("#events li:only-child", "trades 1 → 2")

    await seen.click("#modules button", "Show all")
    await seen.shows(".enlarged #details", "notes 1,101 rows")
    await seen.click("#verify")
    await seen.shows("#details .good", "the size of notes", "50 of the rows of notes")


async def check_proofs(seen: Page, url: str, action_id: str) -> None:
    await seen.open(url)
    await seen.shows("#pager")
    await seen.run(EDIT_ANSWERS.replace("EDIT", FORGED))
    for selection in ("agent=zoe", "module=exchange", "row=exchange/accounts/zoe", f"action={action_id}"):
        await seen.run(f"location.hash = '2&{selection}'")
        await seen.waits_for("!document.querySelector('#details .bad')", "the panel has been replaced")
        await seen.shows(at_rest("details", 2), "75")
        await verify(seen, "payload" if "action" in selection else "accounts/zoe", verdict="bad")
