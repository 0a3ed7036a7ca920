"""Run the manual's recipes for agent frameworks against the MCP server and a scripted model, all on loopback.

The frameworks need conflicting versions of ``mcp``, so each gets a virtual environment in build/frameworks.
"""

from __future__ import annotations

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
from tests.readme import ROOT, code_block

pytestmark = pytest.mark.long

PAGE = "docs/guides/agent-frameworks.md"
REQUIREMENTS = {
    "Pydantic AI": ["pydantic-ai-slim[openai,mcp]==2.84.*"],
    "OpenAI Agents SDK": ["openai-agents==0.30.*"],
    "LangChain": ["langchain==1.7.*", "langchain-openai==1.8.*", "langchain-mcp-adapters==0.3.2"],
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


def install(heading: str) -> Path:
    """Install a recipe's packages, and return the interpreter that has them."""
    environment = ROOT / "build" / "frameworks" / heading.split(maxsplit=1)[0].lower()
    python = environment / "bin" / "python"
    if not python.exists():
        subprocess.run([sys.executable, "-m", "venv", environment], check=True, timeout=120)
    command = [python, "-m", "pip", "install", "--quiet", "--no-compile", *REQUIREMENTS[heading]]
    subprocess.run(command, check=True, timeout=450)
    return python


@asynccontextmanager
async def scripted_model():
    """Serve OpenAI's chat API with a model that follows SCRIPT. Yield its base URL and the requests that it gets."""
    requests = []

    async def complete(request):
        requests.append(await request.json())
        turn, message = len(requests) - 1, {"role": "assistant", "content": "The script has ended."}
        if turn < len(SCRIPT):
            function = {"name": SCRIPT[turn][0], "arguments": json.dumps(SCRIPT[turn][1])}
            message |= {"content": None, "tool_calls": [{"id": f"c{turn}", "type": "function", "function": function}]}
        choice = {"index": 0, "message": message, "finish_reason": "tool_calls" if turn < len(SCRIPT) else "stop"}
        usage = {"prompt_tokens": 1, "completion_tokens": 1, "total_tokens": 2}
        completion = {"id": f"r{turn}", "object": "chat.completion", "created": 1, "model": "gpt-4o", "usage": usage}
        return web.json_response(completion | {"choices": [choice]})

    app = web.Application()
    app.router.add_post("/v1/chat/completions", complete)
    async with TestServer(app, host="127.0.0.1") as server:
        yield str(server.make_url("/v1")), requests


def texts_of(request, *roles):
    contents = [message["content"] for message in request["messages"] if message["role"] in roles]
    return [text if isinstance(text, str) else "".join(part["text"] for part in text) for text in contents]


@pytest.mark.parametrize("heading", REQUIREMENTS)
async def test_recipe_plays_the_fishery(heading, tmp_path):
    python = await asyncio.to_thread(install, heading)
    recipe = code_block("Start the MCP server", "python", page=PAGE) + code_block(heading, "python", page=PAGE)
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
            "LANGSMITH_TRACING": "false",
            "LANGSMITH_ENDPOINT": model_url,
            "OTEL_SDK_DISABLED": "true",
        }
        options = {"env": environment, "cwd": tmp_path, "capture_output": True, "text": True, "timeout": 140}
        done = await asyncio.to_thread(subprocess.run, [python, "-c", recipe], **options)
    assert (done.returncode, done.stdout) == (0, "The script has ended.\n"), done.stderr
    assert server.instructions in "".join(texts_of(requests[-1], "system", "developer"))
    look, *refusals, waited, asked, lake = texts_of(requests[-1], "tool")
    assert "The fish that are left double" in look
    assert ["month 9 is not open" in refusal for refusal in refusals] == [True, True]
    assert '"my_ask": null' in waited
    assert asked.startswith("Committed")
    assert '"my_ask": 10' in lake
