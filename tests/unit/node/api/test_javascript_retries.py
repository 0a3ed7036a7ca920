"""The JavaScript client keeps retrying for as long as a world is paused, and retries the error pages of a proxy."""

import shutil
import subprocess
from pathlib import Path

from agentworld_node.api.page import PAGE_DIR
from tests.prerequisites import needs_nodejs
from tests.unit.node.api.test_typescript_client import FAST_RETRIES

SCRIPT = """
import { get } from "./client.js";
for (const code of ["paused", "busy"]) {
  let asked = 0;
  const error = { code, message: code, retry_after_ms: 10_000 };
  globalThis.fetch = async () => (++asked < 50 ? Response.json({ error }, { status: 503 }) : Response.json("answered"));
  console.log(await get("http://127.0.0.1:1/").catch((failed) => failed.code));
}
"""
PROXY_SCRIPT = """
import { follow, get } from "./client.js";
const NO_ROUTE = [404, "404 page not found\\n"];
async function report(name, pages, failures, operation) {
  let asked = 0;
  globalThis.fetch = async () => {
    const [status, text] = pages[asked % pages.length];
    return ++asked > failures ? Response.json("answered") : new Response(text, { status });
  };
  const outcome = await operation().catch((error) => (/check the URL/.test(error.message) ? "failed" : error));
  console.log(name, outcome, asked);
}
const status = (port) => () => get(`http://127.0.0.1:${port}/v1/status`);
await report("5xx", [[502, "<html>"], [503, "no available server"], [504, ""]], 9, status(1));
await report("cdn", [[521, "error code: 521"], [530, "<html>"]], 2, status(1));
await report("json", [[502, '{"error": {"code": 502, "message": "no upstream"}}']], 2, status(1));
await report("known", [NO_ROUTE], 15, status(1));
await report("alternating", [NO_ROUTE, [503, ""]], 999, status(1));
await report("new", [NO_ROUTE], 3, status(2));
await report("mistyped", [NO_ROUTE], 99, status(3));
await report("stream", [NO_ROUTE], 99, () => follow({ gateway: "http://127.0.0.1:3", from: 1 }).next());
await report("site", [[404, "<html>"]], 99, status(3));
"""
REFUSAL_SCRIPT = """
import { get } from "./client.js";
for (const status of [401, 403, 413, 429, 500]) {
  globalThis.fetch = async () => new Response("<html>", { status });
  const error = await get("http://127.0.0.1:1/v1/status").catch((failed) => failed);
  console.log(error.constructor.name);
}
"""


def run_script(tmp_path: Path, script: str) -> list[str]:
    folder = shutil.copytree(PAGE_DIR, tmp_path / "page")
    (folder / "package.json").write_text('{"type": "module"}')
    (folder / "waits.js").write_text(f"Date.now = () => 0; Math.random = () => 1; {FAST_RETRIES} {script}")
    done = subprocess.run(["node", "waits.js"], cwd=folder, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()


@needs_nodejs
def test_paused_error_is_retried_longer_than_other_errors(tmp_path):
    assert run_script(tmp_path, SCRIPT) == ["answered", "busy"]


@needs_nodejs
def test_error_pages_of_a_proxy_are_retried_and_a_mistyped_url_fails_sooner(tmp_path):
    assert run_script(tmp_path, PROXY_SCRIPT) == [
        "5xx answered 10",
        "cdn answered 3",
        "json answered 3",
        "known answered 16",
        "alternating failed 302",
        "new answered 4",
        "mistyped failed 7",
        "stream failed 7",
        "site failed 1",
    ]


@needs_nodejs
def test_other_error_pages_raise_the_documented_errors(tmp_path):
    assert run_script(tmp_path, REFUSAL_SCRIPT) == ["AccessDenied"] * 2 + ["GatewayError"] * 3
