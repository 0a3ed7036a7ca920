"""The web UI and the TypeScript client with the role Player, against a node process with TLS and access control."""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
import signal
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import aiohttp
import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec

from agentworld_client import keys
from agentworld_client.agent import connect
from agentworld_control.tickets import TicketKey
from agentworld_core.access import ClientRules, PlayerRules
from agentworld_core.messages import genesis_module
from agentworld_core.player_claims import provider_agent_id
from agentworld_node.players import issuer_keys
from agentworld_sandbox.scripts import build_script
from agentworld_supervisor.ports import free_port
from tests.browser import AWAIT_HANDSHAKES, Chromium, Page, page
from tests.integration.delays import build_environment
from tests.integration.node.protected_node import GRANTS, TOKENS, ProtectedNode, grant
from tests.integration.pages import PROMPT, confirm, is_visible, join, sign_in, submit, verify
from tests.integration.test_typescript_access import constants, run, start
from tests.prerequisites import needs_nodejs
from tests.unit.node.material import WORLD, Material, now_ms
from tests.waiting import until

RULES = b'''"""Keep a word in the vault, where nobody else can read it.

You can change it later.
"""

from agentworld import emit, on, refuse, rows, start, view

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


@on("agent.register")
def admit(vault, action):
    if action.actor == "latecomer" and vault["last_word"] != "sesame":
        refuse("the vault is full")
'''
TICKET_KEY = TicketKey.generate()
REKEY_IN_SCRIPT = """void import("./page/client.js").then(async ({ connect, hex }) => {
  const agent = await connect({ gateway: "LINK" });
  await agent.rekey();
  window.newKey = hex(agent.publicKey);
})"""
# Withhold the next result on a socket. After a failure or a quiet period, the page may open its socket again.
LOSE_RECEIPT = """{
  const now = performance.now.bind(performance);
  performance.now = () => now() + 1e6;
  const send = WebSocket.prototype.send;
  WebSocket.prototype.send = function (message) {
    WebSocket.prototype.send = send;
    this.onmessage = () => (window.cut = () => this.close());
    this.send(message);
  };
}"""
PLAYERS = TOKENS["players"]
RECORD_RESPONSES = """{
  const ask = fetch;
  window.fetch = async (address, options) => {
    const answer = await ask(address, options);
    const isStream = answer.headers.get("Content-Type").includes("event-stream");
    record(JSON.stringify([new URL(address).pathname, isStream ? "" : await answer.clone().text()]));
    return answer;
  };
  window.WebSocket = class extends WebSocket {
    constructor(address, subprotocols) {
      super(address, subprotocols);
      const path = new URL(address).pathname;
      this.addEventListener("message", ({ data }) => record(JSON.stringify([path, new TextDecoder().decode(data)])));
    }
  };
}"""


class RecordingChromium(Chromium):
    """A tab that keeps the path and the text of every response and message to its scripts, across reloads."""

    responses: list[tuple[str, str]]

    async def begin(self) -> None:
        self.responses = []
        await super().begin()
        await self.call("Runtime.addBinding", name="record")
        await self.call("Page.addScriptToEvaluateOnNewDocument", source=AWAIT_HANDSHAKES + RECORD_RESPONSES)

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
    node.variables = build_environment({issuer_keys: {"MIN_FETCH_INTERVAL_MS": 1000}})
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
    async with page(folder, RecordingChromium, Chromium.trust_option(node.policy.tls.chain)) as tab:
        yield tab
        assert not tab.faults


async def keep(seen: Page, word: str) -> None:
    await submit(seen, word=word)
    await seen.shows("#action-form .good")


async def test_each_player_receives_only_its_own_secret(node, tmp_path):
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

        assert await bob.run("/agent.move|message.send/.test(kind.innerText)") is False, "the rules use neither"
        await bob.put("#kind", "")
        await bob.put("#other-kind", "message.send")
        await bob.put("#action-form textarea", json.dumps({"to": "ada", "body": "hello"}))
        await bob.click("#action-form button")
        await ada.shows("#mail li", "bob hello")
        await ada.shows("#kind", "message.send")
        await ada.open(f"{node.url}/#1")
        await ada.shows("#view", "QUINCE")
        await ada.shows("#events li", "quince")

        for seen, own, foreign in ((ada, "quince", "walnuts"), (bob, "walnuts", "quince")):
            received = json.dumps(seen.responses).lower()
            assert own in received
            assert foreign not in received
            assert {path.split("/")[2] for path, _ in seen.responses} == {"player", "socket"}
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


async def test_anonymous_player_switches_agents_and_survives_a_restart(node, tmp_path):
    await node.apply(clients=ClientRules(anonymous="Player", tokens=GRANTS))
    async with browser(node, tmp_path) as seen:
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
        await confirm(seen, "#leave")
        await seen.shows("#view", "SLOE")

        node.end()
        await seen.shows("#state.bad")
        await submit(seen, word="rowan")
        node.start()
        await seen.shows("#state:not(.bad)")
        await seen.shows("#action-form .good")
        await seen.shows("#view", "ROWAN")
        assert await seen.run("events.innerText.match(/kept.*sloe/g).length") == 1


async def test_key_survives_a_reload_during_join_and_its_copy_finds_the_player(node, tmp_path):
    await node.apply(clients=ClientRules(anonymous="Player", tokens=GRANTS))
    key_file = tmp_path / "ned.pem"
    async with browser(node, tmp_path) as seen:
        await seen.call("Page.setDownloadBehavior", behavior="allow", downloadPath=str(tmp_path))
        await seen.open(f"{node.url}/")
        await seen.click("#join-form [type=checkbox]")
        await seen.run(LOSE_RECEIPT)
        await join(seen, "ned")
        await seen.waits_for("Boolean(window.cut)", "the name is registered")
        await until(lambda: key_file.exists() and key_file.stat().st_size, "the key is downloaded")
        await seen.open(f"{node.url}/")
        await seen.shows("#sight-title", "ned")
        assert keys.load(key_file).public_key.hex() == (await read_state(node, "agent/ned"))["public_key"]

        await seen.open("about:blank")
        await seen.call("Storage.clearDataForOrigin", origin=node.url, storageTypes="all")
        await seen.open(f"{node.url}/")
        await seen.put("#join-form input", "typed")
        await seen.give("#join-form [type=file]", unnamed := key_file.rename(tmp_path / "backup.pem"))
        await seen.click("#join-form button")
        await seen.shows("dialog", "backup.pem", "typed")
        await seen.click("dialog button[value=no]")
        await seen.shows("#join-form .bad")
        await seen.give("#join-form [type=file]", unnamed.rename(tmp_path / "ned-2.pem"))
        await seen.click("#join-form button")
        await seen.shows("#details-title", "ned")
        assert await seen.run("who.innerText") == "ned"


@needs_nodejs
async def test_typescript_client_plays_with_a_player_token(node):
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


async def accept_tickets(node: ProtectedNode, key: TicketKey = TICKET_KEY, **issuer: Any) -> None:
    players = PlayerRules(world_name=WORLD, ticket_key=key.public_key, **issuer)
    await node.apply(clients=ClientRules(tokens=GRANTS[:2]), players=players)


def link(node: ProtectedNode, agent_id: str, key: TicketKey = TICKET_KEY) -> str:
    return f"{node.url}/#token={key.issue(WORLD, agent_id, now_ms=now_ms())}"


async def read_state(node: ProtectedNode, key: str) -> dict[str, Any]:
    _, text = await node.request("GET", f"{node.url}/v1/state/{key}", TOKENS["auditors"])
    return json.loads(text)["value"]


async def test_link_keeps_its_player_in_the_game_across_tabs_renewals_and_a_new_key(node, tmp_path):
    await accept_tickets(node)
    async with browser(node, tmp_path) as seen, seen.another_tab() as other:
        await asyncio.gather(seen.open(link(node, "gil")), other.open(link(node, "gil")))
        await keep(other, "date")
        await seen.shows("#view", "DATE")
        assert await seen.run("location.href + Boolean(document.querySelector('#add-agent'))") == f"{node.url}/false"

        await other.open(link(node, "latecomer"))
        await other.shows("#enter-form .bad", "the vault is full")
        await seen.open(f"{node.url}/")
        await seen.shows("#details-title", "gil")
        await keep(seen, "sesame")
        await other.click("#enter-form button")
        await other.shows("#sight-title", "latecomer")
        gil, latecomer = [await read_state(node, f"agent/{name}") for name in ("gil", "latecomer")]
        assert gil["public_key"] != latecomer["public_key"]
        async with seen.another_tab() as new_tab:  # like a restarted browser, it has no session storage
            await new_tab.open(f"{node.url}/")
            await new_tab.shows("#sight-title", "latecomer")
            await confirm(new_tab, "#leave")
            await other.shows("#enter-form", "has left")
            await new_tab.open(f"{node.url}/")
            await new_tab.click("#enter-form button", "Join again")
            await other.shows("#sight-title", "latecomer")

        # The ticket ends after an action was committed, and before its receipt has arrived.
        await seen.run(LOSE_RECEIPT)
        await submit(seen, word="kumquat")
        await seen.waits_for("Boolean(window.cut)", "the action is committed")
        await accept_tickets(node, renewed := TicketKey.generate())
        await seen.run("cut()")
        await seen.shows(PROMPT, "new link")
        renewed_link = link(node, "gil", renewed)
        await other.run(f"location.href = {json.dumps(renewed_link)}")
        await other.shows("#view", "KUMQUAT")
        await seen.shows("#action-form .good")

        await seen.click("#own-key summary")
        await confirm(seen, "#rekey-form button.main")
        await seen.shows("#rekey-form .good")
        new_key = (await read_state(node, "agent/gil"))["public_key"]
        assert new_key != gil["public_key"]
        await seen.shows("#own-key code", new_key)
        await other.run(REKEY_IN_SCRIPT.replace("LINK", renewed_link))
        last_key = await other.waits_for("window.newKey", "the script has replaced the key")
        await seen.shows("#own-key code", last_key)
        await keep(other, "lychee")
        for tab in (seen, other):
            await tab.shows("#view", "LYCHEE")
        await seen.shows("#events li", "lychee")
        assert await seen.run("events.innerText.match(/kept.*(date|kumquat)/g).length") == 2

        await other.open(f"{node.url}/#token={renewed.issue(WORLD, 'gil', now_ms=0)}")
        await other.shows(PROMPT, "expired", "new link")
        await other.open(f"{node.url}/#token={TOKENS['auditors']}")
        await other.click("#events button", "gil has a new key")
        await other.shows("#details", new_key, last_key)
        await verify(other)
        await other.click("#agents > div button", "gil")
        await other.shows("#details tr", "Objects")  # the previous panel also has the key, and a button to verify
        await other.shows("#details code", last_key)
        await verify(other, "value")

        await confirm(seen, "#sign-out")
        await seen.shows(PROMPT)


async def test_player_moves_with_the_key_file_to_a_program_and_another_browser(node, tmp_path):
    await accept_tickets(node)
    (tmp_path / "ca.crt").write_text(node.authority.pem)
    key_file = tmp_path / "lea.pem"

    async def use_download(path: Path, word: str) -> None:
        await until(lambda: path.exists() and path.stat().st_size, "the key is downloaded")
        async with connect(link(node, path.stem), key=path, ca_file=tmp_path / "ca.crt") as agent:
            await agent.act("vault.keep", word=word)

    async with browser(node, tmp_path) as seen:
        await seen.call("Page.setDownloadBehavior", behavior="allow", downloadPath=str(tmp_path))
        await seen.open(link(node, "lea"))
        await seen.click("#key-offer button", "Download key")
        await seen.shows("#key-offer .good")
        await use_download(key_file, "peach")

        await seen.open("about:blank")
        await seen.call("Storage.clearDataForOrigin", origin=node.url, storageTypes="all")
        await seen.open(link(node, "lea"))
        keys.save(keys.generate(), tmp_path / "other.pem")
        for file, shown in (
            (tmp_path / "other.pem", ["#key-file-form .bad", "not the"]),
            (key_file, ["#view", "PEACH"]),
        ):
            await seen.shows("#other-key #key-file-form")
            await seen.give("#key-file-form input", file)
            await seen.click("#key-file-form button")
            await seen.shows(*shown)
        key_file.unlink()
        await seen.open(f"{node.url}/")
        await seen.click("#own-key summary")
        assert not await is_visible(seen, "#key-offer")
        await seen.click("#key-download button", "Download key")
        await use_download(key_file, "pear")

        # The client library stores a key that is not extractable, as the page of release 0.3.0 did.
        await seen.run(f"""void import("./page/client.js")
          .then(({{ connect }}) => connect({{ gateway: "{link(node, "max")}" }})).then(() => (window.done = true))""")
        await seen.waits_for("window.done", "the key is stored")
        await seen.open(link(node, "max"))
        await confirm(seen, "#key-offer button", "Replace and download key")
        await use_download(tmp_path / "max.pem", "plum")
        await seen.shows("#view", "PLUM")


async def test_account_behind_a_sign_on_proxy_waits_for_the_issuer_and_fits_a_phone(node, tmp_path):
    issuer, signing_key = f"http://127.0.0.1:{free_port()}", ec.generate_private_key(ec.SECP256R1())
    settings = {"issuer": issuer, "audience": WORLD, "claims": {"sub": "*"}}
    key_set = json.dumps({"keys": [jwt.algorithms.ECAlgorithm.to_jwk(signing_key.public_key(), as_dict=True)]})

    def issue(expiry: int) -> str:
        claims = {"iss": issuer, "aud": WORLD, "sub": "hal", "exp": expiry, "groups": "g" * 5700}
        return jwt.encode(claims, jwt.Key.load(signing_key, "ES256"))

    token, agent_id = issue(2**32), provider_agent_id(issuer, "hal")
    assert 7500 < len(token) <= 8000
    await accept_tickets(node, **settings)
    async with browser(node, tmp_path) as seen:

        async def add_to_requests(value: str) -> None:
            await seen.call("Network.setExtraHTTPHeaders", headers={"Authorization": f"Bearer {value}"})

        await seen.call("Emulation.setDeviceMetricsOverride", width=360, height=740, deviceScaleFactor=1, mobile=True)
        await seen.call("Network.enable")
        await seen.open(f"{node.url}/#token={token}")
        await seen.shows("#state.bad ~ #more", "signing keys")
        await accept_tickets(node, **settings, issuer_keys=key_set)
        await seen.shows("#details-title", agent_id)
        await confirm(seen, "#sign-out")
        await seen.shows(PROMPT)

        await add_to_requests(token)
        await seen.open(f"{node.url}/")
        await keep(seen, "olive")
        await seen.shows("#events li", agent_id, "olive")
        assert await seen.run("document.documentElement.scrollWidth") == 360
        assert token not in await seen.run("JSON.stringify([localStorage, sessionStorage])")

        await add_to_requests(issue(1))
        await submit(seen, word="papaya")
        await seen.shows("#state.bad ~ #more", "sign in again")
        await add_to_requests(token)
        await seen.shows("#action-form .good")
        await seen.shows("#view", "PAPAYA")


@needs_nodejs
async def test_typescript_client_takes_its_id_from_a_link_and_replaces_its_key(node, tmp_path):
    await accept_tickets(node)
    program = f"""{constants(node)}
const [link, keyFile] = {json.dumps([link(node, "ida"), str(tmp_path / "ida.pem")])};
const [ida, twin] = await Promise.all([1, 2].map(() => connect({{ gateway: link, ca, keyFile }})));
await ida.register();
const shown = [ida, new Prover("", link), await failure(get(link.replace("https", "ftp") + "/v1/status"))];
print([ida.id, inspect(shown, {{ depth: 9 }}).includes(link.split("=")[1])]);
print(await failure(connect({{ gateway: link, ca, keyFile, id: "bob" }})));
print(await failure(new Agent({{ ...ida, gateway: link, ca, id: "bob" }}).register()));
const stranger = await connect({{ gateway: link, ca, keyFile: keyFile + "2" }});
const refusal = await failure(stranger.register());
print([refusal.includes(hex(stranger.publicKey)), refusal.includes("rekey"), await failure(stranger.rekey())]);

const from = (await playerWorld({{ gateway: link, ca }})).height + 1;
async function listen(agent, words = []) {{
  for await (const {{ payload }} of agent.events({{ from, kind: "vault.kept" }}))
    if (words.push(payload.payload.word) === 9) return words.join("");
}}
const heard = listen(ida);
const keep = (agent, words) => [...words].map((word) => agent.act("vault.keep", {{ word }}));
await Promise.all([...keep(ida, "ab"), ida.rekey(), ...keep(ida, "cd"), ida.rekey(), ida.rekey()]);
await Promise.all(keep(ida, "ef"));
await Promise.all(keep(twin, "ghi"));
print([await heard, hex(twin.publicKey) === hex(ida.publicKey), hex(ida.publicKey)]);

const [own, newKey] = [new Agent({{ ...ida, gateway: link, ca }}), await makeKey()];
print(await failure(own.rekey()));
await own.rekey(newKey);
print((await own.view()).views.vault.shouted);
"""
    identity, wrong_id, other_agent, stranger, (heard, has_followed, key), no_store, word = await run(program)
    assert identity == ["ida", False]
    assert "the token is for the agent ida" in wrong_id
    assert other_agent.startswith("AccessDenied | unauthorized | other_agent")
    is_refused_key_shown, advises_rekey, rekey_error = stranger
    assert (is_refused_key_shown, advises_rekey) == (False, True), "a refused key may be a stolen one"
    assert re.search("[0-9a-f]{64}", rekey_error), "the error of rekey has a new public key for the administrator"
    assert (heard, has_followed) == ("abcdefghi", True)
    assert keys.load(tmp_path / "ida.pem").public_key.hex() == key
    assert "newKey: is required" in no_store
    assert word == "I"


@needs_nodejs
async def test_typescript_key_change_survives_a_crash_before_any_write_or_request(node, tmp_path):
    await accept_tickets(node)
    key_file, ticket = tmp_path / "jo.pem", link(node, "jo").partition("=")[2]
    program = f"""{constants(node)}
const jo = await connect({{ gateway, ca, token: "{ticket}", keyFile: "{key_file}" }});
await jo.register();
let stepsLeft = Number(process.env.STEPS);
const [fs, https] = ["fs", "https"].map((name) => process.getBuiltinModule(name));
for (const [module, ...names] of [[fs, "writeFileSync", "renameSync", "linkSync"], [https, "request"]])
  for (const name of names) {{
    const original = module[name];
    module[name] = (...values) => (stepsLeft-- ? original(...values) : process.exit(9));
  }}
await jo.rekey();
"""
    for steps in range(30):
        process = await start(program, STEPS=str(steps))
        await process.communicate()
        assert process.returncode in (0, 9), "the next start has found the valid key"
        if process.returncode == 0:
            break
    assert process.returncode == 0
    assert steps > 6
    assert keys.load(key_file).public_key.hex() == (await read_state(node, "agent/jo"))["public_key"]

    # Python completes a change that was interrupted just before the last step.
    process = await start(program, STEPS=str(steps - 1))
    await process.communicate()
    (tmp_path / "ca.crt").write_text(node.authority.pem)
    async with connect(node.url, agent="jo", key=key_file, token=ticket, ca_file=tmp_path / "ca.crt") as jo:
        assert (await jo.view())["active"]
    assert keys.load(key_file).public_key.hex() == (await read_state(node, "agent/jo"))["public_key"]


@needs_nodejs
async def test_typescript_client_rereads_its_token_file_when_its_requests_are_cut(node, tmp_path):
    await accept_tickets(node)
    token_file, renewed = tmp_path / "token", TicketKey.generate()
    token_file.write_text(link(node, "kay").partition("=")[2])
    program = f"""{constants(node)}
const kay = await connect({{ gateway, ca, keyFile: "{tmp_path / "kay.pem"}" }});
await kay.register();
const {{ height }} = await playerWorld({{ gateway, ca }});
const event = kay.events({{ from: height + 1, kind: "vault.kept" }}).next();
const block = playerWorld({{ gateway, ca, after: height, wait: 30 }});
await kay.view();
await new Promise((resolve) => process.once("SIGUSR2", resolve) && print("waiting"));
await kay.act("vault.keep", {{ word: "nectarine" }});
print([(await event).value.payload.payload.word, (await block).agent_id]);
"""
    process = await start(program, AGENTWORLD_TOKEN_FILE=str(token_file))
    try:
        assert process.stdout is not None
        assert await process.stdout.readline()
        old_ticket = token_file.read_text()
        poll = asyncio.create_task(
            node.request("GET", f"{node.url}/v1/player/world?after={2**40}&wait_s=30", old_ticket)
        )
        await node.request("GET", f"{node.url}/v1/player/world", old_ticket)
        token_file.write_text(link(node, "kay", renewed).partition("=")[2])
        await accept_tickets(node, renewed)
        with contextlib.suppress(aiohttp.ClientError):  # the program's requests are cut no later than this one
            await poll
        process.send_signal(signal.SIGUSR2)
        assert json.loads(await process.stdout.readline()) == ["nectarine", "kay"]
    finally:
        if process.returncode is None:
            process.kill()
        await process.communicate()
