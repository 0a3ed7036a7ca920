"""The TypeScript and JavaScript client, imported by programs that run in Node.js."""

import asyncio
import dataclasses
import json
import re
import shutil
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from agentworld_client import keys
from agentworld_client.agent import connect
from agentworld_client.description import module_refusal
from agentworld_core.codec import encode
from agentworld_core.membership.directory import directory_hash
from agentworld_node.api.page import PAGE_DIR
from tests.prerequisites import needs_nodejs
from tests.readme import code_block
from tests.unit.client.scripted import hang_up, scripted
from tests.unit.core.membership.worlds import first_directory, signed
from tests.unit.core.world.agents import signer

ROOT = Path(__file__).parents[4]
CLIENT = Path("clients/typescript")
# Skip the delays between retries, and advance the clock by them instead.
FAST_RETRIES = """{
  const [realTimeout, realNow] = [setTimeout, Date.now];
  let skippedMs = 0;
  Date.now = () => realNow() + Math.round(skippedMs);
  globalThis.setTimeout = (call, ms, ...values) => {
    if (call.name !== "wake") return realTimeout(call, ms, ...values);
    skippedMs += ms;
    return realTimeout(call, 0);
  };
}"""

pytestmark = [
    pytest.mark.real_time,
    needs_nodejs,
]


def thrown_message(printed: str) -> str:
    """Return the message of the uncaught error in the output of Node.js, without the source line and stack trace."""
    return re.findall(r"^\w*Error(?: \[\w+\])?: (.*)", printed, re.MULTILINE)[0]


async def test_documented_examples_run_against_a_node(node, tmp_path):
    headings = ("Create an agent", "Verify responses with proofs")
    programs = [code_block(heading, "js", page="docs/guides/typescript-agents.md") for heading in headings]
    assert code_block("Quick start", "js", page=f"{CLIENT}/README.md") == programs[0]
    printed = [await run(tmp_path, program.replace("http://127.0.0.1:8080", node.url)) for program in programs]
    block = node.node.ledger.block(node.height)
    assert printed == [(0, "ivy moved in block 2\n"), (0, f"[ 3, 4 ] {block.state_root}\n")]

    program = code_block("Keep and replace a key", "js", page="docs/guides/typescript-agents.md")
    program = program.replace("http://127.0.0.1:8080", node.url).replace("una.pem", str(tmp_path / "una.pem"))
    assert await run(tmp_path, program) == (0, "")
    async with connect(node.url, key=tmp_path / "una.pem", agent="una") as una:
        assert (await una.view())["active"]


async def test_prover_refuses_a_gateway_with_another_genesis(node, tmp_path, text_snapshot):
    async with connect(node.url, key=signer("ada"), agent="ada") as ada:
        await ada.register()
    program = f"""
import {{ Prover }} from "agent-world";
await new Prover("{"0" * 64}", "{node.url}").head();
"""
    status, printed = await run(tmp_path, program)
    assert status == 1
    assert thrown_message(printed) == text_snapshot


@pytest.mark.parametrize("gateway", ["", "localhost:8080"])
async def test_invalid_gateway_address_fails_immediately(tmp_path, gateway, text_snapshot):
    program = f'import {{ follow }} from "agent-world"; await follow({{ gateway: "{gateway}" }}).next();'
    status, printed = await run(tmp_path, program)
    assert status == 1
    assert thrown_message(printed) == text_snapshot


async def test_python_and_javascript_read_each_others_key_files(tmp_path, text_snapshot):
    keys.save(signer("ada"), tmp_path / "ada.pem")
    program = f"""
import {{ readFileSync, writeFileSync }} from "node:fs";
import {{ hex, makeKey, readKey }} from "agent-world";
const {{ pem, publicKey }} = await makeKey();
writeFileSync("{tmp_path}/ivy.pem", pem);
console.log(hex((await readKey(readFileSync("{tmp_path}/ada.pem", "utf8"))).publicKey), hex(publicKey));
await readKey("no key");
"""
    status, printed = await run(tmp_path, program)
    ours = [signer("ada").public_key.hex(), keys.load(tmp_path / "ivy.pem").public_key.hex()]
    assert printed.startswith(" ".join(ours))
    assert status == 1
    assert thrown_message(printed) == text_snapshot


async def test_concurrent_actions_of_an_agent_are_committed_in_call_order(node, tmp_path):
    program = f"""
import {{ Agent, get, makeKey }} from "agent-world";
const ivy = new Agent({{ gateway: "{node.url}", world: "aurora", id: "ivy", ...(await makeKey()) }});
await ivy.act("agent.register", {{ position: [0, 0] }});
await ivy.act("object.create", {{ object_id: "diary", data: "" }});
const deeds = Array.from({{ length: 40 }}, (_, n) => ivy.act("object.update", {{
  object_id: "diary", data: [n, "x".repeat(n % 4 ? 10 : 16000)],
}}));
const places = (await Promise.all(deeds)).map(({{ height, position }}) => height * 1000 + position);
console.log(places.every((place, n) => !n || place > places[n - 1]));
console.log((await get("{node.url}/v1/state/object/diary")).value.data[0]);
"""
    assert await run(tmp_path, program) == (0, "true\n39\n")


async def test_a_refusal_has_a_code_and_an_action_with_unknown_outcome_is_committed_once(node, tmp_path):
    async with scripted(hang_up) as broken:
        program = f"""{FAST_RETRIES}
import {{ ActionNotTaken, Agent, makeKey }} from "agent-world";
const who = {{ world: "aurora", id: "ivy", ...(await makeKey()) }};
const ivy = new Agent({{ gateway: "{node.url}", ...who }});
const refusal = await ivy.act("agent.move", {{ to: [1, 1] }}).catch((error) => error);
console.log(refusal instanceof ActionNotTaken, refusal.code);
const unheard = new Agent({{ gateway: "{broken.url}", ...who }});
const {{ action }} = await unheard.act("agent.register", {{ position: [0, 0] }}).catch((error) => error);
console.log((await ivy.submit(action)).height, (await ivy.submit(action)).height);
"""
        assert await run(tmp_path, program) == (0, "true unauthorized\n1 1\n")


async def test_large_integers_are_exact_in_responses_and_events(tmp_path):
    said = {"gold": 2**60 + 1, "silver": 7}

    async def events(_request: web.Request) -> web.Response:
        data = json.dumps({"height": 1, "events": [{"payload": said}]})
        return web.Response(text=f"event: block\ndata: {data}\n\n", content_type="text/event-stream")

    async def state(_request: web.Request) -> web.Response:
        return web.json_response({"state": said})

    app = web.Application()
    app.add_routes([web.get("/v1/events", events), web.get("/v1/state/modstate/bank", state)])
    async with TestServer(app) as server:
        gateway = server.make_url("")
        program = f"""
import {{ follow, get, toJson }} from "agent-world";
const {{ state }} = await get("{gateway}/v1/state/modstate/bank");
for await (const {{ events }} of follow({{ gateway: "{gateway}", from: 1 }})) {{
  console.log(state, events[0].payload, toJson(state));
  break;
}}
"""
        printed = await run(tmp_path, program)
    read = "{ gold: 1152921504606846977n, silver: 7 }"
    assert printed == (0, f'{read} {read} {{"gold":1152921504606846977,"silver":7}}\n')


async def test_follow_yields_each_block_once_across_broken_streams(tmp_path):
    async def stream(request: web.Request) -> web.StreamResponse:
        start = int(request.query["from"])
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
        await response.prepare(request)
        for height in (start, start + 1):
            data = json.dumps({"height": height, "events": []})
            await response.write(f": alive\n\nid: {height}\nevent: block\ndata: {data}\n\n".encode())
        await response.write(f": alive\nid: {start + 2}\n\n".encode())  # no matching block up to this height
        await response.write(b"id: 9\nevent: block\nda")
        request.transport.close()
        return response

    async with scripted(stream) as server:
        program = f"""
import {{ follow }} from "agent-world";
for await (const {{ height }} of follow({{ gateway: "{server.url}/", from: 5, kind: "lake.*" }})) {{
  console.log(height);
  if (height === 9) break;
}}
"""
        status, printed = await run(tmp_path, program)
    assert (status, printed.split()) == (0, ["5", "6", "8", "9"])
    assert [path for _, path, _ in server.requests] == [f"/v1/events?from={start}&kind=lake.*" for start in (5, 8)]


async def test_retries_stop_after_five_minutes(tmp_path):
    asked: list[str] = []

    async def busy(request: web.Request) -> web.Response:
        asked.append(request.path)
        error = {"message": f"is at height {len(asked)}", "retry_after_ms": 65_000}
        return web.json_response({"error": error}, status=503)

    async with scripted(busy) as server:
        program = f'import {{ get }} from "agent-world"; await get("{server.url}/v1/status");'
        status, printed = await run(tmp_path, FAST_RETRIES + program)
    assert (status, len(asked)) == (1, 5)
    assert "is at height 5" in printed


async def test_key_change_in_an_older_world_names_the_upgrade_and_stores_no_key(tmp_path):
    async with scripted(web.json_response({"world_id": "aurora", "agent_id": "ivy", "rules": 4})) as server:
        program = f"""
import {{ connect }} from "agent-world";
await (await connect({{ gateway: "{server.url}/", keyFile: "{tmp_path}/keys/ivy.pem" }})).rekey();
"""
        _, printed = await run(tmp_path, program)
    assert "spec.governance.rules to 5" in printed
    assert [(file.name, file.stat().st_mode & 0o777) for file in (tmp_path / "keys").iterdir()] == [("ivy.pem", 0o600)]


async def test_an_agent_does_not_register_without_the_gateways_record_of_it(tmp_path):
    async def answer(request: web.Request) -> web.Response:
        if request.path == "/v1/player/world":
            return web.json_response({"world_id": "aurora", "agent_id": "ivy", "rules": 7})
        return web.json_response({"error": {"code": "not_found", "message": "no such route"}}, status=404)

    async with scripted(answer) as server:
        program = f"""
import {{ connect }} from "agent-world";
await (await connect({{ gateway: "{server.url}/", keyFile: "{tmp_path}/keys/ivy.pem" }})).register();
"""
        status, printed = await run(tmp_path, program)
    assert (status, "no such route" in printed, {method for method, _, _ in server.requests}) == (1, True, {"GET"})


async def test_example_server_proxies_only_api_requests_to_its_gateway(tmp_path):
    asked: list[tuple[str, str]] = []

    async def answer(request: web.Request) -> web.Response:
        asked.append((request.path_qs, request.headers["Host"]))
        return web.Response(text="ok")

    app = web.Application()
    app.router.add_get("/{path:.*}", answer)
    package = Path(shutil.copytree(ROOT / CLIENT, tmp_path / "package", ignore=shutil.ignore_patterns("node_modules")))
    async with TestServer(app) as gateway, TestServer(app) as stranger:
        program = package / "examples" / "browser" / "serve.js"
        arguments = (program, str(gateway.make_url("/")), "0")
        process = await asyncio.create_subprocess_exec("node", *arguments, stdout=asyncio.subprocess.PIPE)
        try:
            port = int((await process.stdout.readline()).rpartition(b":")[2])
            other = f"127.0.0.1:{stranger.port}"
            here, theirs = f"127.0.0.1:{port}", f"127.0.0.1:{gateway.port}"
            assert await raw_status(port, "/v1/status?a=1", here) == 200
            wrong = (f"//{other}/v1/status", f"http://{other}/v1/status", "/page/main.js", "/v1/../page/main.js")
            for target in (*wrong, "/v1/%2e%2e/page/main.js", "//", "/v1", f"/\\{other}/v1/"):
                assert await raw_status(port, target, here) in (400, 404), target
            assert await raw_status(port, "/v1/status", "website.example") == 403
        finally:
            process.kill()
            await process.wait()
    assert asked == [("/v1/status?a=1", theirs)]


async def raw_status(port: int, target: str, host: str) -> int:
    """Send a request without normalizing its target, and return the response status."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(f"GET {target} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n".encode())
    status = int((await reader.read()).split()[1])
    writer.close()
    return status


async def run(folder: Path, program: str) -> tuple[int | None, str]:
    """Run a JavaScript program that can import the client, and return its exit code and output."""
    for name in ("package.json", "agentworld.js"):
        shutil.copy(ROOT / CLIENT / name, folder)
    (folder / "program.mjs").write_text(program)
    return await run_nodejs(folder / "program.mjs")


async def run_nodejs(program: Path) -> tuple[int | None, str]:
    """Run a file with Node.js, and return its exit code and its combined stdout and stderr."""
    pipes = {"stdout": asyncio.subprocess.PIPE, "stderr": asyncio.subprocess.STDOUT}
    process = await asyncio.create_subprocess_exec("node", program, **pipes)
    printed, _ = await process.communicate()
    return process.returncode, printed.decode()


async def test_javascript_hashes_directories_like_python_for_any_protocol_version(tmp_path):
    for rules in (0, 3):
        directory = signed(dataclasses.replace(first_directory({"a": 1}), rules=rules, signatures=()), "gov")
        program = f"""
import {{ directoryHash }} from "{PAGE_DIR}/proof.js";
import {{ decode, unhex }} from "{PAGE_DIR}/wire.js";
console.log(directoryHash({{ encoded: decode(unhex("{encode(directory).hex()}")) }}));
"""
        assert await run(tmp_path, program) == (0, f"{directory_hash(directory)}\n")


async def test_javascript_refuses_the_payloads_that_python_refuses(tmp_path):
    text, number = {"type": "string", "minLength": 1, "maxLength": 2}, {"type": "integer", "minimum": 0}
    fields = [
        *({}, text, number, {"type": "boolean"}, {"type": ["integer", "null"], "maximum": 2**60}, {"type": "object"}),
        *({"enum": ["a", 1]}, {"type": "array", "items": text, "minItems": 1, "maxItems": 1}),
        {"type": "object", "additionalProperties": number},
        *({"type": "number", "maximum": 0.75}, {"enum": [0.5, 2]}),
    ]
    values = [0.5, 1.5, None, True, False, 0, 1, -1, 2**60, 2**60 + 1, "", "a", "🦆🦆", "abc", [], ["a"], [1], {}]
    values += [{"a": -1}]
    payloads = [{}, {"a": 1, "constructor": 1}, *({"a": one} for one in values)]
    schemas = [{"properties": {"a": one}, "required": ["a"], "additionalProperties": False} for one in fields]
    worlds = [{"actions": {}, "modules": {"m": {"actions": {"x.y": one}}}} for one in schemas]
    cases = [(world, payload) for world in worlds for payload in payloads]
    program = f"""
import {{ findSchemaViolation }} from "{PAGE_DIR}/payloads.js";
import {{ fromJson }} from "{PAGE_DIR}/wire.js";
for (const [world, payload] of fromJson({json.dumps(json.dumps(cases))}))
  console.log(findSchemaViolation(world, "x.y", payload));
"""
    _, printed = await run(tmp_path, program)
    ours = [module_refusal(world, "x.y", payload) for world, payload in cases]
    assert [one.partition(", not ")[0] for one in printed.splitlines()] == [one.partition(", not ")[0] for one in ours]
