"""The web UI and the TypeScript client with the role Player, against a node process with TLS and access control."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest

from agentworld_core.access import ClientRules
from agentworld_core.messages import genesis_module
from agentworld_sandbox.scripts import build_script
from tests.browser import Chromium, Page, page
from tests.integration.node.protected_node import GRANTS, TOKENS, ProtectedNode, grant
from tests.integration.test_page_access import PROMPT, is_visible, sign_in
from tests.integration.test_page_agents import join
from tests.integration.test_typescript_access import constants, run
from tests.prerequisites import needs_nodejs
from tests.unit.node.material import Material
from tests.waiting import until

RULES = b'''"""Keep a word in the vault, where nobody else can read it.

You can change it later.
"""

from agentworld import emit, on, rows, start, view

start({"deposits": 0, "last_word": ""})
words = rows("words", private=True)
lengths = rows("lengths")


@view
def see(vault, agent):
    return {"deposits": vault["deposits"], "shouted": words.get(agent, "").upper()}


@on("vault.keep")
def keep(vault, action, word: str):
    vault.update(deposits=vault["deposits"] + 1, last_word=word)
    words[action.actor] = word
    lengths[action.actor] = len(word)
    emit("vault.kept", to=[action.actor], word=word)
    emit("vault.visited", by=action.actor)
    emit("vault.said", agent=action.actor, says="Hands off")


@on("vault.count")  # precedes vault.keep in the alphabet
def number(vault, action):
    for index in range(300):
        lengths[str(index)] = index
'''
PLAYERS = TOKENS["players"]
RECORD_RESPONSES = """{
  const ask = fetch;
  window.fetch = async (address, options) => {
    const answer = await ask(address, options);
    const isStream = answer.headers.get("Content-Type").includes("event-stream");
    record(JSON.stringify([new URL(address).pathname, isStream ? "" : await answer.clone().text()]));
    return answer;
  };
}"""


class RecordingChromium(Chromium):
    """A tab that keeps the path and the text of every response to its scripts, across reloads."""

    responses: list[tuple[str, str]]

    async def begin(self) -> None:
        self.responses = []
        await super().begin()
        await self.call("Runtime.addBinding", name="record")
        await self.call("Page.addScriptToEvaluateOnNewDocument", source=RECORD_RESPONSES)

    def problem(self, method: str, params: dict[str, Any]) -> str | None:
        if method == "Runtime.bindingCalled":
            self.responses.append(json.loads(params["payload"]))
        return super().problem(method, params)


@pytest.fixture(scope="module")
def process(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProtectedNode]:
    code, manifest = build_script("vault.py", RULES)
    folder = tmp_path_factory.mktemp("protected")
    material = Material(folder, validators=("v0",), modules=[genesis_module(manifest, code)])
    node = ProtectedNode(folder, material=material)
    node.start()
    yield node
    node.end()


@pytest.fixture
async def node(process: ProtectedNode) -> ProtectedNode:
    await process.apply()
    await until(process.is_ready, "the node is ready")
    return process


@contextlib.asynccontextmanager
async def browser(node: ProtectedNode, folder: Path) -> AsyncIterator[RecordingChromium]:
    assert node.policy.tls is not None
    await asyncio.to_thread(folder.mkdir)
    async with page(folder, RecordingChromium, Chromium.trust_option(node.policy.tls.chain)) as tab:
        assert isinstance(tab, RecordingChromium)
        yield tab
        # Chromium logs every denied request and every connection that is cut. Anything else is a bug.
        assert [problem for problem in tab.problems if not problem.startswith("Failed to load resource")] == []


async def keep(seen: Page, word: str) -> None:
    await seen.put("#action-form [name=word]", word)
    await seen.click("#action-form button")
    await seen.shows("#action-form .good")


async def test_each_player_receives_only_its_own_secret(node: ProtectedNode, tmp_path: Path) -> None:
    async with browser(node, tmp_path / "ada") as ada, browser(node, tmp_path / "bob") as bob:
        for seen, name, word in ((ada, "ada", "quince"), (bob, "bob", "walnuts")):
            await seen.open(f"{node.url}/#token={PLAYERS}")
            await seen.shows("#rules", "nobody else", "vault.keep")
            await seen.shows("#rules p + p", "change it later")
            await join(seen, name)
            await keep(seen, word)
            await seen.shows("#view", word.upper())
            await seen.shows("#events li:has(.private)", word)
        await ada.shows("#events li:not(:has(.private))", "visited", "bob")
        await ada.shows("#events li", "bob said: “Hands off”")
        await ada.shows("#tables [data-table='vault.lengths']", "bob 7")
        assert not await is_visible(ada, ".time")

        await bob.put("#kind", "message.send")
        await bob.put("#action-form [name=to]", "ada")
        await bob.click("#action-form button")
        await ada.shows("#mail li", "bob hello")
        await ada.open(f"{node.url}/#1")
        await ada.shows("#view", "QUINCE")
        await ada.shows("#events li", "quince")

        for seen, own, foreign in ((ada, "quince", "walnuts"), (bob, "walnuts", "quince")):
            received = json.dumps(seen.responses).lower()
            assert own in received
            assert foreign not in received
            assert {path.split("/")[2] for path, _ in seen.responses} == {"player", "actions"}
            assert not seen.problems, "no request has failed"

        await node.apply(clients=ClientRules(tokens=(grant("team", "Submit"),)))
        await ada.shows(f"{PROMPT} #sign-in-error", "revoked")
        assert not await is_visible(ada, "#view")
        await node.apply()
        await sign_in(ada, PLAYERS)
        await keep(ada, "damson")
        await ada.shows("#view", "DAMSON")

        # An operator sees every secret, and the same view of the agent whose key is in this browser.
        await ada.run(f"location.hash = 'token={TOKENS['team']}'")
        await ada.shows("#modules h4:has(.private)", "words")
        await ada.shows("#modules h4:not(:has(.private))", "lengths")
        await ada.shows("#events li:has(.private)", "walnuts")
        await ada.click("#act", "ada")
        await ada.shows("#own-view", "DAMSON")
        await keep(ada, "medlar")
        await ada.shows("#own-view", "MEDLAR")


async def test_anonymous_player_switches_agents_and_survives_a_restart(node: ProtectedNode, tmp_path: Path) -> None:
    await node.apply(clients=ClientRules(anonymous="Player", tokens=GRANTS))
    async with browser(node, tmp_path / "browser") as seen:
        await seen.call("Emulation.setDeviceMetricsOverride", width=390, height=800, deviceScaleFactor=1, mobile=True)
        await seen.open(f"{node.url}/")
        await seen.shows("#join-form")
        assert await seen.run(
            "document.querySelector('.rules').offsetTop < document.querySelector('.details').offsetTop"
        )
        await join(seen, "cy")
        await keep(seen, "sloe")
        await seen.click("#add-agent")
        await join(seen, "di")
        await seen.shows("#sight-title", "di")
        await seen.shows("#events li", "visited", "cy")
        assert "sloe" not in (await seen.run("document.body.innerText")).lower()
        await seen.click("#leave")
        await seen.click("dialog button[value=yes]")
        await seen.shows("#view", "SLOE")

        node.end()
        await seen.shows("#state.bad")
        node.start()
        await seen.shows("#state:not(.bad)")
        await keep(seen, "rowan")
        await seen.shows("#view", "ROWAN")
        assert await seen.run("events.innerText.match(/kept.*sloe/g).length") == 1


@needs_nodejs
async def test_typescript_client_plays_with_a_player_token(node: ProtectedNode) -> None:
    program = f"""{constants(node)}
const where = {{ gateway, ca, token: "{PLAYERS}" }};
const {{ world_id: world }} = await playerWorld(where);
const create = async (id) => new Agent({{ ...where, world, id, ...(await makeKey()) }});
const collect = async (items, all = []) => {{ for await (const item of items) all.push(item); return all; }};
const [eve, fay] = [await create("eve"), await create("fay")];
for (const agent of [eve, eve, fay]) await agent.register();
const impostor = await create("eve");
print([await impostor.register().catch(({{ code }}) => code), await impostor.view().catch(({{ code }}) => code)]);

const {{ action_id: id, height }} = await eve.act("vault.keep", {{ word: "fig" }});
await fay.act("vault.keep", {{ word: "lime" }});
print([(await eve.view()).views.vault.shouted, await collect(eve.rows("vault.words"))]);
const events = await collect(eve.events({{ from: height, kind: "vault.kept,vault.visited", follow: false }}));
print(events.map(({{ payload }}) => payload.payload));
print([(await eve.receipt(id)).ok, await fay.receipt(id)]);

await eve.act("vault.count", {{}});
print((await collect(eve.rows("vault.lengths"))).map(([key]) => key).filter((key) => /\\d/.test(key)));
print(await collect(eve.rows("vault.lengths", {{ prefix: "ü +&/" }})));

await fay.act("message.send", {{ to: "eve", body: "stored" }});
for await (const {{ sender, body }} of eve.inbox()) {{
  print([sender, body]);
  await (body === "stored" ? fay.act("message.send", {{ to: "eve", body: "live" }}) : eve.leave());
}}
print(await fay.act("vault.keep", {{ word: 1 }}).catch(({{ message }}) => message));
"""
    impostor, secrets, events, receipts, keys, no_rows, *messages, refusal = await run(program)
    assert impostor == ["unauthorized", "unauthorized"]
    assert secrets == ["FIG", []]
    assert events == [{"to": ["eve"], "word": "fig"}, {"by": "eve"}, {"by": "fay"}]
    assert receipts == [True, None]
    assert keys == sorted(map(str, range(300)))
    assert no_rows == []
    assert messages == [["fay", "stored"], ["fay", "live"]]
    assert "word must be text" in refusal
