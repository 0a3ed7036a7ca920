"""Drive a headless Chromium or Firefox that can reach only this machine.

Chromium is controlled through the DevTools protocol and Firefox through WebDriver BiDi, so no driver program is needed.
The tests use Chromium's headless shell, which has the same engine as the whole browser and starts five times as fast.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import ctypes
import errno
import hashlib
import itertools
import json
import platform
import shutil
import socket
import struct
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any, ClassVar, Self

import aiohttp
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from tests.system_packages import provide
from tests.waiting import until

# JavaScript that wraps ``fetch`` to delay responses. ``Page.hold`` fills in PART and MOST.
HOLD = """{
  const [ask, released] = [fetch, new Promise((done) => (window.release = done))];
  window.held = 0;
  window.fetch = async (address, options) => {
    const answer = await ask(address, options);
    if (String(address).includes(PART) && held++ < MOST) await released;
    return answer;
  };
}"""
CONNECTION_PROBLEMS = ("Failed to load resource", "WebSocket connection to")
"""How Chromium's messages about a denied or broken connection begin. A CSP violation has another text."""
# JavaScript that makes the client wait longer for a handshake. On a busy machine, an action would otherwise use HTTP.
AWAIT_HANDSHAKES = """{
  const realTimeout = setTimeout;
  globalThis.setTimeout = (call, ms, ...values) =>
    realTimeout(call, new Error().stack.includes("new ActionSocket") ? 60_000 : ms, ...values);
}"""
# JavaScript that counts the results that the page receives on WebSockets, in the variable ``socketResults``.
COUNT_SOCKET_RESULTS = """{
  window.socketResults = 0;
  window.WebSocket = class extends WebSocket {
    constructor(address, subprotocols) {
      super(address, subprotocols);
      this.addEventListener("message", () => socketResults++);
    }
  };
}"""
KEY_CODES = {"Tab": 9, "Enter": 13, "End": 35}
DISABLED_CHROMIUM_FEATURES = (
    # GWP-ASan moves a random sample of allocations to the end of a page, so an empty font name can get an odd address.
    # The system's fontconfig reads an odd pointer as an offset, and the browser crashes.
    *("GwpAsanMalloc", "GwpAsanPartitionAlloc"),
    # Even without a window, the whole browser prepares its address bar and a spare renderer, which is costly.
    *("InitialWebUI", "PreloadTopChromeWebUI", "WebUIOmniboxAimPopup", "WebUIOmniboxPopup"),
    "SpareRendererForSitePerProcess",
)
SOCKET_SYSTEM_CALL = {"x86_64": 41, "aarch64": 198}.get(platform.machine()) if platform.system() == "Linux" else None


def hide_network_changes() -> None:
    """Deny routing sockets to this process and its descendants, with a seccomp filter.

    Chromium watches such a socket, and aborts even requests to 127.0.0.1 with ERR_NETWORK_CHANGED when any interface
    changes, as it does for each pod of a local cluster. No option turns that off. Without the socket, Chromium assumes
    that it is online.
    """
    if SOCKET_SYSTEM_CALL is None:
        return
    load, skip_unless_equal, give, refuse, allow = 0x20, 0x15, 0x06, 0x50000, 0x7FFF0000
    program = [
        *((load, 0, 0, 0), (skip_unless_equal, 0, 5, SOCKET_SYSTEM_CALL)),
        *((load, 0, 0, 16), (skip_unless_equal, 0, 3, socket.AF_NETLINK)),  # the first argument
        *((load, 0, 0, 32), (skip_unless_equal, 0, 1, socket.NETLINK_ROUTE)),  # the third argument
        *((give, 0, 0, refuse | errno.EAFNOSUPPORT), (give, 0, 0, allow)),
    ]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *instruction) for instruction in program))
    prctl, set_no_new_privileges, set_seccomp, filter_mode = ctypes.CDLL(None).prctl, 38, 22, 2
    prctl(set_no_new_privileges, 1, 0, 0, 0)
    if prctl(set_seccomp, filter_mode, struct.pack("HP", len(program), ctypes.addressof(code))):
        raise OSError("the kernel has refused the seccomp filter")


class PageNavigated(AssertionError):
    """The page was replaced while a command ran in it."""


class Page(ABC):
    """A browser tab. ``problems`` collects its uncaught exceptions and console errors, such as blocked requests."""

    package: ClassVar[str]
    """The name of the browser's Debian package, which is also the name of its executable."""
    before_start: ClassVar[Callable[[], None] | None] = None
    """A function that runs in the browser's new process."""

    def __init__(self, connection: aiohttp.ClientWebSocketResponse):
        self._socket = connection
        self._numbers = itertools.count(1)
        self._waiting: dict[int, asyncio.Future[dict[str, Any]]] = {}
        self.problems: list[str] = []

    @property
    def faults(self) -> list[str]:
        """The problems other than denied requests and cut connections, which Chromium logs too."""
        return [problem for problem in self.problems if not problem.startswith(CONNECTION_PROBLEMS)]

    @classmethod
    def executable(cls) -> str:
        return cls.package

    @classmethod
    @contextlib.asynccontextmanager
    async def attach(cls, address: str) -> AsyncIterator[Self]:
        """Yield the page whose WebSocket for commands has this URL."""
        async with aiohttp.ClientSession() as session, session.ws_connect(address, max_msg_size=0) as connection:
            tab = cls(connection)
            reading = asyncio.create_task(tab.read())
            await tab.begin()
            yield tab
            reading.cancel()

    @staticmethod
    @abstractmethod
    def options(profile: Path) -> list[str]:
        """Return the browser's command-line options, and write any settings that it needs to its new profile."""

    @staticmethod
    @abstractmethod
    async def find_socket(profile: Path, session: aiohttp.ClientSession) -> str | None:
        """Return the URL of the WebSocket that accepts commands, or None if the browser has not opened it yet."""

    @abstractmethod
    async def begin(self) -> None:
        """Set up the protocol session and subscribe to error events."""

    @abstractmethod
    async def open(self, address: str) -> None:
        """Navigate to a URL without waiting for the page to load."""

    @abstractmethod
    async def run(self, script: str) -> Any:
        """Evaluate a JavaScript expression. Return None if it throws, as when an element does not exist yet."""

    @abstractmethod
    async def press(self, key: str) -> None:
        """Press an arrow key in the focused element. Chromium also takes the keys in ``KEY_CODES``."""

    @abstractmethod
    def problem(self, method: str, params: dict[str, Any]) -> str | None:
        """Return the error text of a protocol event, or None if the event is not an error."""

    async def read(self) -> None:
        """Dispatch the browser's responses and events until the connection closes."""
        async for message in self._socket:
            incoming = json.loads(message.data)
            if incoming.get("id") in self._waiting:
                self._waiting.pop(incoming["id"]).set_result(incoming)
            elif "method" in incoming and (problem := self.problem(incoming["method"], incoming["params"])):
                self.problems.append(problem)
        for future in self._waiting.values():
            future.set_exception(ConnectionError("the browser has ended"))

    async def call(self, method: str, **params: Any) -> dict[str, Any]:
        """Send a protocol command and return its result. An error response fails the test."""
        command_id = next(self._numbers)
        self._waiting[command_id] = asyncio.get_running_loop().create_future()
        await self._socket.send_json({"id": command_id, "method": method, "params": params})
        response = await self._waiting[command_id]
        if "navigated" in str(response.get("error")):
            raise PageNavigated(response)
        assert "error" not in response, response
        return response["result"]

    async def waits_for(self, script: str, what: str) -> Any:
        """Wait until a JavaScript expression has a true value, and return it."""
        return await until(lambda: self.run(script), what)

    async def shows(self, selector: str, *texts: str) -> None:
        """Wait until a visible element matches the selector and contains all the texts.

        Select by id, role or data attribute, and pass only names and numbers, so that rewording does not break tests.
        """
        visible = f"[...document.querySelectorAll({json.dumps(selector)})].filter((one) => one.checkVisibility())"
        has_texts = f"{json.dumps(texts)}.every((text) => one.innerText.replace(/\\s+/g, ' ').includes(text))"
        script = f"{visible}.some((one) => {has_texts})"

        async def is_shown() -> bool:
            try:
                return await self.run(script)
            except PageNavigated:  # the page has reloaded itself during this poll, as it does after signing out
                return False

        try:
            await until(is_shown, f"{selector} is visible and has the texts {texts}")
        except AssertionError:
            print(await self.run("document.body.innerText"), self.problems)
            raise

    async def click(self, selector: str, text: str = "") -> None:
        """Click the first element that matches the selector and contains the text, once such an element is visible."""
        await self.shows(selector, text)
        elements = f"[...document.querySelectorAll({json.dumps(selector)})]"
        script = f"{elements}.find((one) => one.innerText.includes({json.dumps(text)})).click(), true"
        await self.waits_for(script, f"{selector} with the text {text!r} is clicked")

    async def put(self, selector: str, value: object) -> None:
        """Wait for an input element, set its value and fire an ``input`` event, as typing would."""
        script = f"const one = document.querySelector({json.dumps(selector)}); one.value = {json.dumps(value)};"
        script = f"{{ {script} one.dispatchEvent(new Event('input', {{ bubbles: true }})); true; }}"
        await self.waits_for(script, f"{selector} is filled in")

    async def hold(self, part: str = "", most: int = 10**9) -> None:
        """Delay the first ``most`` fetch responses whose URL contains ``part``, until ``release()`` runs in the page.

        The JavaScript variable ``held`` counts all matching responses, including the ones that were not delayed.
        """
        await self.run(HOLD.replace("PART", json.dumps(part)).replace("MOST", str(most)))

    @contextlib.asynccontextmanager
    async def submitting_over_a_socket(self) -> AsyncIterator[None]:
        """Assert that the loaded page opens a WebSocket within the context, and receives a result on it."""
        await self.run(AWAIT_HANDSHAKES + COUNT_SOCKET_RESULTS)
        yield
        await self.waits_for("socketResults", "a result has arrived on a WebSocket")


class Chromium(Page):
    package = "chromium-headless-shell"
    before_start = hide_network_changes

    @classmethod
    def executable(cls) -> str:
        # Debian's script on the PATH starts the shell as a child, which would survive the script's kill.
        return shutil.which(cls.package, path="/usr/lib/chromium") or cls.package

    @staticmethod
    def options(profile: Path) -> list[str]:
        return [
            "--no-sandbox",  # required as root and in containers
            f"--disable-features={','.join(DISABLED_CHROMIUM_FEATURES)}",
            "--window-size=1280,720",
            "--disable-gpu",
            "--disable-dev-shm-usage",
            "--disable-background-networking",
            "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE localhost",
            "--remote-debugging-port=0",
            f"--user-data-dir={profile}",
        ]

    @staticmethod
    def trust_option(certificate: str) -> str:
        """Return the option with which Chromium accepts the key of this PEM certificate, and no other unknown key."""
        key = x509.load_pem_x509_certificate(certificate.encode()).public_key()
        digest = hashlib.sha256(key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)).digest()
        return f"--ignore-certificate-errors-spki-list={base64.b64encode(digest).decode()}"

    @staticmethod
    async def find_socket(profile: Path, session: aiohttp.ClientSession) -> str | None:
        port_file = profile / "DevToolsActivePort"
        lines = port_file.read_text().splitlines() if port_file.exists() else []
        if len(lines) < 2:
            return None
        async with session.put(f"http://127.0.0.1:{lines[0]}/json/new?about:blank") as response:
            return (await response.json())["webSocketDebuggerUrl"]

    async def begin(self) -> None:
        for domain in ("Page", "Runtime", "Log"):
            await self.call(f"{domain}.enable")

    async def open(self, address: str) -> None:
        await self.call("Page.navigate", url="about:blank")  # forces a reload if only the fragment differs
        await self.call("Page.navigate", url=address)

    async def run(self, script: str) -> Any:
        evaluation = await self.call("Runtime.evaluate", expression=script, returnByValue=True, userGesture=True)
        return None if "exceptionDetails" in evaluation else evaluation["result"].get("value")

    async def press(self, key: str) -> None:
        # The browser's own reaction to a key, such as moving the focus or scrolling, depends on its code.
        fields = {"key": key, "code": key, "windowsVirtualKeyCode": KEY_CODES.get(key, 0)}
        await self.call("Input.dispatchKeyEvent", type="keyDown", text="\r" if key == "Enter" else "", **fields)
        await self.call("Input.dispatchKeyEvent", type="keyUp", **fields)

    @contextlib.asynccontextmanager
    async def another_tab(self) -> AsyncIterator[Chromium]:
        """Open a tab that shares this tab's profile. It gets a window of its own, so that both tabs stay visible."""
        target = await self.call("Target.createTarget", url="about:blank", newWindow=True)
        async with self._attach_to(target["targetId"]) as tab:
            tab.problems = self.problems
            yield tab
        await self.call("Target.closeTarget", **target)

    @contextlib.asynccontextmanager
    async def popup(self, address: str) -> AsyncIterator[Chromium]:
        """Attach to the window that this page has opened at ``address``. On exit, wait until it has closed."""

        async def find() -> str | None:
            targets = (await self.call("Target.getTargets"))["targetInfos"]
            return next((target["targetId"] for target in targets if target["url"].startswith(address)), None)

        async def is_closed() -> bool:
            return await find() is None

        async with self._attach_to(await until(find, "the other page is open")) as window:
            yield window
        await until(is_closed, "the other page is closed")

    def _attach_to(self, target_id: str) -> contextlib.AbstractAsyncContextManager[Chromium]:
        host, port = self._socket.get_extra_info("peername")
        return Chromium.attach(f"ws://{host}:{port}/devtools/page/{target_id}")

    @contextlib.asynccontextmanager
    async def running_first(self, source: str) -> AsyncIterator[None]:
        """Run a script before the own scripts of each page that is opened within the context."""
        script = await self.call("Page.addScriptToEvaluateOnNewDocument", source=source)
        yield
        await self.call("Page.removeScriptToEvaluateOnNewDocument", **script)

    async def give(self, selector: str, file: Path) -> None:
        """Select a file in a file input."""
        root = (await self.call("DOM.getDocument"))["root"]["nodeId"]
        node = (await self.call("DOM.querySelector", nodeId=root, selector=selector))["nodeId"]
        await self.call("DOM.setFileInputFiles", files=[str(file)], nodeId=node)

    def problem(self, method: str, params: dict[str, Any]) -> str | None:
        if method == "Runtime.exceptionThrown":
            return json.dumps(params["exceptionDetails"])
        is_error = method == "Log.entryAdded" and params["entry"]["level"] == "error"
        return params["entry"]["text"] if is_error else None


class WholeChromium(Chromium):
    """The browser that users have, with its own pages, such as the warning about a certificate."""

    package = "chromium"
    before_start = None  # the filter would disable the setuid helper of its sandbox

    @classmethod
    def executable(cls) -> str:
        return cls.package

    @staticmethod
    def options(profile: Path) -> list[str]:
        return [
            *Chromium.options(profile),
            *("--headless=new", "--no-startup-window", "--no-first-run", "--disable-sync"),
            *("--disable-extensions", "--disable-component-extensions-with-background-pages"),
            "--disable-component-update",
        ]


class Firefox(Page):
    package = "firefox-esr"

    @staticmethod
    def options(profile: Path) -> list[str]:
        profile.mkdir()
        settings = {"network.dns.disabled": "true", "network.notify.changed": "false"}
        (profile / "user.js").write_text("".join(f'user_pref("{name}", {settings[name]});\n' for name in settings))
        return ["--headless", "--width=1280", "--height=860", "--remote-debugging-port=0", "--profile", str(profile)]

    @staticmethod
    async def find_socket(profile: Path, session: aiohttp.ClientSession) -> str | None:
        port_file = profile / "WebDriverBiDiServer.json"
        content = port_file.read_text() if port_file.exists() else ""  # the file may exist before it is complete
        return f"ws://127.0.0.1:{json.loads(content)['ws_port']}/session" if content.rstrip().endswith("}") else None

    async def begin(self) -> None:
        await self.call("session.new", capabilities={})
        await self.call("session.subscribe", events=["log.entryAdded"])
        self._context = (await self.call("browsingContext.getTree"))["contexts"][0]["context"]

    async def open(self, address: str) -> None:
        for url in ("about:blank", address):  # forces a reload if only the fragment differs
            await self.call("browsingContext.navigate", context=self._context, url=url, wait="none")

    async def run(self, script: str) -> Any:
        options = {"target": {"context": self._context}, "awaitPromise": False, "userActivation": True}
        evaluation = await self.call("script.evaluate", expression=script, **options)
        return evaluation["result"].get("value") if evaluation["type"] == "success" else None

    async def press(self, key: str) -> None:
        value = {"ArrowLeft": "\ue012", "ArrowUp": "\ue013", "ArrowRight": "\ue014", "ArrowDown": "\ue015"}[key]
        strokes = [{"type": kind, "value": value} for kind in ("keyDown", "keyUp")]
        keyboard = {"type": "key", "id": "keyboard", "actions": strokes}
        await self.call("input.performActions", context=self._context, actions=[keyboard])

    def problem(self, method: str, params: dict[str, Any]) -> str | None:
        return params["text"] if method == "log.entryAdded" and params["level"] == "error" else None


@contextlib.asynccontextmanager
async def page[Kind: Page](folder: Path, kind: type[Kind], *extra_options: str) -> AsyncIterator[Kind]:
    """Start a browser, yield a new page, and kill the browser on exit. Skip the test if the browser is unavailable."""
    missing = provide({kind.package: kind.package})
    if missing is not None:
        pytest.skip(missing)
    folder.mkdir(exist_ok=True)  # noqa: ASYNC240 - a test's own directory
    profile, log = folder / "profile", folder / "browser.log"
    with log.open("wb") as out:
        command = [kind.executable(), *kind.options(profile), *extra_options]
        process = await asyncio.create_subprocess_exec(*command, stdout=out, stderr=out, preexec_fn=kind.before_start)
    try:
        async with aiohttp.ClientSession() as session:

            async def find_address() -> str | None:
                assert process.returncode is None, log.read_text()
                return await kind.find_socket(profile, session)

            address = await until(find_address, "the browser has started", pause=0.02)
        async with kind.attach(address) as new_page:
            yield new_page
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()
