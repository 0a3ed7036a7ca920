"""The TypeScript client against a node process with TLS and access control."""

import asyncio
import dataclasses
import json
import os
from collections.abc import Iterator
from typing import Any

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from agentworld_core.access import ClientRules
from tests.authority import Authority
from tests.browser import AWAIT_HANDSHAKES
from tests.integration.node.protected_node import GRANTS, TOKENS, ProtectedNode, grant
from tests.integration.worlds import SECONDS
from tests.js_packages import ROOT
from tests.prerequisites import needs_nodejs
from tests.unit.node.api.test_typescript_client import FAST_RETRIES
from tests.unit.node.material import registrations
from tests.waiting import until

pytestmark = needs_nodejs

TEAM, AUDITORS = TOKENS["team"], TOKENS["auditors"]
PRELUDE = f"""
import {{ readFileSync }} from "node:fs";
import {{ inspect }} from "node:util";
import {{ Agent, connect, description, follow, get, hex, makeKey, playerWorld, Prover, rows }}
  from "{(ROOT / "clients/typescript/agentworld.js").as_uri()}";
const [team, auditors] = {json.dumps([TEAM, AUDITORS])};
const print = (value) => console.log(JSON.stringify(value));
const failure = (pending) => pending.then(
  () => "no error",
  (error) => [error.constructor.name, error.code, error.reason, error.message].filter(Boolean).join(" | "),
);
"""
# Make submissions over HTTPS fail, so that an action can succeed only over a socket, however slow its handshake is.
FORBID_POST = f"""{AWAIT_HANDSHAKES} {{
  const https = process.getBuiltinModule("https");
  const {{ request }} = https;
  https.request = (...values) => (values.at(-1).method === "POST" ? process.exit(7) : request(...values));
}}"""


@pytest.fixture(scope="module")
def process(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProtectedNode]:
    node = ProtectedNode(tmp_path_factory.mktemp("protected"))
    node.start()
    yield node
    node.end()


@pytest.fixture
async def node(process: ProtectedNode) -> ProtectedNode:
    await process.apply()
    await until(process.is_ready, "the node is ready")
    return process


def constants(node: ProtectedNode) -> str:
    return f"const [gateway, ca] = {json.dumps([node.url, node.authority.pem])};"


async def start(program: str, **environment: str) -> asyncio.subprocess.Process:
    command = ("node", "--input-type=module", "--eval", PRELUDE + program)
    return await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE, env=os.environ | environment)


async def run(program: str, **environment: str) -> list[Any]:
    """Run a program that must succeed, and return the values that it has printed."""
    process = await start(program, **environment)
    try:
        printed, _ = await asyncio.wait_for(process.communicate(), SECONDS)
    finally:
        if process.returncode is None:
            process.kill()
    assert process.returncode == 0
    return [json.loads(line) for line in printed.splitlines()]


@pytest.mark.parametrize("source", ["options", "environment"])
async def test_every_request_carries_the_token_and_trusts_the_ca(node, tmp_path, source):
    (tmp_path / "ca.crt").write_text("\ufeff" + node.authority.pem.replace("\n", "\r\n"))
    environment = {"AGENTWORLD_TOKEN": f"Bearer {TEAM}\n", "AGENTWORLD_CA_FILE": str(tmp_path / "ca.crt")}
    environment["AGENTWORLD_GATEWAY"] = node.url
    program = f"""{constants(node)} {FORBID_POST}
const credentials = {"{ token: team, ca }" if source == "options" else "{}"};
const {{ world_id: world, genesis_hash: genesis }} = await get(`${{gateway}}/v1/status`, credentials);
const me = new Agent({{ gateway, world, id: "{source}", ...credentials, ...(await makeKey()) }});
const {{ height }} = await me.act("agent.register", {{ position: [3, 4] }});
print((await new Prover(genesis, gateway, credentials).value("agent/{source}", height)).value.position);
print("agent.move" in (await description({{ gateway, ...credentials }})).actions);
print((await rows({{ gateway, module: "none", table: "none", ...credentials }}).next()).done);
for await (const {{ outcomes }} of follow({{ gateway, from: height, ...credentials }})) {{
  print(outcomes[0].actor);
  break;
}}
print((inspect(me) + JSON.stringify(me)).includes(team));
"""
    printed = await run(program, **(environment if source == "environment" else {}))
    assert printed == [[3, 4], True, True, source, False]


async def test_denial_is_neither_a_refused_nor_a_lost_action(node):
    program = f"""{constants(node)} {FAST_RETRIES}
const who = {{ gateway, ca, world: "aurora", id: "denied", ...(await makeKey()) }};
const register = (token) => new Agent({{ ...who, token }}).act("agent.register", {{ position: [0, 0] }});
const unreadable = () => readFileSync("/no/such/file");
for (const token of [undefined, "wrong-0123456789abcdef", auditors, "two words", unreadable])
  print(await failure(register(token)));
print(await failure(get(`${{gateway}}/v1/audit`, {{ token: team, ca }})));
print(await failure(follow({{ gateway, ca, from: 1 }}).next()));
const me = new Agent({{ ...who, token: team }});
print(await failure(me.act("agent.move", {{ to: [1, 1] }})));
print((await me.submit((await register(auditors).catch((error) => error)).action)).ok);
"""
    missing, wrong, reader, malformed, unreadable, internal, stream, unregistered, is_resubmitted = await run(program)
    assert missing.startswith("AccessDenied | unauthenticated | missing_token")
    assert "role Submit" in missing
    assert "AGENTWORLD_TOKEN" in missing
    assert wrong.startswith("AccessDenied | unauthenticated | invalid_token")
    assert reader.startswith("AccessDenied | unauthorized | insufficient_role")
    assert "role Submit" in reader
    assert malformed.startswith("AccessDenied | unauthenticated | malformed_token")
    assert "two words" not in malformed
    assert unreadable.startswith("AccessDenied | unauthenticated | token_unavailable")
    assert internal.startswith("AccessDenied | unauthorized | internal_route")
    assert stream.startswith("AccessDenied | unauthenticated | missing_token")
    assert unregistered.startswith("ActionNotTaken | unauthorized"), "this HTTP 403 concerns the agent's key"
    assert is_resubmitted


async def test_stream_survives_a_rotation_and_ends_with_a_revocation(node, tmp_path):
    token_file, rotated = tmp_path / "token", "rotated-0123456789abcdef"
    token_file.write_text(f"{AUDITORS}\n")
    program = f"""{constants(node)} {FAST_RETRIES}
async function watch() {{
  for await (const {{ outcomes }} of follow({{ gateway, ca, from: 1 }})) print(outcomes[0]?.actor ?? "");
}}
print(await failure(watch()));
"""
    process = await start(program, AGENTWORLD_TOKEN_FILE=str(token_file))

    async def wait_for_line(prefix: str) -> None:
        assert process.stdout is not None
        while not json.loads(await asyncio.wait_for(process.stdout.readline(), SECONDS)).startswith(prefix):
            pass

    async def register_and_see(prefix: str) -> None:
        async with node.client_with(TEAM) as client:
            await client.submit(registrations(1, prefix=prefix)[1], wait=True)
        await wait_for_line(prefix)

    try:
        await register_and_see("before")
        await node.apply(clients=ClientRules(tokens=(*GRANTS, grant("auditors", "Read", rotated))))
        token_file.write_text(rotated)
        # Once the node has cut another stream with the old token, it has cut that of the program too.
        headers = {"Accept": "text/event-stream", "Authorization": f"Bearer {AUDITORS}"}
        async with (
            aiohttp.ClientSession(headers=headers) as session,
            session.get(f"{node.url}/v1/events", ssl=node.trust) as stream,
        ):
            await node.apply(clients=ClientRules(tokens=(GRANTS[0], grant("auditors", "Read", rotated))))
            with pytest.raises(aiohttp.ClientError):
                await stream.read()
        await register_and_see("after")
        await node.apply(clients=ClientRules(tokens=GRANTS[:1]))
        await wait_for_line("AccessDenied | unauthenticated | invalid_token")
        assert await asyncio.wait_for(process.wait(), SECONDS) == 0
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()


async def test_token_function_is_asked_again_once_after_a_denial(node):
    program = f"""{constants(node)}
const tokens = ["stale-0123456789abcdef"];
print((await get(`${{gateway}}/v1/status`, {{ ca, token: async () => tokens.pop() ?? team }})).world_id);
let calls = 0;
print(await failure(get(`${{gateway}}/v1/status`, {{ ca, token: () => `wrong-0123456789-${{calls++}}` }})));
print(calls);
"""
    world_id, denial, calls = await run(program)
    assert (world_id, calls) == ("aurora", 3)
    assert denial.startswith("AccessDenied")


async def test_certificate_is_always_verified(node, tmp_path):
    program = f"""{constants(node)}
for (const other of ["", {json.dumps(Authority().pem)}, "ca.crt", undefined])
  print(await failure(follow({{ gateway, token: team, ca: other }}).next()));
"""
    system, other, path, missing = await run(program, AGENTWORLD_CA_FILE=str(tmp_path / "missing"))
    for untrusted in (system, other):
        assert "certificate is not trusted" in untrusted
        assert "AGENTWORLD_CA_FILE" in untrusted
    assert "ca: contains no certificate" in path
    assert "AGENTWORLD_CA_FILE: cannot read the file (ENOENT)" in missing

    await node.apply(tls=node.authority.issue(["gateway.example"]))
    (mismatch,) = await run(f"{constants(node)} print(await failure(description({{ gateway, token: team, ca }})));")
    assert "host name" in mismatch

    intermediate = Authority(node.authority)
    issued = intermediate.issue()
    await node.apply(tls=dataclasses.replace(issued, chain=issued.chain + intermediate.pem))
    options = f"{{ gateway, token: team, ca: {json.dumps(intermediate.pem)} }}"
    (outcome,) = await run(f"{constants(node)} print(await description({options}).then(() => 'ok', String));")
    assert outcome == "ok"


async def test_token_reaches_neither_the_target_of_a_redirect_nor_the_host_of_a_share_link():
    received: list[tuple[str, str | None]] = []

    async def record(request: web.Request) -> web.Response:
        received.append((request.path, request.headers.get("Authorization")))
        return web.json_response("answered")

    async def redirect(_request: web.Request) -> web.Response:
        raise web.HTTPTemporaryRedirect(other.make_url("/target"))

    async def deny(_request: web.Request) -> web.Response:
        return web.Response(status=403, text="<h1>Forbidden</h1>")

    other_app, proxy_app = web.Application(), web.Application()
    other_app.router.add_get("/{path:.*}", record)
    proxy_app.add_routes([web.get("/moved", redirect), web.get("/v1/events", deny)])
    async with TestServer(other_app) as other, TestServer(proxy_app) as proxy:
        program = f"""
print(await failure(get("{proxy.make_url("/moved")}", {{ token: team }})));
print(await failure(follow({{ gateway: "{proxy.make_url("/")}", from: 1 }}).next()));
print(await get("{proxy.make_url("/moved")}", {{ token: "" }}));
print(await get("{other.make_url("/invite/secret/v1/status")}", AbortSignal.timeout(60_000)));
"""
        redirected, denied, *answers = await run(program, AGENTWORLD_TOKEN=TEAM)
    assert "redirected" in redirected
    assert denied.startswith("AccessDenied | unauthorized")
    assert answers == ["answered"] * 2
    assert received == [("/target", None), ("/invite/secret/v1/status", None)]
