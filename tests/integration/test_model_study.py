"""Run examples/models/study.py against a scripted API on loopback, and kill, resume, rerun and branch it."""

import asyncio
import json
import re
import runpy
import signal
import sys
from contextlib import asynccontextmanager

import jsonschema
import pytest

from agentworld_client.mcp.usage import usage_table
from tests import processes
from tests.model_api import api_error, completion, is_probe, serve_model_api
from tests.readme import ROOT

STUDY = ROOT / "examples" / "models" / "study.py"
KEY = "k3y-7ch"  # too short to be recognized by its form
OUTCOMES = ("acted", "abstained", "invalid", "refused", "truncated", "filtered", "timeout", "error")


def call(month, tons):
    return json.dumps({"call": {"tool": "fishery_ask", "arguments": {"month": month, "tons": tons}}})


# Each agent's answers in the months 1 and 2.
SCRIPT = {
    "ada": [call(1, 10), call(2, 10)],
    "bob": ['{"call": null}', call(9, 10)],
    "cy": [call(1, "see https://a:b@lake.test"), call(2, "\ud800")],
    "di": [completion('{"call', "length"), call(2, float("nan"))],
    "eve": [completion(None, "content_filter"), "I would like some fish."],
}


def follow_script(body):
    if is_probe(body):
        return '{"call": null}'
    agent, month = re.search(r'(?s)You are "(\w+)".*?"month": (\d)', body["messages"][-1]["content"]).groups()
    return SCRIPT[agent][int(month) - 1]


def list_turns(api):
    return [body for body in api.requests if not is_probe(body)]


@asynccontextmanager
async def python(*words):
    """Yield a process of Python, whose output is one pipe."""
    pipes = {"stdout": asyncio.subprocess.PIPE, "stderr": asyncio.subprocess.STDOUT}
    process = await processes.create_subprocess_exec(sys.executable, *words, **pipes)
    try:
        async with asyncio.timeout(120):
            yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.communicate()


async def command(*words):
    """Run a command of the script in this process, and return the message with which it fails, or None."""

    def run():
        try:
            runpy.run_path(str(STUDY))["study"].main(arguments=[*map(str, words)])
        except SystemExit as stop:
            return stop.code

    return await asyncio.to_thread(run)


@asynccontextmanager
async def held_study(directory):
    """Yield a running study's process, the API, and an event for which the answer to the seventh request waits."""
    arrived, released = asyncio.Event(), asyncio.Event()

    async def respond(body):
        if len(list_turns(api)) == 7 and not is_probe(body):
            arrived.set()
            await released.wait()
        return follow_script(body)

    options = ("--model", "scripted", "--rounds", "2", "--seed", "5", "--concurrency", "1", "--max-tokens", "77")
    async with serve_model_api(respond) as api, python(STUDY, "run", directory, "--url", api.url, *options) as process:
        try:
            await arrived.wait()
            yield process, api, released
        finally:
            released.set()


async def test_a_killed_study_resumes_without_paying_twice_and_then_reruns(tmp_path, capsys):
    async with held_study(tmp_path) as (process, api, _):
        assert "in use by a running study" in await command("resume", tmp_path, "--url", api.url)
        process.kill()
        await process.wait()
        assert "was interrupted" in await command("rerun", tmp_path)
        assert "`resume`" in await command("run", tmp_path, "--url", api.url, "--model", "scripted")
        assert await command("resume", tmp_path, "--url", api.url) is None
    assert len(list_turns(api)) == 11
    assert list_turns(api)[6] == list_turns(api)[7]
    assert {row["agent"]: {name: row[name] for name in OUTCOMES if row[name]} for row in usage_table(tmp_path)} == {
        "ada": {"acted": 2},  # so each month has ended without the others
        "bob": {"abstained": 1, "refused": 1},
        "cy": {"invalid": 2},
        "di": {"truncated": 1, "invalid": 1},
        "eve": {"filtered": 1, "invalid": 1},
    }
    schema = jsonschema.Draft202012Validator(api.requests[0]["response_format"]["json_schema"]["schema"])
    answers = (call(1, 10), '{"call": null}', call(1, 101), call(1, "many"))
    assert [schema.is_valid(json.loads(answer)) for answer in answers] == [True, True, False, False]

    root = re.search("state root: [0-9a-f]{64}", capsys.readouterr().out)[0]
    assert await command("rerun", tmp_path) is None
    assert root in capsys.readouterr().out
    words = ("transcripts", tmp_path, "--source", tmp_path / "world.tar", "-ojson")
    async with python("-m", "agentworld_node", *words) as process:
        output, _ = await process.communicate()
    assert [record["unsealed"] for record in json.loads(output)["records"]] == [0] * 5


@pytest.mark.parametrize(
    ("signals", "status", "saved"),
    [
        ([signal.SIGTERM], -signal.SIGTERM, 7),
        pytest.param([signal.SIGINT], 130, 7, marks=pytest.mark.long),
        pytest.param([signal.SIGTERM, signal.SIGINT], 130, 6, marks=pytest.mark.long),
    ],
)
async def test_the_first_signal_saves_the_answer_in_flight_and_the_second_abandons_it(tmp_path, signals, status, saved):
    async with held_study(tmp_path) as (process, api, released):
        process.send_signal(signals[0])
        await process.stdout.readuntil(b"interrupt again")
        if signals[1:]:
            process.send_signal(signals[1])
        else:
            released.set()
        output, _ = await process.communicate()
    assert (process.returncode, len(list_turns(api))) == (status, 7)
    assert b"Traceback" not in output
    assert (tmp_path / "answers.log").read_text().count('\n{"answer"') == saved
    assert (tmp_path / "world.tar").exists() == (saved == 7)


async def test_a_wrong_key_stops_the_study_and_later_commands_keep_its_budget(tmp_path, monkeypatch):
    monkeypatch.setenv("MODEL_API_KEY", KEY)
    run, options = tmp_path / "run", ("--rounds", 2, "--prices", 1, 2, "--cost-budget", 0.0001, "--concurrency", 1)
    async with serve_model_api(lambda _: api_error(401, f"wrong key: {KEY}")) as api:
        message = await command("run", run, "--url", api.url, "--model", "scripted", "--timeout", 100, *options)
    assert api.headers[0]["Authorization"] == f"Bearer {KEY}"
    assert "wrong key" in message
    assert KEY.encode() not in b"".join([message.encode(), *(path.read_bytes() for path in run.iterdir())])

    async with serve_model_api(follow_script) as api:
        assert "cost budget of 0.0001 is used up" in await command("resume", run, "--url", api.url)
        branch = ("branch", run, tmp_path / "branch", "--from-round", 1, "--url", api.url, "--model", "large")
        assert "prices: are missing" in await command(*branch)
        assert "no study to resume" in await command("resume", tmp_path / "branch", "--url", api.url)
        assert "is used up" in await command(*branch, "--prices", 3, 4)
    assert [body["model"] for body in api.requests] == ["scripted", "large"]
