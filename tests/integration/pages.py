"""Worlds for the tests of the web page, and the steps that several of these tests take on it."""

from __future__ import annotations

import contextlib
import json
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from agentworld.world import World
from agentworld_client import keys
from agentworld_client.agent import connect
from agentworld_client.gateway import GatewayClient
from agentworld_sandbox.scripts import build_script
from tests.browser import Chromium, Page, page
from tests.integration.worlds import LocalWorld, world
from tests.waiting import until

PROMPT = "#sign-in-dialog:modal"
# JavaScript that changes the gateway's answers. EDIT is a statement that may replace `answer`.
EDIT_ANSWERS = """{
  const ask = (window.realFetch ??= fetch);
  window.fetch = async (address, options) => {
    let answer = await ask(address, options);
    const reply = (body, status) => (answer = new Response(JSON.stringify(body), { status, headers: answer.headers }));
    EDIT;
    return answer;
  };
}"""


def create_world(
    folder: Path, name: str, rules: str, *resources: dict[str, Any], validators: int = 1, **spec: Any
) -> LocalWorld:
    """Return a world whose genesis has one module."""
    module = {"moduleId": name, "version": "1.0.0", "artifact": {"configMapKeyRef": {"name": name, "key": "a.wasm"}}}
    folder.mkdir(exist_ok=True)
    spec["genesis"] = {"modules": [module], **spec.get("genesis", {})}
    local = LocalWorld(folder, world(validators, **spec), *resources)
    code, manifest = build_script(f"{name}.py", rules.encode())
    beside = folder / "manifests" / name
    beside.mkdir()
    (beside / "a.wasm").write_bytes(code)
    (beside / "manifest.json").write_text(json.dumps(manifest))
    return local


@dataclass(frozen=True, kw_only=True)
class Site:
    """A running world."""

    local: LocalWorld
    gateway: str
    genesis_hash: str

    @property
    def link(self) -> str:
        """The address of the owner's page."""
        return f"{self.gateway}/#token={self.local.token}"

    def agent(self, name: str) -> Any:
        """Connect as an agent with a new key."""
        return connect(self.gateway, key=keys.generate(), agent=name)


@contextlib.asynccontextmanager
async def visiting(
    local: LocalWorld, browser: type[Page] = Chromium, *, may_lose_requests: bool = False
) -> AsyncIterator[tuple[Any, Site]]:
    """Start a world and a browser with an empty tab. On exit, assert that the tab has had no problem."""
    async with local:
        local.start()
        async with page(local.data.parent, browser) as seen:
            state = await local.settled()
            yield seen, Site(local=local, gateway=state.gateway, genesis_hash=state.genesis_hash)
            assert not (seen.faults if may_lose_requests else seen.problems)
        await local.kill()  # a clean stop takes longer, and has tests of its own


async def has_all(url: str, run: World) -> None:
    """Wait until the page of an in-process world has its last block."""
    async with GatewayClient(url) as client:

        async def look() -> bool:
            return (await client.status())["head"]["state_root"] == run.state_root

        await until(look, "the page has the last block")


async def join(seen: Page, name: str, **look: str) -> None:
    """Wait for the join form, fill it in, and submit it."""
    await seen.shows("#join-form button")
    await seen.put("#details input", name)
    for field, value in look.items():
        await seen.put(f"#details [name={field}]", value)
    await seen.click("#join-form button")


async def submit(seen: Page, kind: str = "", /, **fields: object) -> None:
    """Fill in the form of an action, by default of the selected one, and submit it."""
    if kind:
        await seen.put("#kind", kind)
    for name, value in fields.items():
        await seen.put(f"#action-form [name={name}]", value)
    await seen.click("#action-form button")


async def confirm(seen: Page, button: str, text: str = "") -> None:
    """Click a button, and answer its question with yes."""
    await seen.click(button, text)
    await seen.click("dialog button[value=yes]")


async def verify(seen: Page, *texts: str, verdict: str = "good") -> None:
    """Verify the subject of the details, and wait for a verdict with these texts."""
    await seen.click("#verify")
    await seen.shows(f"#details [role=status] .{verdict}", *texts)


async def sign_in(seen: Page, text: str) -> None:
    await seen.shows(PROMPT)
    await seen.put("#token", text)
    await seen.click("#sign-in-form button.main")


async def is_visible(seen: Page, selector: str) -> bool:
    visible = await seen.run(f"document.querySelector('{selector}').checkVisibility({{ visibilityProperty: true }})")
    assert visible is not None
    return visible
