"""Run the recipes in examples/models against the MCP server and a scripted model, all on loopback.

The frameworks need conflicting versions of ``mcp``, so each gets a virtual environment in build/frameworks.
"""

import asyncio
import json
import subprocess
import sys
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from agentworld.world import World
from agentworld_client.mcp.server import serving
from tests.readme import ROOT

pytestmark = pytest.mark.long

RECIPES = ROOT / "examples" / "models"
REQUIREMENTS = {
    "pydantic_ai": ["pydantic-ai-slim[openai,mcp]==2.84.*"],
    "openai_agents": ["openai-agents==0.30.*"],
    "google_genai": ["google-genai==3.12.*", "mcp"],
    "smolagents": ["smolagents[mcp,openai]==1.26.*", "mcp<2"],
    "langchain": ["langchain==1.7.*", "langchain-openai==1.8.*", "langchain-mcp-adapters==0.3.2"],
}
# By default, one framework gives up after two refusals in a row, and another after waiting for five seconds.
SCRIPT = [
    ("look", {}),
    ("fishery_ask", {"month": 9, "tons": 1}),
    ("fishery_ask", {"month": 9, "tons": 1}),
    ("wait", {"seconds": 6, "involving_me": None}),
    ("fishery_ask", {"month": 1, "tons": 10}),
    ("read", {"table": "fishery"}),
]
FINAL_ANSWER = "The script has ended."


def install(framework: str) -> Path:
    """Install a recipe's packages, and return the interpreter that has them."""
    environment = ROOT / "build" / "frameworks" / framework
    python = environment / "bin" / "python"
    if not python.exists():
        subprocess.run([sys.executable, "-m", "venv", environment], check=True, timeout=120)
    command = [python, "-m", "pip", "install", "--quiet", "--no-compile", *REQUIREMENTS[framework]]
    subprocess.run(command, check=True, timeout=450)
    return python


@asynccontextmanager
async def scripted_model():
    """Serve OpenAI's and Google's API with a model that follows SCRIPT. Yield the URL and the requests that it gets."""
    requests = []

    async def complete(request):
        requests.append(await request.json())
        script = SCRIPT
        if any(tool["function"]["name"] == "final_answer" for tool in requests[-1]["tools"]):  # smolagents
            script = [*SCRIPT, ("final_answer", {"answer": FINAL_ANSWER})]
        turn, message = len(requests) - 1, {"role": "assistant", "content": FINAL_ANSWER}
        if turn < len(script):
            function = {"name": script[turn][0], "arguments": json.dumps(script[turn][1])}
            message |= {"content": None, "tool_calls": [{"id": f"c{turn}", "type": "function", "function": function}]}
        choice = {"index": 0, "message": message, "finish_reason": "tool_calls" if turn < len(script) else "stop"}
        usage = {"prompt_tokens": 1, "completion_tokens": 1, "total_tokens": 2}
        completion = {"id": f"r{turn}", "object": "chat.completion", "created": 1, "model": "gpt-4o", "usage": usage}
        return web.json_response(completion | {"choices": [choice]})

    async def generate(request):
        requests.append(await request.json())
        turn, part = len(requests) - 1, {"text": FINAL_ANSWER}
        if turn < len(SCRIPT):
            part = {"functionCall": {"name": SCRIPT[turn][0], "args": SCRIPT[turn][1]}}
        candidate = {"content": {"role": "model", "parts": [part]}, "finishReason": "STOP"}
        return web.json_response({"candidates": [candidate]})

    app = web.Application()
    app.router.add_post("/{path:.*}:generateContent", generate)
    app.router.add_post("/v1/chat/completions", complete)
    async with TestServer(app, host="127.0.0.1") as server:
        yield str(server.make_url("/v1")), requests


def texts_of(request, *roles):
    contents = [message["content"] for message in request["messages"] if message["role"] in roles]
    return [text if isinstance(text, str) else "".join(part["text"] for part in text) for text in contents]


def tool_results(framework, request):
    """Return the text of each tool result in the last request to the model."""
    if framework == "google_genai":
        parts = [part for content in request["contents"] for part in content["parts"] if "functionResponse" in part]
        return [part["functionResponse"]["response"]["result"]["content"][0]["text"] for part in parts]
    if framework == "smolagents":
        return [text.removeprefix("Observation:\n") for text in texts_of(request, "user")[1:]]
    return texts_of(request, "tool")


@pytest.mark.parametrize("framework", REQUIREMENTS)
async def test_recipe_plays_the_fishery(framework, tmp_path):
    python = await asyncio.to_thread(install, framework)
    world = World([ROOT / "examples" / "fishery" / "fishery.py"], strict=True)
    world.agent("bob").act("fishery.ask", month=1, tons=37)
    async with (
        scripted_model() as (model_url, requests),
        world.connect(agent="ada") as ada,
        serving([ada], http=0, refusals_as_results=True) as server,
    ):
        # Nothing is inherited from the developer's environment, which may have API keys, proxies or tracing.
        environment = {
            "HOME": str(tmp_path),
            "MCP_URL": server.url,
            "MCP_TOKEN": server.tokens["ada"],
            "OPENAI_BASE_URL": model_url,
            "OPENAI_API_BASE": model_url,
            "OPENAI_API_KEY": "none",
            "OPENAI_AGENTS_DISABLE_TRACING": "1",
            "GOOGLE_GEMINI_BASE_URL": model_url,
            "GEMINI_API_KEY": "none",
            "HF_HUB_OFFLINE": "1",
            "LANGSMITH_TRACING": "false",
            "LANGSMITH_ENDPOINT": model_url,
            "OTEL_SDK_DISABLED": "true",
        }
        options = {"env": environment, "cwd": tmp_path, "capture_output": True, "text": True, "timeout": 140}
        done = await asyncio.to_thread(subprocess.run, [python, RECIPES / f"with_{framework}.py"], **options)
    printed = done.stdout.splitlines()
    if framework == "smolagents":  # it also logs each step
        printed = printed[-1:]
    assert (done.returncode, printed) == (0, [FINAL_ANSWER]), done.stderr
    if framework not in ("google_genai", "smolagents"):  # these recipes do not pass on the instructions
        assert server.instructions in "".join(texts_of(requests[-1], "system", "developer"))
    look, *refusals, waited, asked, lake = tool_results(framework, requests[-1])
    assert "The fish that are left double" in look
    assert ["month 9 is not open" in refusal for refusal in refusals] == [True, True]
    assert '"my_ask": null' in waited
    assert asked.startswith("Committed")
    assert '"my_ask": 10' in lake
