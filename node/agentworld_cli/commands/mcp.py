"""The ``agentworld mcp`` command, which lets language models act as agents through the Model Context Protocol."""

from __future__ import annotations

import asyncio
import ipaddress
import re
import signal
import sys
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Annotated

import typer

from agentworld_cli.app import app, command
from agentworld_cli.formats import Output, print_json
from agentworld_cli.options import DEFAULT_GATEWAY, Gateway, OutputOption
from agentworld_cli.output import errors, print_rows
from agentworld_cli.own_agent import require_agent_of_token
from agentworld_client.agent import ConnectedAgent, connect
from agentworld_client.gateway import GatewayClient
from agentworld_client.mcp.token_directory import TokenDirectory
from agentworld_client.mcp.tokens import current_token, renew_token
from agentworld_client.player import identify_world
from agentworld_core.errors import InvalidField
from agentworld_core.ordering.rate import RateLimit
from agentworld_util.clock import monotonic_ms
from agentworld_util.extras import need_extra
from agentworld_util.os_errors import raise_open_file_limit

DEFAULT_HOST = "127.0.0.1"
GATEWAY_TIMEOUT_SECONDS = 20
"""How long to retry an unreachable gateway before the model receives an error."""

AgentIds = Annotated[
    list[str] | None,
    typer.Option(
        "--agent",
        "-a",
        metavar="ID",
        help="The agent's ID. With --http, repeat the option or separate several IDs with commas."
        " Default: the agent of the player token.",
    ),
]
HttpPort = Annotated[
    int | None,
    typer.Option(
        "--http",
        min=0,
        max=65535,
        metavar="PORT",
        help="Serve HTTP on this port. Use 0 for any free port.",
    ),
]
Host = Annotated[
    str, typer.Option(metavar="ADDRESS", help="The IP address to listen on. Any but loopback requires --tokens.")
]
AllowedHosts = Annotated[
    list[str] | None,
    typer.Option(
        metavar="NAME",
        help="A host name that clients use in the URL, such as a Service. Repeat it or separate names with commas.",
    ),
]
TokenDir = Annotated[
    Path | None,
    typer.Option(
        "--tokens",
        metavar="DIR",
        help="Read each agent's token from the file DIR/ID, follow changes of the files, and print no tokens.",
    ),
]
KeyFile = Annotated[
    Path | None,
    typer.Option("--key", "-k", metavar="FILE", help="A private key file. Default: a stored key for each agent."),
]
TranscriptDir = Annotated[
    Path | None,
    typer.Option(
        metavar="DIR", help="Write each agent's transcript to this directory, and store its hash in the ledger."
    ),
]
ModelName = Annotated[str, typer.Option(metavar="NAME", help="The name of the model, to be noted in the transcript.")]
CallRate = Annotated[
    int,
    typer.Option(
        "--rate-limit", min=1, help="Tool calls per second for each agent, with bursts of four times as many."
    ),
]
RefusalsAsResults = Annotated[
    bool, typer.Option("--refusals-as-results", help="Return a refusal as a normal result, not as a tool error.")
]
ToolPatterns = Annotated[
    list[str] | None,
    typer.Option(
        metavar="PATTERN",
        help="Offer only these tools, such as look,town_*. A leading - excludes, as in -speak. Default: all tools.",
    ),
]
Renew = Annotated[
    bool,
    typer.Option("--renew", help="Revoke the agents' tokens and print new tokens. Without --http, exit afterward."),
]


@command(app)
async def mcp(
    agents: AgentIds = None,
    *,
    port: HttpPort = None,
    host: Host = DEFAULT_HOST,
    allow_host: AllowedHosts = None,
    token_dir: TokenDir = None,
    key: KeyFile = None,
    record: TranscriptDir = None,
    model: ModelName = "",
    limit: CallRate = 5,
    refusals_as_results: RefusalsAsResults = False,
    tools: ToolPatterns = None,
    renew: Renew = False,
    gateway: Gateway = DEFAULT_GATEWAY,
    output: OutputOption = Output.table,
) -> None:
    """Run a Model Context Protocol (MCP) server through which language models act as agents.

    The server offers tools to look, wait, speak and act. Without --http, it serves the client that started it, over
    standard input and output. With --http, it prints its address and a token for each agent, and serves until
    interrupted. New agents are registered automatically.

    There are two kinds of token. The agents' tokens (--tokens, --renew) admit models to this server. The server itself
    finds the token of your local world. For another world, it needs a gateway token with the role Player or Submit in
    AGENTWORLD_TOKEN or AGENTWORLD_TOKEN_FILE. Models never see that token. They see only what the rules show.
    A player token, or a player's link as --gateway, serves the one agent that it names.

    Examples:
        agentworld mcp --agent ada
        agentworld mcp --agent ada,bob --http 0 --record transcripts
        agentworld mcp --agent ada --tools='-speak,-object_*'
        agentworld mcp --agent ada --http 8000 --host 0.0.0.0 --allow-host mcp.example.com --tokens /tokens
    """
    need_extra("mcp", "mcp")
    from agentworld_client.mcp.server import listen, serving, url_of

    names = _split_commas(agents or [])
    if port is None:
        _check_stdio_options(names, renew=renew, has_http_options=bool(host != DEFAULT_HOST or allow_host or token_dir))
    _check_combinations(model=model, record=record, renew=renew, token_dir=token_dir)
    hosts = _parse_hosts(host, allow_host or [], has_tokens=token_dir is not None)
    names = names or [await _fetch_agent_of_token(gateway)]
    tokens = None if token_dir is None else TokenDirectory(token_dir, sorted(set(names)), now_ms=monotonic_ms())
    raise_open_file_limit()
    rate = RateLimit(per_second=limit, burst=4 * limit)
    async with AsyncExitStack() as stack:
        listener = None if port is None else stack.enter_context(listen(port, field="--http", host=host))
        connected_agents = await stack.enter_async_context(
            connect(gateway, key=key, agents=names, patience=GATEWAY_TIMEOUT_SECONDS)
        )
        if renew:
            for agent in connected_agents:
                renew_token(agent)
            if listener is None:
                await _print_renewed_tokens(connected_agents, output)
                return
        # A stdio client waits for the response to `initialize`, which must not depend on a block being committed.
        server = await stack.enter_async_context(
            serving(
                connected_agents,
                record=record,
                model=model,
                limit=rate,
                refusals_as_results=refusals_as_results,
                wait_to_join=listener is not None,
                tools=None if tools is None else _split_commas(tools),
            )
        )
        server_task = asyncio.create_task(
            server.on_stdio() if listener is None else server.on_http(listener, tokens=tokens, allowed_hosts=hosts)
        )
        for signal_number in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(signal_number, server_task.cancel)
        if listener is None:
            _print_stdio_hint()
        elif token_dir is None:
            _print_tokens(url_of(listener), server.tokens, output)
        else:
            _print_token_files(url_of(listener), {name: str(token_dir / name) for name in names}, output)
        await _until_first_ends(server_task, server.following)


async def _fetch_agent_of_token(gateway: str) -> str:
    async with GatewayClient(gateway) as client:
        return require_agent_of_token(await identify_world(client), field="--agent")


def _split_commas(values: list[str]) -> list[str]:
    return [name.strip() for value in values for name in value.split(",")]


def _check_stdio_options(names: list[str], *, renew: bool, has_http_options: bool) -> None:
    """Raise InvalidField for options that need --http."""
    if len(names) > 1 and not renew:
        raise InvalidField(
            "must name a single agent when serving over standard input and output",
            field="--agent",
            remedy="add --http 0",
        )
    if has_http_options:
        raise InvalidField("is required by --host, --allow-host and --tokens", field="--http", remedy="add --http PORT")


def _check_combinations(*, model: str, record: Path | None, renew: bool, token_dir: Path | None) -> None:
    """Raise InvalidField for an option that needs or excludes another one."""
    if model and record is None:
        raise InvalidField("is used only in transcripts", field="--model", remedy="add --record DIR")
    if renew and token_dir is not None:
        raise InvalidField("cannot be combined with --tokens", field="--renew", remedy="change the token files instead")


def _parse_hosts(host: str, allow_host: list[str], *, has_tokens: bool) -> list[str]:
    """Validate --host and --allow-host, and return the names that a request's Host header may have."""
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        remedy = "use 127.0.0.1 for this machine only, or 0.0.0.0 for all IPv4 addresses"
        raise InvalidField("must be an IP address", field="--host", value=host, remedy=remedy) from None
    if not address.is_loopback and not has_tokens:
        message = "requires --tokens, because generated tokens would be printed to the server's log"
        raise InvalidField(message, field="--host", value=host, remedy="add --tokens DIR, with one file per agent")
    names = _split_commas(allow_host)
    for name in names:
        if not re.fullmatch(r"[\w.-]+|\[[0-9a-fA-F:.]+\]", name):
            remedy = "give the exact name without a scheme or port, such as mcp.example.com"
            raise InvalidField("must be a host name", field="--allow-host", value=name, remedy=remedy)
    return [*names, f"[{address}]" if address.version == 6 else str(address)]


async def _until_first_ends(server_task: asyncio.Task[None], follower_task: asyncio.Task[None]) -> None:
    """Wait until either task ends, then stop ``server_task``. If the task that ended has failed, raise its error."""
    done, _ = await asyncio.wait([server_task, follower_task], return_when=asyncio.FIRST_COMPLETED)
    server_task.cancel()
    await asyncio.wait([server_task])
    for task in done:
        if not task.cancelled():
            task.result()


async def _print_renewed_tokens(agents: list[ConnectedAgent], output: Output) -> None:
    key_scope = (await agents[0].client.player_world())["key_scope"]
    tokens = {agent.id: current_token(agent, key_scope) for agent in agents}
    if output is Output.json:
        print_json({"tokens": tokens})
    else:
        print_rows(["Agent", "Header"], [(name, f"Authorization: Bearer {token}") for name, token in tokens.items()])


def _print_stdio_hint() -> None:
    if sys.stdin.isatty():
        errors.print(
            "waiting for an MCP client on standard input; to serve over HTTP instead, add --http 0", style="dim"
        )


def _print_token_files(url: str, files: dict[str, str], output: Output) -> None:
    if output is Output.json:
        print_json({"url": url, "token_files": files})
    else:
        print_rows(["Agent", "Address", "Token file"], [(name, url, path) for name, path in files.items()])


def _print_tokens(url: str, tokens: dict[str, str], output: Output) -> None:
    if output is Output.json:
        print_json({"url": url, "tokens": tokens})
    else:
        rows = [(name, url, f"Authorization: Bearer {token}") for name, token in tokens.items()]
        print_rows(["Agent", "Address", "Header"], rows)
