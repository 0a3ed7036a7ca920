"""Commands ``mcp`` and ``records``: language models as agents, and what they have read and done."""

from __future__ import annotations

import asyncio
import signal
import socket
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Annotated, Any

import typer

from agentworld_client.agent import connect
from agentworld_client.extras import need_extra
from agentworld_client.gateway import GatewayClient
from agentworld_client.records import check
from agentworld_client.system_errors import raise_open_files, reason_of
from agentworld_core.errors import HashMismatch, InvalidField, WrongWorld
from agentworld_core.ordering.rate import RateLimit
from agentworld_node.cli.app import DEFAULT_GATEWAY, NOT_VERIFIED, Answer, Gateway, OutputOption, app, command
from agentworld_node.cli.output import Output, errors, print_error, print_json, print_rows

PATIENCE = 20
"""Seconds for a gateway that does not answer, after which a model is told so."""


@command(app)
async def mcp(
    agents: Annotated[
        list[str], typer.Option("--agent", "-a", metavar="ID", help="The agent; with --http several, also with commas.")
    ],
    *,
    port: Annotated[
        int | None, typer.Option("--http", min=0, max=65535, metavar="PORT", help="Serve on 127.0.0.1; 0: a free port.")
    ] = None,
    key: Annotated[
        Path | None, typer.Option("--key", "-k", metavar="FILE", help="A key file; default: one kept for each agent.")
    ] = None,
    record: Annotated[
        Path | None, typer.Option(metavar="FOLDER", help="Write what each reads and does, with its hash in the ledger.")
    ] = None,
    model: Annotated[str, typer.Option(metavar="NAME", help="Which model plays, for the record.")] = "",
    limit: Annotated[int, typer.Option(min=1, help="Calls a second for each agent; four times as many at once.")] = 5,
    gateway: Gateway = DEFAULT_GATEWAY,
    output: OutputOption = Output.table,
) -> None:
    """Let language models live in a world, by the Model Context Protocol: they look, wait, speak and act.

    Without --http it serves the client that has started it, on standard input and output. With --http it prints its
    address and a token for each agent, and serves until it is interrupted. Agents that are new are registered.
    """
    need_extra("mcp", "mcp")
    from agentworld_client.mcp_server import serving

    names = [name.strip() for some in agents for name in some.split(",")]
    if port is None and len(names) > 1:
        raise InvalidField("can be only one on standard input and output", field="--agent", remedy="add --http 0")
    if model and record is None:
        raise InvalidField("only names the model in a record", field="--model", remedy="add --record FOLDER")
    raise_open_files()
    rate = RateLimit(per_second=limit, burst=4 * limit)
    with ExitStack() as stack:
        listening = None if port is None else stack.enter_context(_listen(port))
        async with (
            connect(gateway, key=key, agents=names, patience=PATIENCE) as found,
            serving(found, record=record, model=model, limit=rate) as server,
        ):
            work = asyncio.create_task(server.on_stdio() if listening is None else server.on_http(listening))
            for number in (signal.SIGINT, signal.SIGTERM):
                asyncio.get_running_loop().add_signal_handler(number, work.cancel)
            if listening is not None:
                _print_tokens(f"http://127.0.0.1:{listening.getsockname()[1]}/mcp", server.tokens, output)
            elif sys.stdin.isatty():
                errors.print("[dim]this waits for an MCP client to write to it; for an address, add --http 0[/]")
            done, _ = await asyncio.wait([work, server.following], return_when=asyncio.FIRST_COMPLETED)
            work.cancel()
            await asyncio.wait([work])
            for task in done:
                if not task.cancelled():
                    task.result()


def _listen(port: int) -> socket.socket:
    try:
        return socket.create_server(("127.0.0.1", port), backlog=2048)
    except OSError as error:
        raise InvalidField(reason_of(error), field="--http", value=port, remedy="use 0 for a free port") from None


def _print_tokens(url: str, tokens: dict[str, str], output: Output) -> None:
    if output is Output.json:
        print_json({"url": url, "tokens": tokens})
    else:
        rows = [(name, url, f"Authorization: Bearer {token}") for name, token in tokens.items()]
        print_rows(["Agent", "Address", "Header"], rows)


@command(app)
async def records(
    files: Annotated[
        list[Path], typer.Argument(metavar="FILE…", help="Files or folders of `agentworld mcp --record`.")
    ],
    gateway: Gateway = DEFAULT_GATEWAY,
    output: OutputOption = Output.table,
) -> Answer:
    """Check records of what models read and did: their hashes, and each action, against the ledger.

    Exit code 4 when a record is not the one that its agent has sealed. Unsealed lines are those behind the last hash.
    """
    found: list[dict[str, Any]] = []
    files = [file for path in files for file in sorted(path.glob("*.jsonl")) or [path]]
    async with GatewayClient(gateway) as client:
        try:
            found += [{"file": str(file), **await check(file, client)} for file in files]
        except OSError as error:
            remedy = "name a file AGENT.jsonl, or a folder that has some"
            raise InvalidField(f"cannot be read: {reason_of(error)}", field=error.filename, remedy=remedy) from None
        except (HashMismatch, WrongWorld) as error:
            print_error(error, output)
            raise typer.Exit(NOT_VERIFIED) from None
    rows = [[one[name] for name in ("file", "agent", "lines", "actions", "unsealed", "object")] for one in found]
    columns = ["File", "Agent", "Sealed lines", "Actions", "Unsealed lines", "Hash in object"]
    return Answer({"records": found}, lambda: print_rows(columns, rows))
