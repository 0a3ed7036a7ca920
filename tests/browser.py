"""A headless browser for a test, which reaches nothing but this machine: Chromium or Firefox.

Chromium is driven by its debugging protocol, Firefox by WebDriver BiDi; no other program is needed for either.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, ClassVar

import aiohttp
import pytest

from tests.integration.worlds import until
from tests.system_packages import provide

HOLD = """{
  const [ask, released] = [fetch, new Promise((done) => (window.release = done))];
  window.held = 0;
  window.fetch = async (address, options) => {
    const answer = await ask(address, options);
    if (String(address).includes(PART) && held++ < MOST) await released;
    return answer;
  };
}"""


class Page(ABC):
    """A page of a browser; ``problems`` are its uncaught errors and what it was not allowed to load or do."""

    package: ClassVar[str]
    """Of Debian, and the program in it."""

    def __init__(self, socket: aiohttp.ClientWebSocketResponse):
        self._socket = socket
        self._numbers = itertools.count(1)
        self._waiting: dict[int, asyncio.Future[dict[str, Any]]] = {}
        self.problems: list[str] = []

    @staticmethod
    @abstractmethod
    def options(profile: Path) -> list[str]:
        """Returns the words behind the program, and writes into its new profile what it needs there."""

    @staticmethod
    @abstractmethod
    async def socket(profile: Path, session: aiohttp.ClientSession) -> str | None:
        """Returns the address that takes commands, None before there is one."""

    @abstractmethod
    async def begin(self) -> None:
        """Makes the page ready."""

    @abstractmethod
    async def open(self, address: str) -> None:
        """Goes to an address; the page need not be there yet."""

    @abstractmethod
    async def run(self, script: str) -> Any:
        """Returns the value of an expression, None when it throws because something is not there yet."""

    @abstractmethod
    async def press(self, key: str) -> None:
        """Presses an arrow key where the focus is."""

    @abstractmethod
    def problem(self, method: str, params: dict[str, Any]) -> str | None:
        """Returns what an event says is wrong, if anything."""

    async def read(self) -> None:
        """Takes in what the browser says, until it ends."""
        async for message in self._socket:
            said = json.loads(message.data)
            if said.get("id") in self._waiting:
                self._waiting.pop(said["id"]).set_result(said)
            elif "method" in said and (problem := self.problem(said["method"], said["params"])):
                self.problems.append(problem)
        for future in self._waiting.values():
            future.set_exception(ConnectionError("the browser has ended"))

    async def call(self, method: str, **params: Any) -> dict[str, Any]:
        """Returns the result of a command of the protocol."""
        number = next(self._numbers)
        self._waiting[number] = asyncio.get_running_loop().create_future()
        await self._socket.send_json({"id": number, "method": method, "params": params})
        said = await self._waiting[number]
        assert "error" not in said, said
        return said["result"]

    async def shows(self, selector: str, text: str) -> None:
        """Returns when an element that the selector names has the text, and is seen."""
        seen = f"[...document.querySelectorAll({json.dumps(selector)})].filter((one) => one.checkVisibility())"
        script = f"{seen}.some((one) => one.innerText.replace(/\\s+/g, ' ').includes({json.dumps(text)}))"
        try:
            await until(lambda: self.run(script), f"{selector} has the text {text!r}")
        except AssertionError:
            print(await self.run("document.body.innerText"), self.problems)
            raise

    async def click(self, selector: str, text: str = "") -> None:
        """Clicks on the first element that the selector names and that has the text, as soon as it is seen."""
        await self.shows(selector, text)
        found = f"[...document.querySelectorAll({json.dumps(selector)})]"
        script = f"{found}.find((one) => one.innerText.includes({json.dumps(text)})).click(), true"
        await until(lambda: self.run(script), f"{selector} with the text {text!r} is clicked")

    async def put(self, selector: str, value: object) -> None:
        """Gives an input a value, as a person does, as soon as it is there."""
        script = f"const one = document.querySelector({json.dumps(selector)}); one.value = {json.dumps(value)};"
        script = f"{{ {script} one.dispatchEvent(new Event('input', {{ bubbles: true }})); true; }}"
        await until(lambda: self.run(script), f"{selector} is filled in")

    async def hold(self, part: str = "", most: int = 10**9) -> None:
        """Holds back so many answers whose address has this part, until ``release()``; ``held`` counts all such."""
        await self.run(HOLD.replace("PART", json.dumps(part)).replace("MOST", str(most)))


class Chromium(Page):
    package = "chromium"

    @staticmethod
    def options(profile: Path) -> list[str]:
        return [
            "--headless=new",
            "--no-sandbox",  # which root needs, and a container
            "--window-size=1280,860",
            "--disable-gpu",
            "--disable-dev-shm-usage",
            "--disable-background-networking",
            "--disable-component-update",
            "--disable-sync",
            "--no-first-run",
            "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE localhost",
            "--remote-debugging-port=0",
            f"--user-data-dir={profile}",
        ]

    @staticmethod
    async def socket(profile: Path, session: aiohttp.ClientSession) -> str | None:
        note = profile / "DevToolsActivePort"
        lines = note.read_text().splitlines() if note.exists() else []
        if len(lines) < 2:
            return None
        async with session.put(f"http://127.0.0.1:{lines[0]}/json/new?about:blank") as response:
            return (await response.json())["webSocketDebuggerUrl"]

    async def begin(self) -> None:
        for domain in ("Page", "Runtime", "Log"):
            await self.call(f"{domain}.enable")

    async def open(self, address: str) -> None:
        await self.call("Page.navigate", url="about:blank")  # so that an address with another fragment loads anew
        await self.call("Page.navigate", url=address)

    async def run(self, script: str) -> Any:
        found = await self.call("Runtime.evaluate", expression=script, returnByValue=True, userGesture=True)
        return None if "exceptionDetails" in found else found["result"].get("value")

    async def press(self, key: str) -> None:
        for kind in ("keyDown", "keyUp"):
            await self.call("Input.dispatchKeyEvent", type=kind, key=key, code=key)

    async def give(self, selector: str, file: Path) -> None:
        """Chooses a file for an input."""
        root = (await self.call("DOM.getDocument"))["root"]["nodeId"]
        node = (await self.call("DOM.querySelector", nodeId=root, selector=selector))["nodeId"]
        await self.call("DOM.setFileInputFiles", files=[str(file)], nodeId=node)

    def problem(self, method: str, params: dict[str, Any]) -> str | None:
        if method == "Runtime.exceptionThrown":
            return json.dumps(params["exceptionDetails"])
        is_error = method == "Log.entryAdded" and params["entry"]["level"] == "error"
        return params["entry"]["text"] if is_error else None


class Firefox(Page):
    package = "firefox-esr"

    @staticmethod
    def options(profile: Path) -> list[str]:
        profile.mkdir()
        (profile / "user.js").write_text('user_pref("network.dns.disabled", true);\n')
        return ["--headless", "--width=1280", "--height=860", "--remote-debugging-port=0", "--profile", str(profile)]

    @staticmethod
    async def socket(profile: Path, session: aiohttp.ClientSession) -> str | None:
        note = profile / "WebDriverBiDiServer.json"
        said = note.read_text() if note.exists() else ""  # it is there before it is written
        return f"ws://127.0.0.1:{json.loads(said)['ws_port']}/session" if said.rstrip().endswith("}") else None

    async def begin(self) -> None:
        await self.call("session.new", capabilities={})
        await self.call("session.subscribe", events=["log.entryAdded"])
        self._context = (await self.call("browsingContext.getTree"))["contexts"][0]["context"]

    async def open(self, address: str) -> None:
        for url in ("about:blank", address):  # so that an address with another fragment loads anew
            await self.call("browsingContext.navigate", context=self._context, url=url, wait="none")

    async def run(self, script: str) -> Any:
        where = {"target": {"context": self._context}, "awaitPromise": False, "userActivation": True}
        found = await self.call("script.evaluate", expression=script, **where)
        return found["result"].get("value") if found["type"] == "success" else None

    async def press(self, key: str) -> None:
        value = {"ArrowLeft": "\ue012", "ArrowUp": "\ue013", "ArrowRight": "\ue014", "ArrowDown": "\ue015"}[key]
        strokes = [{"type": kind, "value": value} for kind in ("keyDown", "keyUp")]
        keyboard = {"type": "key", "id": "keyboard", "actions": strokes}
        await self.call("input.performActions", context=self._context, actions=[keyboard])

    def problem(self, method: str, params: dict[str, Any]) -> str | None:
        return params["text"] if method == "log.entryAdded" and params["level"] == "error" else None


@contextlib.asynccontextmanager
async def page(folder: Path, kind: type[Page]) -> AsyncIterator[Page]:
    """A new page in a browser of its own, which ends with it; skips the test where there is no such browser."""
    missing = provide({kind.package: kind.package})
    if missing is not None:
        pytest.skip(missing)
    profile, log = folder / "profile", folder / "browser.log"
    with log.open("wb") as out:
        process = await asyncio.create_subprocess_exec(kind.package, *kind.options(profile), stdout=out, stderr=out)
    try:
        async with aiohttp.ClientSession() as session:

            async def address() -> str | None:
                assert process.returncode is None, log.read_text()
                return await kind.socket(profile, session)

            async with session.ws_connect(await until(address, "the browser has started"), max_msg_size=0) as socket:
                made = kind(socket)
                reading = asyncio.create_task(made.read())
                await made.begin()
                yield made
                reading.cancel()
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()
