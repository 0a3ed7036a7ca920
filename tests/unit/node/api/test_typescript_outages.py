"""The TypeScript client waits out outages and late tokens, and neither loses, repeats nor reorders an action."""

import asyncio
import itertools
import json
from pathlib import Path

import jwt
import pytest

from agentworld_client.access.links import add_audiences
from tests.prerequisites import needs_nodejs
from tests.socket_proxy import socket_proxy
from tests.unit.node.api.test_typescript_client import FAST_RETRIES, run
from tests.unit.node.api.test_typescript_socket import NO_BACKOFF, PRELUDE, executed_messages

pytestmark = [pytest.mark.real_time, needs_nodejs]

FAILURES = ("502", "503", "504", "429", "cut", "half")
# For programs that replace `fetch`, and so open no connection.
MOCKED = f"""{FAST_RETRIES}
import assert from "node:assert/strict";
import {{ AccessDenied, Agent, follow, get, makeKey, OutcomeUnknown }} from "agent-world";
const gateway = "http://127.0.0.1:1";
const denial = {{ code: "unauthenticated", reason: "invalid_token", message: "was withdrawn" }};
const deny = () => Response.json({{ error: denial }}, {{ status: 401 }});
"""


async def succeeds(folder: Path, program: str) -> None:
    assert await asyncio.wait_for(run(folder, program), 120) == (0, "")


@pytest.mark.parametrize(
    "faults",
    [
        {"handshake": ["503"], "post": [*FAILURES, None]},
        {"handshake": ["strip"], "response": [*FAILURES, None]},
        {"action": [None, None, "cut"], "result": [None, "half"], "post": ["cut", "429", None]},
        {"action": ["1007", "1009"]},
    ],
    ids=["before forwarding", "after forwarding", "both routes", "refused messages"],
)
async def test_actions_pass_a_failing_proxy_once_and_in_order(node, tmp_path, faults):
    cycles = {stage: itertools.cycle(kinds) for stage, kinds in faults.items()}
    async with socket_proxy(node.node.http_port, lambda stage, _: next(cycles.get(stage, iter(())), None)) as proxy:
        program = f'const gateway = "{proxy.url}"; {FAST_RETRIES} {NO_BACKOFF} {PRELUDE} await write(40);'
        await succeeds(tmp_path, program)
    assert await executed_messages(node) == list(range(40))
    assert proxy.seen["action"] <= 41, "no action is sent on a second socket"


async def test_malformed_action_and_size_limit_do_not_fail_a_whole_batch(node, tmp_path):
    program = f"""const gateway = "{node.url}"; delete process.getBuiltinModule; {PRELUDE}
const realFetch = fetch;
globalThis.fetch = async (url, options) =>
  options.body?.length > 1500 ? new Response("<html>", {{ status: 413 }}) : realFetch(url, options);
await Promise.all([
  ivy.act("agent.move", {{ to: [1, 1] }}),
  assert.rejects(ivy.submit({{ id: "junk", bytes: Uint8Array.of(1) }}), {{ code: /./ }}),
  assert.rejects(ivy.act("message.send", {{ to: "ivy", body: "x".repeat(1500) }}), {{ code: "too_large" }}),
  write(12),
]);
"""
    await succeeds(tmp_path, program)
    assert await executed_messages(node) == list(range(12))


async def test_every_kind_of_request_waits_out_an_outage(node, tmp_path):
    program = f"""{FAST_RETRIES}
import {{ connect, follow, get, Prover }} from "agent-world";
const [gateway, realFetch] = ["{node.url}", fetch];
const refuse = () => Promise.reject(new TypeError("refused"));
const cut = () => new Response(new ReadableStream({{ pull: (body) => body.error(new TypeError("terminated")) }}));
const page = (status) => () => new Response("<html>", {{ status }});
const answers = [refuse, refuse, page(429), page(502), cut, realFetch];
let calls = 0;
globalThis.fetch = async (...values) => answers[calls++ % answers.length](...values);
const ivy = await connect({{ gateway, id: "ivy", keyFile: "{tmp_path}/ivy.pem" }});
await ivy.register();
await ivy.rekey();
await ivy.view();
await new Prover((await get(`${{gateway}}/v1/status`)).genesis_hash, gateway).head();
for (const stream of [ivy.events({{ from: 1 }}), follow({{ gateway, from: 1 }})]) for await (const _ of stream) break;
"""
    await succeeds(tmp_path, program)


async def test_waiting_actions_fail_together_after_a_long_outage_or_a_withdrawal(tmp_path):
    program = """
delete process.getBuiltinModule;
const ivy = new Agent({ gateway, world: "aurora", id: "ivy", token: "old", ...(await makeKey()) });
const actions = await Promise.all([1, 2, 3].map((x) => ivy.sign("agent.move", { to: [x, 0] })));
for (const [respond, type] of [[() => new Response("", { status: 503 }), OutcomeUnknown], [deny, AccessDenied]]) {
  const bodies = [];
  globalThis.fetch = (_, { body }) =>
    bodies.push(Buffer.from(body)) && new Promise((resolve) => setImmediate(resolve)).then(respond);
  const errors = await Promise.all(actions.map((action) => ivy.submit(action).catch((error) => error)));
  assert(errors.every((error, n) => error instanceof type && error.action === actions[n]));
  assert(bodies.every((body) => body.includes(actions[0].bytes)), "no action is sent without the first");
}
"""
    await succeeds(tmp_path, MOCKED + program)


async def test_action_is_not_signed_again_while_the_original_may_be_executed(tmp_path):
    program = """
delete process.getBuiltinModule;
const ivy = new Agent({ gateway, world: "aurora", id: "ivy", ...(await makeKey()) });
const refuse = (code, waiting) =>
  Response.json({ error: { code, waiting, message: code, retryable: false } }, { status: 409 });
for (const [answers, ahead, expected] of [
  [[refuse("receipt_pruned")], 9, ["committed", 2]],
  [[new Response("", { status: 502 }), refuse("receipt_pruned")], 9, ["receipt_pruned", 1]],
  [[refuse("nonce_used", "rival")], 9, ["committed", 1]],
  [[refuse("nonce_used")], 0, ["committed", 1]],
  [Array.from({ length: 99 }, () => refuse("nonce_used")), 9, ["nonce_used", 21]],
]) {
  const versions = new Set();
  globalThis.fetch = async (_, { body }) => {
    if (!body) return Response.json({ next_nonce: ivy.nonce + ahead });
    versions.add(body.join());
    return answers.shift() ?? Response.json({ status: "committed", ok: true });
  };
  const { status, code } = await ivy.submit(await ivy.sign("agent.leave", {})).catch((error) => error);
  assert.deepEqual([status ?? code, versions.size], expected);
}
"""
    await succeeds(tmp_path, MOCKED + program)


async def test_refusal_has_its_reason(tmp_path):
    program = """
delete process.getBuiltinModule;
const ivy = new Agent({ gateway, world: "aurora", id: "ivy", ...(await makeKey()) });
const error = { code: "set_aside", reason: "earlier_action" };
globalThis.fetch = async () => Response.json({ error: { ...error, message: "no", retryable: false } }, { status: 422 });
await assert.rejects(ivy.submit(await ivy.sign("agent.leave", {})), error);
"""
    await succeeds(tmp_path, MOCKED + program)


async def test_late_token_is_awaited_and_a_withdrawn_one_is_final(tmp_path):
    program = """
let [valid, requests] = ["old", 0];
globalThis.fetch = async (_, { headers }) =>
  ++requests && headers.Authorization === `Bearer ${valid}` ? Response.json("ok") : deny();
const read = (token) => get(`${gateway}/v1/status`, { token });
await read("old");
valid = "new";
const tokens = ["old", "old", "", "old", "new"];
assert.equal(await read(() => (tokens.length > 1 ? tokens.shift() : tokens[0])), "ok");
await assert.rejects(read(() => "old"), denial);
await assert.rejects(follow({ gateway, token: "old" }).next(), denial);
assert.equal(requests, 5);
"""
    await succeeds(tmp_path, MOCKED + program)


async def test_share_link_gets_the_token_of_the_environment_only_if_it_names_its_audience(tmp_path):
    plain = f"http://127.0.0.1:1/invite/secret.{'A' * 43}"
    link = add_audiences(plain, ["zürich", "town"])
    one, several, other, none = (
        jwt.encode({"aud": aud}, jwt.Key.from_secret("k" * 32)) for aud in ("zürich", [1, "town"], "bank", None)
    )
    cases = [(link, one, True), (link, several, True), (plain, one, False)]
    cases += [(link, token, False) for token in (other, none, "opaque")]
    program = f"""
globalThis.fetch = async (_, {{ headers }}) => Response.json("Authorization" in headers);
for (const [link, token, isSent] of {json.dumps(cases)}) {{
  Object.assign(process.env, {{ AGENTWORLD_TOKEN: token, AGENTWORLD_GATEWAY: link }});
  assert.equal(await get(`${{link}}/v1/status`), isSent, token);
}}
"""
    await succeeds(tmp_path, MOCKED + program)


async def test_the_token_of_the_environment_goes_only_to_its_gateway(tmp_path):
    program = """
import { description } from "agent-world";
globalThis.fetch = async (_, { headers }) => Response.json("Authorization" in headers);
process.env.AGENTWORLD_TOKEN = "token-of-aurora";
const getsToken = (gateway) => get(`${gateway}/v1/status`);
assert.equal(await getsToken("http://localhost:8080"), true);
assert.equal(await getsToken("https://a.example"), false);
assert.equal(await description({ gateway: "https://a.example" }), true);
assert.equal(await getsToken("https://a.example"), true);
await description({ gateway: "https://b.example", token: "token-of-b" });
assert.equal(await getsToken("https://b.example"), false);
assert.equal(await get("https://a.example/other/page.json"), false);

process.env.AGENTWORLD_GATEWAY = "https://c.example/aurora/, 127.0.0.1:9000";
for (const gateway of ["https://C.example:443/aurora", "http://localhost:9000", "https://127.0.0.1:9000"])
  assert.deepEqual([await getsToken(gateway), await description({ gateway })], [true, true], gateway);
const others = ["https://a.example", "https://c.example/aurora2", "http://c.example:443/aurora", "http://localhost:8080"];
for (const gateway of others)
  assert.deepEqual([await getsToken(gateway), await description({ gateway })], [false, false], gateway);
"""
    await succeeds(tmp_path, MOCKED + program)
