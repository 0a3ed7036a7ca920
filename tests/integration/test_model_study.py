"""Run examples/models/study.py as a process against a scripted model on loopback, and rerun it without the model."""

from __future__ import annotations

import asyncio
import json
import os
import re
import shutil
import sys
from contextlib import asynccontextmanager

import jsonschema
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from agentworld_client.mcp.usage import usage_table
from tests.readme import ROOT

pytestmark = pytest.mark.slow

STUDY = ROOT / "examples" / "models" / "study.py"
KEY = "k3y-7ch"  # too short for redact(), so the study must remove it
OUTCOMES = ("acted", "abstained", "invalid", "refused", "timeout", "error")


def call(month, tons):
    return json.dumps({"call": {"tool": "fishery_ask", "arguments": {"month": month, "tons": tons}}})


# Each agent's behavior in the rounds 1 to 3. A text is the model's answer.
SCRIPT = {
    "ada": [call(1, 10), call(2, 10), call(3, 10)],
    "bob": ['{"call": null}', call(9, 10), "refusal"],
    "cy": ["I would like some fish.", call(2, "see https://a:b@lake.test"), call(3, "\ud800")],
    "di": ["silence", call(2, 5), call(3, float("nan"))],
    "eve": ["unauthorized", "web page", "disconnect"],
}


@asynccontextmanager
async def scripted_model():
    """Serve OpenAI's chat API with a model that follows SCRIPT. Yield its base URL and each request with its agent."""
    requests, ended = [], asyncio.Event()

    async def complete(request):
        body = await request.json()
        agent = re.search(r'You are "(\w+)"', body["messages"][-1]["content"])[1]
        step = SCRIPT[agent][sum(name == agent for name, _ in requests)]
        requests.append((agent, body))
        if step == "unauthorized":
            return web.Response(status=401, text=f"wrong key: {request.headers['Authorization'].split()[1]}")
        if step == "silence":
            await ended.wait()
        if step == "disconnect":
            request.transport.abort()
        if step == "web page":
            return web.Response(text="<html>")
        message = {"content": None, "refusal": "I cannot help."} if step == "refusal" else {"content": step}
        usage = {"prompt_tokens": 300, "completion_tokens": 20}
        return web.json_response({"choices": [{"message": message}], "usage": usage})

    app = web.Application()
    app.router.add_post("/v1/chat/completions", complete)
    async with TestServer(app, host="127.0.0.1") as server:
        try:
            yield str(server.make_url("/v1")), requests
        finally:
            ended.set()


async def python(*words, **variables):
    """Run Python, and return its exit code and its output."""
    pipes = {"stdout": asyncio.subprocess.PIPE, "stderr": asyncio.subprocess.STDOUT}
    process = await asyncio.create_subprocess_exec(sys.executable, *words, env=os.environ | variables, **pipes)
    try:
        async with asyncio.timeout(120):
            output, _ = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    return process.returncode, output.decode()


async def test_failing_models_do_not_stop_the_study_and_a_rerun_gives_the_same_state_root(tmp_path):
    run = tmp_path / "run"
    async with scripted_model() as (url, requests):
        options = ("--url", url, "--model", "scripted", "--rounds", "3", "--timeout", "5", "--prices", "1", "2")
        code, output = await python(STUDY, "run", run, *options, MODEL_API_KEY=KEY)
    assert code == 0, output

    rows = usage_table(run)
    assert {row["agent"]: {name: row[name] for name in OUTCOMES if row[name]} for row in rows} == {
        "ada": {"acted": 3},  # so each month has ended without the others
        "bob": {"abstained": 1, "refused": 2},
        "cy": {"invalid": 3},
        "di": {"timeout": 1, "acted": 1, "invalid": 1},
        "eve": {"error": 3},
    }
    assert [row["input_tokens"] for row in rows] == [900, 900, 900, 600, 0]
    assert len({tuple(name for name, _ in requests[start : start + 5]) for start in (0, 5, 10)}) > 1
    schema = jsonschema.Draft202012Validator(requests[0][1]["response_format"]["json_schema"]["schema"])
    answers = (call(1, 10), '{"call": null}', call(1, 101), call(1, "many"))
    assert [schema.is_valid(json.loads(answer)) for answer in answers] == [True, True, False, False]
    texts = output + "".join(path.read_text() for path in run.glob("*.jsonl"))
    assert "wrong key" in texts
    assert KEY not in texts

    code, verified = await python("-m", "agentworld_node", "transcripts", run, "--source", run / "world.tar", "-ojson")
    assert code == 0, verified
    assert [record["unsealed"] for record in json.loads(verified)["records"]] == [0] * 5

    code, repeated = await python(STUDY, "rerun", run)
    assert code == 0, repeated
    assert re.search("state root: [0-9a-f]{64}", output)[0] in repeated

    changed = shutil.copytree(run, tmp_path / "changed") / "ada.jsonl"
    changed.write_text(changed.read_text().replace(r"\"tons\": 10}", r"\"tons\": 11}"))
    code, repeated = await python(STUDY, "rerun", changed.parent)
    assert code == 1
    assert "but the run ended with" in repeated
