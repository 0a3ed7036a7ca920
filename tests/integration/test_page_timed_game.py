"""A timed game with private data, on the pages of a player and of the owner. All tests share a world and a browser."""

from __future__ import annotations

import json
import shutil
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any

import pytest
import pytest_asyncio

from agentworld_client import keys
from agentworld_client.agent import connect
from tests.browser import Chromium, page
from tests.integration.auction import create_auction
from tests.integration.pages import EDIT_ANSWERS, join, submit
from tests.integration.test_page_werewolf import share
from tests.integration.worlds import LocalWorld
from tests.js_packages import install_packages
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="module")

PHONE, LAPTOP = (390, 844), (1366, 768)
PRICES = [20 + number * 37 % 61 for number in range(10)]
BUTTON, RESULT = "#action-form button", "#action-form [role=status]"
WRONG_CLOCK = "{ const now = Date.now; Date.now = () => now() + 3_600_000; }"
FAST_POLLS = "{ const every = setInterval; setInterval = (call, ms) => every(call, Math.min(ms, 500)); }"
# Whether an element lies within the first screen, and is neither covered nor clipped at its top and its bottom.
IS_ON_FIRST_SCREEN = """(element) => {
  const { left, top, width, bottom } = element.getBoundingClientRect();
  const isSeenAt = (y) => element.contains(document.elementFromPoint(left + width / 2, y));
  return scrollY === 0 && isSeenAt(top + 2) && isSeenAt(bottom - 2);
}"""
# The answer to one poll of the status is overtaken by a later one, and then the gateway falls silent.
OVERTAKEN_STATUS = """if (String(address).includes("v1/status")) {
  const status = await answer.json();
  const height = [1827, 1826][window.polls++];
  if (!height) await new Promise(() => {});
  const [head, sync] = [{ ...status.head, height }, { ...status.sync, network_height: height }];
  reply({ ...status, head, sync, writer: { ...status.writer, holder: `poll-${polls}` } }, 200);
}"""

# While `isOffline` is set, every request fails.
SWITCHABLE_NETWORK = """{
  const ask = fetch;
  window.fetch = (...values) => (window.isOffline ? Promise.reject(new TypeError("offline")) : ask(...values));
}"""
# The page believes that 5,000 blocks without events have followed the world's last one.
LONG_ABSENCE = """{
  const ask = fetch;
  window.fetch = async (address, options) => {
    const from = Number(new URL(address).searchParams.get("from"));
    if (from > 1000) return Response.json({ events: [], next: from + 10_000 });
    const answer = await ask(address, options);
    if (!/player\\/(view|events)/.test(address)) return answer;
    const body = await answer.json();
    if (!from) body.height += 5000;
    else if (body.next > body.height) body.next += 5000;
    return Response.json(body, { headers: answer.headers });
  };
}"""


@dataclass(frozen=True, kw_only=True)
class Game:
    local: LocalWorld
    seen: Chromium
    owner_url: str
    player_url: str

    async def resize(self, size: tuple[int, int]) -> None:
        metrics = {"width": size[0], "height": size[1], "deviceScaleFactor": 1, "mobile": size == PHONE}
        await self.seen.call("Emulation.setDeviceMetricsOverride", **metrics)

    async def open_as_player(self, first_script: str = "") -> Chromium:
        await self.resize(PHONE)
        async with self.seen.running_first(first_script):
            await self.seen.open(self.player_url)
            await self.seen.shows("#view", "cash")
        await self.seen.put("#kind", "auction.bid")
        return self.seen

    async def open_as_owner(self) -> Chromium:
        await self.resize(LAPTOP)
        await self.seen.open(self.owner_url)
        await self.seen.shows("#modules .chart", "last")
        return self.seen


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def game(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Game]:
    """An auction in which bob has bought many lots, and which maria has joined in a browser."""
    folder = tmp_path_factory.mktemp("auction")
    async with create_auction(folder) as local:
        gateway = (await local.up()).gateway
        links = (await share(local, "--at", "127.0.0.1"))["shared"]
        certificate = (await share(local, "--certificate"))["certificate"]
        async with connect(gateway, key=keys.generate(), agent="bob") as bob:
            await bob.register()
            for price in PRICES:
                await bob.act("auction.bid", amount=price)
                await bob.act("auction.close")
        async with page(folder, Chromium, Chromium.trust_option(certificate)) as seen:
            await seen.call("Emulation.setTimezoneOverride", timezoneId="Asia/Kolkata")
            await seen.open(links["player"])
            await join(seen, "maria")
            await seen.shows("#view", "cash")
            yield Game(local=local, seen=seen, owner_url=f"{gateway}/#token={local.token}", player_url=links["player"])
            assert not seen.faults


async def is_on_first_screen(seen: Chromium, selector: str) -> bool:
    elements = f"[...document.querySelectorAll({json.dumps(selector)})]"
    return await seen.run(f"{elements}.length > 0 && {elements}.every({IS_ON_FIRST_SCREEN})")


async def rectangle(seen: Chromium, selector: str) -> dict[str, float]:
    return await seen.run(f"document.querySelector({json.dumps(selector)}).getBoundingClientRect().toJSON()")


async def set_notes(seen: Chromium, **fields: Any) -> None:
    await submit(seen, "auction.note", fields=json.dumps(fields))
    await seen.shows(f"{RESULT}.good")


async def test_view_and_button_are_on_the_first_screen_of_a_phone(game):
    seen = await game.open_as_player()
    await seen.shows("#tables", "010")
    assert await seen.run("view.querySelectorAll('dd').length") == 8
    assert await is_on_first_screen(seen, f"#view dd, #deadline, #action-form input, {BUTTON}")
    for selector in ("#tables", "#events"):
        assert (await rectangle(seen, selector))["top"] > (await rectangle(seen, BUTTON))["bottom"]

    offers = [{"by": f"bidder-{number}", "expires": 1798929953415, "terms": "x" * 60} for number in range(20)]
    await set_notes(seen, story="Once upon a time. " * 40, offers=offers, stock={"ore": {"raw": 3}, "wood": 12})
    await seen.shows("#view", "bidder-19", ":53 GMT+5:30", "raw 3")
    assert await is_on_first_screen(seen, f"#deadline, {BUTTON}")
    assert await seen.run("document.documentElement.scrollWidth") == PHONE[0]
    await set_notes(seen)


async def test_deadline_in_unix_time_counts_down_by_the_time_of_the_world(game):
    seen = await game.open_as_player(WRONG_CLOCK)
    await seen.shows("#view", "timeout_ms 600,000", "GMT+5:30")
    await seen.shows("#tables td time", "GMT+5:30")
    await seen.shows("#events li", "closes_at", "GMT+5:30")
    deadline_ms = await seen.run("Date.parse(deadline.querySelector('time').dateTime)")

    async def read_seconds() -> int:
        minutes, seconds = await seen.run(r"deadline.innerText.match(/in (\d+) min (\d+) s/).slice(1).map(Number)")
        return 60 * minutes + seconds

    async def has_fallen() -> bool:
        return await read_seconds() < first_seconds

    first_seconds = await read_seconds()
    await until(has_fallen, "the countdown runs")
    async with game.local.client() as client:

        async def is_ahead() -> bool:
            world = await client.player_world()
            return world["time_ms"] > world["now_ms"] + 5000

        async def shows_time_of_block() -> bool:
            return await read_seconds() == (deadline_ms - (await client.player_world())["time_ms"]) // 1000

        await game.local.control().time({"do": "pause"})
        await seen.shows("#state", "Paused")
        first_seconds = await read_seconds() - 1
        await until(has_fallen, "the countdown runs, because such a deadline does not wait")
        await game.local.control().time({"do": "run", "speed": 10})
        await until(is_ahead, "the world's clock is ahead of the gateway's")
        await game.local.control().time({"do": "pause", "speed": 1})
        await until(shows_time_of_block, "the countdown has followed the world")
        await game.local.control().time({"do": "run"})


async def test_deadline_on_the_clock_waits_in_a_pause_and_is_unknown_without_a_connection(game):
    seen = await game.open_as_player()
    async with game.local.client("aurora-gateway-0") as client:  # each node notices a pause at its own moment
        deadline_ms = (await client.player_world())["clock_ms"] + 300_000
        await set_notes(seen, ends_at_ms=deadline_ms)
        await seen.shows("#deadline", "ends_at", "in 4 min")
        await game.local.control().time({"do": "pause"})
        await game.local.settled()
        paused_at_ms = (await client.player_world())["now_ms"]

        async def shows_time_left(selector: str) -> bool:
            world = await client.player_world()
            minutes, seconds = divmod((deadline_ms - world["clock_now_ms"]) // 1000, 60)
            text = await seen.run(f"document.querySelector('{selector} time[datetime^=PT]')?.textContent ?? ''")
            return world["now_ms"] > paused_at_ms + 2000 and text.startswith(f"in {minutes} min {seconds:02} s")

        await until(lambda: shows_time_left("#deadline"), "the player's countdown has stopped")
        await seen.run("window.fetch = () => Promise.reject(new TypeError('offline')); 0")
        await seen.shows("#deadline", "unknown")
        await game.open_as_owner()
        await until(lambda: shows_time_left("#modules"), "the owner's countdown has stopped")
        await game.local.control().time({"do": "run"})
    await set_notes(await game.open_as_player())


async def test_result_is_beside_the_button_and_a_reload_keeps_the_action(game):
    seen = await game.open_as_player()
    for amount, shown in ((5000, [f"{RESULT}.bad", "only 1000 coins"]), (5, [f"{RESULT}.good"])):
        await submit(seen, amount=amount)
        await seen.shows(*shown)
        button, result = await rectangle(seen, BUTTON), await rectangle(seen, RESULT)
        assert result["left"] > button["right"]
        assert result["top"] < button["bottom"]
    await seen.put("#kind", "auction.note")
    await seen.open(game.player_url)
    await seen.shows("#action-form [name=fields]")


async def test_each_tap_without_a_connection_waits_visibly_and_gets_its_own_result(game):
    seen = await game.open_as_player(SWITCHABLE_NETWORK)
    await seen.run("window.isOffline = true")
    await seen.put("[name=remark]", "mine")
    for amount in (31, 32, 33):
        await submit(seen, amount=amount)
        await seen.shows("#taps li", f"amount {amount}")
    await seen.run("document.querySelector('#taps li:nth-child(2) .cancel').click()")
    await seen.shows("#taps [data-state=cancelled]", "amount 32")
    await seen.run("window.isOffline = false")
    await seen.shows("#taps [data-state=committed]", "amount 31")
    await seen.shows(f"{RESULT}.good", "auction.bid", "amount 33", "mine")
    await seen.shows("#view", "bid 33")
    assert await seen.run("document.querySelector('[name=remark]').value") == ""


async def test_tap_from_an_earlier_phase_is_sent_only_after_a_question(game):
    seen = await game.open_as_player(SWITCHABLE_NETWORK)
    await set_notes(seen, phase="night")
    await seen.shows("#view", "night")
    await seen.put("#kind", "auction.bid")
    await submit(seen, amount=40)
    await seen.shows("#view", "bid 40")
    await seen.shows(f"{RESULT}.good:not(.old)")
    await seen.run("window.isOffline = true")
    for amount in (41, 42):
        await submit(seen, amount=amount)
    await seen.shows("#taps [data-state=offline]")
    async with seen.another_tab() as other:
        await other.open(game.player_url)
        await set_notes(other, phase="day")
        await seen.run("window.isOffline = false")
        await seen.shows("#taps [data-state=asking]", "amount 41", "phase")
        await seen.click("#taps [data-state=asking] .cancel")
        await seen.shows("#taps [data-state=asking]", "amount 42")
        await seen.shows("#view", "day", "bid 40")
        await seen.click("#taps [data-state=asking] .confirm")
        await seen.shows("#view", "bid 42")
        await other.shows("#view", "bid 42")
        await set_notes(other)
    await seen.shows(f"{RESULT}.old", "amount 42")


async def test_player_reaches_events_from_long_ago(game):
    seen = await game.open_as_player(LONG_ABSENCE)
    await seen.shows("#own-pager button", "Older")
    assert "sold" not in await seen.run("events.innerText")
    await seen.click("#own-pager button")
    await seen.shows("#events li", "sold")
    await seen.shows("#own-pager", "Blocks 1 to")


async def test_player_bids_and_scrolls_the_events_with_the_keyboard(game):
    seen = await game.open_as_player()

    async def tab_to(selector: str) -> None:
        for _ in range(20):
            await seen.press("Tab")
            if await seen.run(f"document.activeElement.matches({json.dumps(selector)})"):
                return
        pytest.fail(f"the Tab key does not reach {selector}")

    await tab_to("[name=amount]")
    await seen.call("Input.insertText", text="17")
    await tab_to(BUTTON)
    await seen.press("Enter")
    await seen.shows("#view", "bid 17")
    assert await seen.run(f"document.activeElement.matches('{BUTTON}')"), "the button has kept the focus"
    await tab_to("#events[tabindex='0']")
    await seen.press("End")
    await seen.waits_for("events.scrollTop", "the events have scrolled")


async def test_owner_sees_each_row_once_and_charts_of_the_prices_and_of_every_change(game):
    seen = await game.open_as_owner()
    await seen.shows("#modules .chart", f"high {max(PRICES)} low {min(PRICES)}")
    assert await is_on_first_screen(seen, "#modules .chart")
    await seen.shows("#modules time", "GMT+5:30")
    await seen.shows("#modules .figures", "sum", f"{2000 - sum(PRICES):,}")
    assert f"{1000 - sum(PRICES)}" not in await seen.run("document.querySelector('.agents').innerText")
    await seen.run("[...modules.querySelectorAll('th button')].find((one) => one.innerText === 'paid').focus()")
    await seen.press("Enter")
    await seen.shows("#modules tr:nth-child(2)", f"bob {max(PRICES)}")
    assert await seen.run("document.activeElement.innerText") == "paid"

    await seen.click("#modules td button", f"{1000 - sum(PRICES)}")
    await seen.shows("#details .chart:not(.partial)", f"high 1,000 low {1000 - sum(PRICES)}")
    path = await seen.run("document.querySelector('#details .steps').getAttribute('d')")
    assert (path.count("V"), "L" in path) == (len(PRICES), False)


async def test_overtaken_status_does_not_look_like_a_replay(game):
    async with game.seen.running_first(FAST_POLLS):
        seen = await game.open_as_owner()
    await seen.shows("#state[data-leader]")
    await seen.run("window.polls = 0;" + EDIT_ANSWERS.replace("EDIT", OVERTAKEN_STATUS))
    await seen.shows("#state[data-leader=poll-2]")
    assert "replaying" not in await seen.run("state.innerText")


async def test_axe_finds_nothing_on_either_page(game):
    if shutil.which("npm") is None:
        pytest.skip("npm is not installed; Node.js 26 or newer has it")
    axe = (install_packages() / "node_modules/axe-core/axe.min.js").read_text()
    check = """axe.run({ resultTypes: ["violations"] })
      .then(({ violations }) => violations.flatMap(({ id, nodes }) => nodes.map(({ html }) => `${id}: ${html}`)))"""
    for open_page in (game.open_as_player, game.open_as_owner):
        seen = await open_page()
        await seen.shows("#events li", "sold")
        await seen.run(axe)
        for size, scheme in ((PHONE, "light"), (LAPTOP, "dark")):
            await game.resize(size)
            await seen.call("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": scheme}])
            answer = await seen.call("Runtime.evaluate", expression=check, awaitPromise=True, returnByValue=True)
            assert answer["result"]["value"] == [], (open_page.__name__, size, scheme)
