"""Let language models play the fishery in rounds, and repeat the run from its transcripts without a model.

    python study.py run DIRECTORY --url http://127.0.0.1:8081/v1 --model NAME
    python study.py rerun DIRECTORY

The URL is that of any OpenAI-compatible API. If it needs a key, set MODEL_API_KEY.

Each request carries the tools' schemas as ``response_format``, so that even a weak model makes valid calls. If the API
does not accept that, every turn ends with HTTP 400; change the request. If turns end with "the answer is not JSON",
raise --max-tokens. A prompt has the result of the agent's last call and of ``look``, and no longer history.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import random
import sys
import tempfile
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import aiohttp
from mcp import Client

from agentworld.world import World
from agentworld_client.audit.archive import ArchiveSource
from agentworld_client.mcp.notes import redact
from agentworld_client.mcp.server import WorldServer, serving
from agentworld_client.mcp.usage import usage_table

RULES = Path(__file__).parents[1] / "fishery" / "fishery.py"
AGENTS = ["ada", "bob", "cy", "di", "eve"]
ACTIONS = ["fishery_ask"]
ROUND_MS = 60_000  # the rules end a month after 60 beats, even if a fisher has not asked
TASK = 'Answer in JSON with one call, as in {"call": {"tool": NAME, "arguments": {...}}}, or abstain: {"call": null}.'

Ask = Callable[[str, dict[str, Any]], Awaitable[dict[str, Any]]]
"""Takes an agent and a request for its model. Returns `answer` and `usage`, or `error` and `failure`."""


class Player:
    """One agent, with an MCP server that records its transcript."""

    def __init__(self, name: str, server: WorldServer, client: Client):
        self.name, self.server, self.client = name, server, client
        self.last_result = ""

    async def take_turn(self, ask: Ask, settings: dict[str, Any], **details: Any) -> None:
        """Show the world to the model, make the call that it answers with, and note the turn."""
        tools = [tool for tool in (await self.client.list_tools()).tools if tool.name != "look"]
        menu = [f"{tool.name}: {tool.description} {json.dumps(tool.input_schema['properties'])}" for tool in tools]
        messages = [
            {"role": "system", "content": "\n".join([self.client.instructions, "Your tools:", *menu, TASK])},
            {"role": "user", "content": f"{self.last_result}\n{await self.call('look', {})}".strip()},
        ]
        request = {"messages": messages, "response_format": build_response_format(tools), **settings}
        reply = await ask(self.name, request)
        self.last_result = ""
        if "failure" not in reply:
            try:
                call = parse_call(reply.get("answer"))
            except ValueError as error:
                reply |= {"failure": "invalid", "error": str(error)}
            else:
                self.last_result = await self.call(*call) if call else ""
        self.server.note(self.name, **request, **reply, **details)
        summary = reply.get("error") or f"{reply['answer']} {self.last_result}"
        printable = "".join(filter(str.isprintable, " ".join(summary.split())))
        print(f"round {details['round']}, {self.name}: {printable:.200}", flush=True)

    async def call(self, tool: str, arguments: dict[str, Any]) -> str:
        """Call a tool. The server ends every call after 55 seconds."""
        return (await self.client.call_tool(tool, arguments)).content[0].text


def build_response_format(tools: list[Any]) -> dict[str, Any]:
    """Build the schema of an answer. The model's server then generates only text that fits a tool's schema."""

    def closed(properties: dict[str, Any]) -> dict[str, Any]:
        return {"type": "object", "properties": properties, "required": [*properties], "additionalProperties": False}

    calls = [
        closed({"tool": {"type": "string", "enum": [tool.name]}, "arguments": closed(tool.input_schema["properties"])})
        for tool in tools
    ]
    schema = closed({"call": {"anyOf": [*calls, {"type": "null"}]}})
    return {"type": "json_schema", "json_schema": {"name": "turn", "strict": True, "schema": schema}}


def parse_call(answer: str | None) -> tuple[str, dict[str, Any]] | None:
    """Return the tool and the arguments in an answer, or None for an abstention. Raise ValueError for other text."""
    try:
        parsed = json.loads(answer or "")
        json.dumps(parsed, allow_nan=False, ensure_ascii=False).encode()  # MCP cannot carry NaN or half a character
    except (ValueError, RecursionError):
        raise ValueError("the answer is not JSON") from None
    match parsed:
        case {"call": None}:
            return None
        case {"call": {"tool": str(tool), "arguments": dict(arguments)}}:
            return tool, arguments
    raise ValueError("the answer is not a call")


async def play(directory: Path, ask: Ask, *, model: str, seed: int, rounds: int, settings: dict[str, Any]) -> str:
    """Play the rounds, write the transcripts and the world's archive to a directory, and return the state root."""
    world, order = World([RULES], seed=seed, beat_ms=1_000, strict=True), random.Random(seed)
    try:
        async with AsyncExitStack() as stack:
            players = []
            for name in AGENTS:
                agent = await stack.enter_async_context(world.connect(agent=name))
                server = await stack.enter_async_context(
                    serving([agent], record=directory, model=model, tools=["look", *ACTIONS])
                )
                players.append(Player(name, server, await stack.enter_async_context(Client(server))))
            for number in range(1, rounds + 1):
                for player in order.sample(players, len(players)):
                    # With one seed for all turns, agents that see the same would all give the same answer.
                    sampling = settings | {"seed": order.randrange(2**31)}
                    await player.take_turn(ask, sampling, round=number, study={"seed": seed, "settings": settings})
                world.step(ms=ROUND_MS)
                if world.view(AGENTS[0])["views"]["fishery"]["over"]:
                    break
    finally:  # the transcripts of an interrupted run can be verified too
        world.export(directory / "world.tar")
    return world.state_root


async def request_answer(http: aiohttp.ClientSession, url: str, body: dict[str, Any]) -> dict[str, Any]:
    """Send one request to the model. A failure is returned and not raised, so that the round continues."""
    try:
        async with http.post(f"{url.rstrip('/')}/chat/completions", json=body, allow_redirects=False) as response:
            text = await response.text()
        if response.status != 200:
            return {"failure": "error", "error": f"HTTP {response.status}: {text}"}
        completion = json.loads(text)
    except TimeoutError:
        return {"failure": "timeout", "error": f"no answer within {http.timeout.total:g} seconds"}
    except (aiohttp.ClientError, ValueError, RecursionError) as error:
        return {"failure": "error", "error": f"{type(error).__name__}: {error}"}
    reply: dict[str, Any] = {}
    match completion:
        case {"usage": {"prompt_tokens": int(read), "completion_tokens": int(written)}} if min(read, written) >= 0:
            reply["usage"] = {"input_tokens": read, "output_tokens": written}
    match completion:
        case {"choices": [{"message": {"refusal": str(refusal)}}, *_]} if refusal:
            return reply | {"failure": "refused", "error": f"the model refuses: {refusal}"}
        case {"choices": [{"message": {"content": str() | None as answer}}, *_]}:
            return reply | {"answer": answer}
    return reply | {"failure": "error", "error": f"the response is not a chat completion: {text}"}


async def run(options: argparse.Namespace) -> None:
    """Run the study with a model, and print the table of its usage."""
    if options.directory.exists() and (options.directory.is_file() or any(options.directory.iterdir())):
        sys.exit(f"{options.directory} is not an empty directory; choose a new one for each run")
    options.directory.mkdir(parents=True, exist_ok=True)
    key = os.environ.get("MODEL_API_KEY", "").strip()
    headers = {"Authorization": f"Bearer {key}"} if key else {}
    async with aiohttp.ClientSession(headers=headers, timeout=aiohttp.ClientTimeout(total=options.timeout)) as http:

        async def ask(agent: str, request: dict[str, Any]) -> dict[str, Any]:
            reply = await request_answer(http, options.url, {"model": options.model, **request})
            if key and "error" in reply:  # servers quote a key that they reject, and redact() misses a short one
                reply["error"] = reply["error"].replace(key, "[redacted]")
            # The transcript stores no credentials, so a rerun could not repeat a call that had them.
            return {name: redact(value) if isinstance(value, str) else value for name, value in reply.items()}

        settings = {"temperature": options.temperature, "max_tokens": options.max_tokens}
        root = await play(
            options.directory, ask, model=options.model, seed=options.seed, rounds=options.rounds, settings=settings
        )
    rows = usage_table(options.directory, prices={options.model: options.prices} if options.prices else None)
    columns = [name for name in rows[0] if name != "model" and "without" not in name]
    for cells in [columns, *([row[name] for name in columns] for row in rows)]:
        texts = [f"{cell:.6f}" if isinstance(cell, float) else str(cell) for cell in cells]
        print("  ".join(text.rjust(len(name)) for text, name in zip(texts, columns, strict=True)))
    print(f"state root: {root}")


async def rerun(options: argparse.Namespace) -> None:
    """Play again with the recorded answers. The state holds the transcripts' hashes, so the root covers them too."""
    notes, model = {}, ""
    for name in AGENTS:
        header, *lines = map(json.loads, (options.directory / f"{name}.jsonl").read_text().splitlines())
        notes[name], model = [line["note"] for line in lines if "note" in line], header["model"]
    rounds = min(map(len, notes.values()))
    if not rounds:
        sys.exit(f"{options.directory} has no complete round")
    study = notes[AGENTS[0]][0]["study"]

    async def ask(agent: str, request: dict[str, Any]) -> dict[str, Any]:
        note = notes[agent].pop(0)
        return {name: note[name] for name in ("answer", "usage", "error", "failure") if name in note}

    with ArchiveSource(options.directory / "world.tar") as archive:
        recorded = (await archive.tip()).state_root
    with tempfile.TemporaryDirectory() as scratch:
        root = await play(Path(scratch), ask, model=model, rounds=rounds, **study)
        files = [Path(scratch, f"{name}.jsonl") for name in AGENTS]
        changed = [file.name for file in files if file.read_bytes() != (options.directory / file.name).read_bytes()]
    if root != recorded:
        sys.exit(
            f"the rerun ends with the state root {root}, but the run ended with {recorded}: the rules, this program or"
            " a transcript has changed, or the run was interrupted"
        )
    if changed:
        sys.exit(f"changed after the run: {', '.join(changed)}")
    print(f"state root: {root}, as in the recorded run")


def positive(text: str) -> int:
    """Parse an integer of at least 1. aiohttp would take a timeout of 0 to mean that it may wait forever."""
    if int(text) < 1:
        raise argparse.ArgumentTypeError("must be at least 1")
    return int(text)


def main() -> None:
    """Parse the command line, and run the command."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    commands = parser.add_subparsers(required=True)
    first, second = commands.add_parser("run", help=run.__doc__), commands.add_parser("rerun", help=rerun.__doc__)
    for command, function in ((first, run), (second, rerun)):
        command.add_argument("directory", type=Path, help="holds the transcripts and the archive world.tar")
        command.set_defaults(function=function)
    first.add_argument("--url", required=True, help="the address of the API, without /chat/completions")
    first.add_argument("--model", required=True, help="the name of the model")
    first.add_argument("--seed", type=int, default=1, help="for the world, the order of turns and the model")
    first.add_argument("--rounds", type=positive, default=12)
    first.add_argument("--timeout", type=positive, default=60, help="the seconds that a model has for an answer")
    first.add_argument("--temperature", type=float, default=0.7)
    first.add_argument("--max-tokens", type=positive, default=100, help="the longest answer")
    first.add_argument("--prices", type=float, nargs=2, metavar=("INPUT", "OUTPUT"), help="per million tokens")
    options = parser.parse_args()
    try:
        asyncio.run(options.function(options))
    except OSError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
