"""A Model Context Protocol (MCP) server through which language models act as agents. It needs the ``mcp`` extra.

A model gets the tools ``look``, ``wait``, ``read`` and ``speak``, and one tool for each kind of action that it may
take, unless a study selects fewer. The tool list is updated when the world's modules change. Clients connect over
standard input and output, or over HTTP with one bearer token per agent. ``serving`` is the entry point.
"""

from __future__ import annotations

import asyncio
import errno
import hmac
import json
import logging
import secrets
import socket
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Coroutine, Sequence
from concurrent.futures import Future
from contextlib import AbstractContextManager, AsyncExitStack, asynccontextmanager, nullcontext
from importlib import metadata
from pathlib import Path
from typing import Any, Literal

import uvicorn
from mcp.server.auth.middleware.bearer_auth import AuthenticatedUser
from mcp.server.auth.provider import AccessToken
from mcp.server.lowlevel import NotificationOptions, Server
from mcp.server.stdio import stdio_server
from mcp.server.subscriptions import InMemorySubscriptionBus, ListenHandler, ToolsListChanged
from mcp.server.transport_security import TransportSecuritySettings
from mcp.types import CallToolResult, ListToolsResult, TextContent, Tool, ToolAnnotations

from agentworld_client.agent import ConnectedAgent
from agentworld_client.errors import ActionNotTaken, GatewayError, GatewayUnreachable, OutcomeUnknown, is_denied
from agentworld_client.mcp.http_guard import HttpGuard
from agentworld_client.mcp.in_process import is_in_process
from agentworld_client.mcp.notes import build_note
from agentworld_client.mcp.player import READ_ONLY_TOOLS, Player
from agentworld_client.mcp.quoting import quoted_in_full
from agentworld_client.mcp.token_directory import TokenDirectory
from agentworld_client.mcp.tokens import current_token
from agentworld_client.mcp.toolset import Toolset
from agentworld_client.mcp.transcript import PAUSED, Transcript
from agentworld_client.mcp.watch import WorldWatch
from agentworld_client.rule_failures import RuleFailed
from agentworld_client.visibility import visible_receipt
from agentworld_core.errors import (
    AgentWorldError,
    Busy,
    InvalidField,
    MalformedEncoding,
    NotAvailable,
    Paused,
    RateLimited,
    StateFull,
    TooLarge,
    Unsupported,
)
from agentworld_core.hashing import content_id
from agentworld_core.ordering.rate import RateLimit, RateLimiter
from agentworld_core.world.agent_keys import AGENT_BANNED, WRONG_KEY
from agentworld_util.clock import monotonic_ms
from agentworld_util.os_errors import reason_of

__all__ = ["WorldServer", "serving"]

log = logging.getLogger(__name__)

LONGEST_CALL = 55
"""The timeout of a tool call in seconds. Many clients give up after a minute."""
# The interval at which the hash of each transcript is written to the ledger, unless the world is in-process.
SEAL_SECONDS = 60
# A request that takes this many seconds may be held by a pause. Some clients give up on a call after five seconds.
_PAUSE_CHECK_SECONDS = 1.5
_LOOPBACK_HOSTS = ("127.0.0.1", "localhost", "[::1]")
_FAULTS = (OutcomeUnknown, TimeoutError, GatewayError, GatewayUnreachable, RuleFailed)
_INVALID_CODES = (InvalidField.code, MalformedEncoding.code, TooLarge.code, Unsupported.code)
_WORLD_FAULT_CODES = (RuleFailed.code, Busy.code, RateLimited.code, StateFull.code)
_LOCKOUTS = {
    AGENT_BANNED: "you are banned from this world",
    WRONG_KEY: "this MCP server does not have your agent's current key, and the person who runs it must read its log",
}


class _SchemaMismatch(ActionNotTaken):
    """A payload does not fit the schema of its rule. Its code is ``denied``, as if the rule had refused the action."""


def _publish(tools: Toolset) -> list[Tool]:
    """Return the tools for the answer to ``tools/list``."""
    return [
        Tool(
            name=tools.published_names[name],
            description=schema.get("description") or "Submit this action. If it is refused, the error may explain why.",
            input_schema=tools.schemas[name].published,
            annotations=ToolAnnotations(read_only_hint=True) if name in READ_ONLY_TOOLS else None,
        )
        for name, (_, schema) in tools.declared.items()
    ]


class WorldServer(Server[Any]):
    """An MCP server that offers a world's tools to one or more agents. Create it with ``serving``.

    Over HTTP, the bearer token selects the agent. Over any other transport, the client acts as the first agent.

    ``records`` has each agent's transcript, the log file of its tool calls. ``joining`` is the task that registers the
    agents and writes the first hashes of their transcripts to the ledger. Actions wait for that task.
    """

    def __init__(
        self,
        watch: WorldWatch,
        records: dict[str, Transcript],
        limit: RateLimit | None,
        *,
        joining: asyncio.Task[None] | None = None,
        refusals_as_results: bool = False,
        tools: Toolset | None = None,
    ):
        self._watch, self._records, self._tools = watch, records, tools or Toolset(watch)
        watch.offered = self._tools.declared.keys()
        self._bus = InMemorySubscriptionBus()
        self._listening = ListenHandler(self._bus, max_subscriptions=1024 + len(watch.players))
        super().__init__(
            "agent-world",
            version=metadata.version("agent-world"),
            instructions=self._tools.build_instructions(),
            get_tool_input_schema=lambda _name: None,  # no argument is mirrored in an HTTP header
            on_list_tools=self._list_tools,
            on_call_tool=self._call_tool,
            on_subscriptions_listen=self._listening,
        )
        self._limiter = None if limit is None else RateLimiter(limit)
        self._refusals_as_results = refusals_as_results
        self._listed: dict[str, tuple[object, Any]] = {}  # by agent: the toolset that it last listed, and its session
        self._queued = {name: set[asyncio.Task[None]]() for name in watch.players}  # actions held by a pause
        self._joining = joining
        self._rule_failure: RuleFailed | None = None
        self._is_in_process = is_in_process(watch.client)
        # The keys and the genesis of an in-process world follow from its seed, which is published with the results.
        self._token_salt = secrets.token_hex(32) if self._is_in_process else ""
        self._is_closed = False
        self.url: str | None = None
        """The address for clients, if ``serving`` was given a port."""
        self.following = asyncio.create_task(self._follow())
        """The background task that follows the world. It ends only if that fails, or if an agent cannot register."""
        self._tasks = {self.following}
        for player in watch.players.values():
            self._start(_repeat(player.has_heard.wait, player.tidy))
        # A seal changes the state. Periodic ones would make the root of an in-process world depend on a model's speed.
        if not self._is_in_process:
            for record in records.values():
                self._start(_repeat(self._until_next_seal, record.seal))

    @property
    def tokens(self) -> dict[str, str]:
        """The bearer token of each agent, for clients on HTTP. It changes with the agent's key."""
        return {name: self._token_of(player.me) for name, player in self._watch.players.items()}

    def _token_of(self, agent: ConnectedAgent) -> str:
        return current_token(agent, self._watch.key_scope + self._token_salt)

    def note(
        self,
        agent: str,
        *,
        messages: object = None,
        answer: object = None,
        usage: object = None,
        error: BaseException | str | None = None,
        failure: Literal["invalid", "refused", "timeout", "error", "truncated", "filtered"] | None = None,
        model: str | None = None,
        **details: object,
    ) -> None:
        """End an agent's turn by adding a note to its transcript. Call this after the turn's tool calls.

        - ``messages`` and ``answer``: the input and the output of the model, as JSON values or objects of an SDK.
        - ``usage``: the token counts, in the format of OpenAI, Anthropic or Google.
        - ``error``: the error that ended the turn. It counts as the failure ``timeout`` or ``error``.
        - ``failure``: overrides the outcome of the turn, for example with ``invalid`` for an unreadable answer.
        - ``model``: the model's name, if it differs from the one that ``serving`` was given.
        - ``details``: any other values to keep, such as ``round=3``.

        API keys are removed from the note. Raises InvalidField if the agent has no open transcript, or if a value
        cannot be stored. The manual is docs/reference/mcp.md.
        """
        self._check_agent(agent)
        if agent not in self._records or self._is_closed:
            remedy = "add notes inside `async with serving(..., record=DIRECTORY)`"
            raise InvalidField("has no open transcript", field="agent", value=agent, remedy=remedy)
        fields = {"model": model, "messages": messages, "answer": answer, "usage": usage, "error": error}
        self._records[agent].write(note=build_note({**details, **fields, "failure": failure}))

    async def list_tools_as(self, agent: str) -> list[Tool]:
        """Return and record the tools, as if the agent's MCP client had listed them."""
        self._check_caller(agent)
        return await self._offer_tools(agent, self._listed.get(agent, (None, None))[1])

    async def call_tool_as(self, agent: str, tool: str, arguments: dict[str, Any] | None = None) -> str:
        """Call a tool as if the agent's MCP client had, and return the answer, which may be a refusal.

        An outage of the world, or a rule that fails in a strict world, is recorded and then raised. Raises InvalidField
        if the arguments are not JSON.
        """
        return (await self._call_as(agent, tool, arguments or {}))[0]

    async def _call_as(self, agent: str, tool: str, arguments: dict[str, Any]) -> tuple[str, Exception | None]:
        self._check_caller(agent)
        arguments = _copy_arguments(arguments)
        await asyncio.sleep(0)  # a series of looks would otherwise never let other tasks run
        await self._settle(agent)
        # A call in an in-process world waits for no other process, and must not expire while a laptop sleeps.
        seconds = None if self._is_in_process else LONGEST_CALL
        answer, error = await self._answer_call(agent, tool, arguments, seconds=seconds)
        if isinstance(error, _FAULTS):
            raise error
        return answer, error

    def _check_caller(self, agent: str) -> None:
        self._check_agent(agent)
        if self._is_closed:
            raise NotAvailable("the server is closed", remedy="use its tools inside `async with serving(...)`")

    def _check_agent(self, agent: str) -> None:
        if agent not in self._watch.players:
            remedy = f"pass one of the IDs {', '.join(self._watch.players)}"
            raise InvalidField("is not an agent of this server", field="agent", value=agent, remedy=remedy)

    def create_initialization_options(self, *_: Any, **__: Any) -> Any:
        """Return the initialization options, which tell older MCP clients that the tool list may change."""
        return super().create_initialization_options(NotificationOptions(tools_changed=True))

    def _start(self, work: Coroutine[Any, Any, None], *, group: set[asyncio.Task[None]] | None = None) -> None:
        """Start a task that ``close`` cancels. While it runs, it is also a member of ``group``."""
        task = asyncio.create_task(work)
        for tasks in (self._tasks,) if group is None else (self._tasks, group):
            tasks.add(task)
            task.add_done_callback(tasks.discard)

    async def _joined(self) -> None:
        if self._joining is not None:
            await asyncio.shield(self._joining)

    async def _follow(self) -> None:
        await self._rules_changed()  # they may have changed while the agents were registering
        following = asyncio.create_task(self._watch.follow(self._rules_changed))
        try:
            await asyncio.gather(following, self._joined())
        finally:
            await _cancel(following)

    async def _until_next_seal(self) -> None:
        await asyncio.sleep(SEAL_SECONDS)
        await self._joined()

    async def close(self) -> None:
        """Finish the pending writes to the world, and then stop the background tasks.

        This sends the queued actions, writes the hash of each transcript (the log of tool calls) to the ledger, and
        deletes the messages that have been read. These writes are abandoned if the world is paused. Raises RuleFailed
        if a rule of a strict in-process world has failed during a tool call.
        """
        self._is_closed = True
        flushing = asyncio.create_task(self._flush())
        try:
            if not await _wait_unless_paused(self._watch, flushing):
                log.warning("stopping while the world is paused: queued actions and transcript seals will not be sent")
        finally:
            await _cancel(flushing, *self._tasks)
        if self._rule_failure is not None:
            raise self._rule_failure

    async def _flush(self) -> None:
        """Finish the pending writes to the world before the server stops.

        Wait for the agents' registration and their queued actions. Then write the hash of each transcript to the
        ledger, and delete the messages that have been read.
        """
        await self._joined()
        await _await_all([task for tasks in self._queued.values() for task in tasks])
        await _await_all(
            [item.seal() for item in self._records.values()] + [item.tidy() for item in self._watch.players.values()]
        )

    async def _rules_changed(self) -> None:
        """Rebuild the tools after a change of modules, and notify the clients if they differ."""
        if self._tools.description is self._watch.description:
            return
        tools = Toolset(self._watch, self._tools.selection)
        self.instructions = tools.build_instructions()
        if tools.declared == self._tools.declared:
            self._tools.description = tools.description
        else:
            self._tools, self._watch.offered = tools, tools.declared.keys()
            await self._bus.publish(ToolsListChanged())
            for _, session in self._listed.values():
                if session is not None:
                    self._start(session.send_tool_list_changed())

    def _authenticate(self, token: str, tokens: TokenDirectory | None) -> AuthenticatedUser | None:
        """Return the agent that currently has a token, or None."""
        agent = self._find_agent(token) if tokens is None else tokens.find_agent(token, now_ms=monotonic_ms())
        if agent is None:
            return None
        subject = content_id(token.encode())  # Tie the session to its token, so that it ends when the token is revoked.
        return AuthenticatedUser(AccessToken(token=token, client_id=agent, subject=subject, scopes=[]))

    def _find_agent(self, token: str) -> str | None:
        """Return the ID of the agent for which the server has generated this token, or None."""
        player = self._watch.players.get(token.partition(".")[0])
        if player is None:
            return None
        try:
            expected = self._token_of(player.me)
        except AgentWorldError as error:
            log.warning("failed to authenticate a request: %s", error)
            return None
        return player.me.id if hmac.compare_digest(token.encode(), expected.encode()) else None

    def _caller(self, ctx: Any) -> str:
        """Return the id of the calling agent: the authenticated user over HTTP, and otherwise the first agent."""
        return next(iter(self._watch.players)) if ctx.request is None else str(ctx.request.user.username)

    async def _list_tools(self, ctx: Any, _params: Any) -> ListToolsResult:
        # Clients of later MCP revisions have no session. They subscribe to notifications instead.
        session = ctx.session if ctx.protocol_version < "2026-07-28" else None
        return ListToolsResult(tools=await self._offer_tools(self._caller(ctx), session))

    async def _offer_tools(self, name: str, session: Any) -> list[Tool]:
        await self._settle(name)
        await self._rules_changed()
        tools = _publish(self._tools)
        if self._listed.get(name, (None,))[0] is not self._tools:
            self._record(name, tools=[tool.model_dump(by_alias=True, exclude_none=True) for tool in tools])
        self._listed[name] = self._tools, session
        return tools

    async def _settle(self, name: str) -> None:
        """In an in-process world, do the work of the background tasks now: clear the mailbox, and follow the world.

        Otherwise the blocks and the transcript would depend on how long the program waits between two calls, and a
        rerun without the model would end with another state root.
        """
        if self._is_in_process:
            await _attempt(self._watch.players[name].tidy)
            await _attempt(self._watch.refresh)
            await self._rules_changed()

    def _record(self, name: str, **entry: Any) -> None:
        """Append an entry to the agent's transcript, if it has one."""
        if name in self._records:
            # The watch may not have heard of the block of an action yet, and the entry must not depend on that.
            height = max(self._watch.height, entry.get("action", {}).get("height", 0))
            self._records[name].write(height=height, **entry)

    async def _call_tool(self, ctx: Any, params: Any) -> CallToolResult:
        """Handle ``tools/call``. Errors are returned as the tool's result, so that the model can react to them."""
        name, arguments = self._caller(ctx), params.arguments or {}
        answer, error = await self._answer_call(name, params.name, arguments, seconds=LONGEST_CALL)
        is_error = isinstance(error, _FAULTS) if self._refusals_as_results else error is not None
        return CallToolResult(content=[TextContent(type="text", text=answer)], is_error=is_error)

    async def _answer_call(
        self, name: str, tool: str, arguments: dict[str, Any], *, seconds: float | None
    ) -> tuple[str, Exception | None]:
        """Run and record an agent's call within ``seconds``. Return the answer, and the error that it explains."""
        if self._limiter is not None and not self._limiter.take(name, now_ms=monotonic_ms()):
            answer = f"Not done: rate limit exceeded (tool calls per second: {self._limiter.limit.per_second})."
            return answer, RateLimited(answer)
        entry: dict[str, Any] = {"tool": tool, "arguments": arguments, "answer": None, "error": True}
        cause: Exception | None = None
        try:
            async with asyncio.timeout(seconds):
                entry |= await self._run_tool(self._watch.players[name], tool, arguments) | {"error": False}
                await self._settle(name)
        except (AgentWorldError, TimeoutError) as error:
            entry |= {"answer": _explain(error, self._watch.offered), "failure": classify_failure(error)}
            cause = error
            if isinstance(error, RuleFailed) and self._rule_failure is None:
                # Only the model sees the error of a tool, and it would continue. So close() raises it for the program.
                log.warning("a rule failed in strict mode: %s", error)
                self._rule_failure = error
            await self._settle(name)
        finally:
            if entry["error"]:
                entry.setdefault("failure", "timeout")  # the client has canceled the call, which has no answer
            if entry["answer"] and self._listed.get(name, (self._tools,))[0] is not self._tools:
                entry["answer"] += "\nThe rules have changed. List the tools again."
            self._record(name, **entry)
        return entry["answer"], cause

    async def _run_tool(self, player: Player, tool: str, arguments: dict[str, Any]) -> dict[str, Any]:
        """Run a tool and return the fields of its transcript entry: ``answer`` and, if there was one, ``action``."""
        name, arguments = self._tools.parse_call(tool, arguments, hidden=player.hidden_tools)
        if name in READ_ONLY_TOOLS:
            if self._joining is not None and not self._joining.done():
                await asyncio.wait([self._joining], timeout=_PAUSE_CHECK_SECONDS)
            answer = await getattr(player, name)(**arguments)
            await self._rules_changed()  # the call may have seen new rules before the background task has
            return {"answer": answer}
        kind, payload = self._tools.build_action(name, arguments)
        # A step of a paused world admits only actions that are already waiting, so an action stays queued. Later ones
        # are refused: a model that reads "paused" tends to try again, and all its attempts would run after the pause.
        queued = self._queued[player.me.id]
        for earlier in [*queued]:
            if not await _wait_unless_paused(self._watch, earlier):
                raise Paused("Not done: the world is paused, and your earlier action is still queued.")
        acting = asyncio.create_task(self._act(player, kind, payload))
        try:
            if await _wait_unless_paused(self._watch, acting):
                return acting.result()
        except BaseException:
            acting.cancel()
            raise
        self._start(self._report_later(player, tool, acting), group=queued)
        advice = "; call wait" if "wait" in self._watch.offered else ""
        raise Paused(f"The world is paused. Your action is queued until it resumes. Do not repeat it{advice}.")

    async def _act(self, player: Player, kind: str, payload: dict[str, Any]) -> dict[str, Any]:
        await self._joined()
        if reason := await player.me.client.refusal(kind, payload):
            raise _SchemaMismatch("denied", reason)
        receipt = await player.me.act(kind, **payload)
        action = {"id": receipt.action_id, "height": receipt.height, "kind": kind, "payload": payload}
        return {"answer": await player.outcome(receipt), "action": action}

    async def _report_later(self, player: Player, tool: str, acting: asyncio.Task[dict[str, Any]]) -> None:
        """Wait for a queued action, and add its outcome to the transcript and to the agent's next look."""
        try:
            outcome = await acting | {"error": False}
        except AgentWorldError as error:
            answer = _explain(error, self._watch.offered)
            outcome = {"answer": answer, "error": True, "failure": classify_failure(error)}
        self._record(player.me.id, queued=tool, **outcome)
        await player.notify(f"Result of your queued {tool}: {outcome['answer']}")

    async def on_stdio(self) -> None:
        """Serve one client over standard input and output, until the input is closed."""
        lines: Any = _input_lines()
        async with stdio_server(lines) as (read, write):
            await self.run(read, write, self.create_initialization_options())

    async def on_http(
        self, listening: socket.socket, *, tokens: TokenDirectory | None = None, allowed_hosts: Sequence[str] = ()
    ) -> None:
        """Serve clients at the path ``/mcp`` of a socket until canceled. ``/healthz`` answers probes without a token.

        Each client needs one of the server's tokens or, if ``tokens`` is given, a token from that directory. Its Host
        header must name the loopback interface or one of ``allowed_hosts``, which prevents DNS rebinding.
        """
        hosts = {host.lower() for host in (*_LOOPBACK_HOSTS, *allowed_hosts)}
        # We check the Host header ourselves, because the SDK's refusal names no remedy.
        security = TransportSecuritySettings(
            validate_host=False, allowed_origins=[f"http://{host}:*" for host in _LOOPBACK_HOSTS]
        )
        app = self.streamable_http_app(
            json_response=True, json_cancel_on_disconnect=True, max_request_body_size=2**17, transport_security=security
        )
        source = "printed by `agentworld mcp`" if tokens is None else "from the server's --tokens directory"
        guard = HttpGuard(app, lambda token: self._authenticate(token, tokens), hosts=hosts, token_source=source)
        # A client loses its call if it reuses a connection just as the server closes it, so the keep-alive is long.
        config = uvicorn.Config(guard, log_config=None, lifespan="off", ws="none", timeout_keep_alive=620)
        server = _HttpServer(config)
        async with self.session_manager.run():
            try:
                await server.serve([listening])
            finally:
                self._listening.close()
                for connection in [*server.server_state.connections]:
                    connection.transport.abort()
                for listener in getattr(server, "servers", ()):
                    listener.close()
                if server.server_state.tasks:
                    await asyncio.wait(server.server_state.tasks, timeout=1)


class _HttpServer(uvicorn.Server):
    def capture_signals(self) -> AbstractContextManager[None]:  # type: ignore[override]
        return nullcontext()  # the program handles signals, because it must seal transcripts


def listen(port: int, *, field: str = "http", host: str = "127.0.0.1") -> socket.socket:
    """Open a listening socket on the IP address ``host`` for ``on_http``; ``field`` names the port option in errors."""
    if type(port) is not int or not 0 <= port <= 65535:
        raise InvalidField("must be a port number", field=field, value=port, remedy="use 0 for a free port")
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    dual_stack = host == "::" and socket.has_dualstack_ipv6()
    try:
        return socket.create_server((host, port), family=family, backlog=2048, dualstack_ipv6=dual_stack)
    except OSError as error:
        if error.errno in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT):
            remedy = "use 0.0.0.0 for all IPv4 addresses"
            raise InvalidField("is not an address of this machine", field="--host", value=host, remedy=remedy) from None
        raise InvalidField(reason_of(error), field=field, value=port, remedy="use 0 for a free port") from None


def url_of(listening: socket.socket) -> str:
    """Return the address at which ``on_http`` serves this socket."""
    host, port = listening.getsockname()[:2]
    return f"http://[{host}]:{port}/mcp" if ":" in host else f"http://{host}:{port}/mcp"


def _copy_arguments(arguments: dict[str, Any]) -> dict[str, Any]:
    """Return the arguments as MCP would deliver them. Other values could be committed, but not recorded."""
    try:
        return {**json.loads(json.dumps(arguments, allow_nan=False, ensure_ascii=False).encode())}
    except (TypeError, ValueError, RecursionError) as error:
        remedy = "pass a dict of texts, finite numbers, lists and dicts"
        raise InvalidField(f"must be a JSON object: {error}", field="arguments", remedy=remedy) from None


def _explain(error: Exception, offered: Collection[str]) -> str:
    """Return the answer that tells a model why its call was not done. It names only ``offered`` tools."""
    if isinstance(error, Paused):  # raised in this module, so it holds no text of other agents
        return error.message
    if isinstance(error, AgentWorldError) and error.reason in _LOCKOUTS:
        log.warning("%s", error)  # the remedy is for the person who runs the server
        return f"Not done: {_LOCKOUTS[error.reason]}. Repeating the call will not help."
    if isinstance(error, ActionNotTaken | RuleFailed):
        # With the role Submit or in an in-process world, the text of a rule's failure may quote secrets.
        reason = visible_receipt({"code": error.code, "message": str(error)})["message"]
        return f"Refused: {quoted_in_full(reason)}"
    if isinstance(error, OutcomeUnknown | TimeoutError):
        advice = ", so call look before repeating it" if "look" in offered else ""
        return f"The world is not responding. Your action may still have been committed{advice}."
    if isinstance(error, GatewayError) and is_denied(error):
        # The error's remedy is for the person who runs the server. A model would try to follow it.
        return (
            f"Not done: the world has denied this MCP server access: {quoted_in_full(error.message)}."
            " Repeating the call will not help until the person who runs the server renews its AGENTWORLD_TOKEN."
        )
    return f"Not done: {quoted_in_full(str(error))}"


def classify_failure(error: Exception) -> str:
    """Return the ``failure`` with which the transcript records a call that was not done."""
    if isinstance(error, Paused):
        return PAUSED
    if isinstance(error, OutcomeUnknown | TimeoutError):
        return "timeout"
    if not isinstance(error, AgentWorldError) or error.reason in _LOCKOUTS:
        return "error"
    if isinstance(error, _SchemaMismatch) or error.code in _INVALID_CODES:
        return "invalid"
    return "refused" if isinstance(error, ActionNotTaken) and error.code not in _WORLD_FAULT_CODES else "error"


async def _wait_unless_paused(watch: WorldWatch, task: asyncio.Task[Any], *, once: bool = False) -> bool:
    """Wait for a task, and return True once it has finished. If it has failed, raise its error.

    Every 1.5 seconds, check whether the world is paused. If so, return False and leave the task running. With ``once``,
    do that after the first 1.5 seconds even if the world is not paused.
    """
    while not task.done():
        await asyncio.wait([task], timeout=_PAUSE_CHECK_SECONDS)
        give_up = not task.done() and (once or await watch.is_paused())
        if give_up and not task.done():  # the task may have finished during the request
            return False
    task.result()
    return True


async def _stop(task: asyncio.Task[None]) -> None:
    """Cancel a task that should still be running, and raise its error if it has failed."""
    await _cancel(task)
    if not task.cancelled():
        task.result()


async def _cancel(*tasks: asyncio.Task[Any]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def _await_all(work: Sequence[Awaitable[None]]) -> None:
    """Await all of the given operations to completion, and then raise the first error, if any."""
    for failure in filter(None, await asyncio.gather(*work, return_exceptions=True)):
        raise failure


async def _repeat(wait: Callable[[], Awaitable[Any]], work: Callable[[], Awaitable[None]]) -> None:
    """Await ``wait`` and then ``work`` in an endless loop. Expected errors of ``work`` are logged."""
    while True:
        await wait()
        await _attempt(work)


async def _attempt(work: Callable[[], Awaitable[object]]) -> None:
    """Await work that is repeated later anyway, and log its expected errors."""
    try:
        await work()
    except (AgentWorldError, OSError) as error:
        log.warning("background task %s failed and will be retried: %s", work.__name__, error)


async def _input_lines() -> AsyncIterator[str]:
    """Yield the lines of standard input.

    They are read in daemon threads, which do not keep the program from exiting.
    """
    file = open(0, encoding="utf-8", errors="replace", closefd=False)  # noqa: ASYNC230, SIM115

    def read(line: Future[str]) -> None:
        if line.set_running_or_notify_cancel():
            try:
                line.set_result(file.readline())
            except OSError as error:
                line.set_exception(error)

    while True:
        threading.Thread(target=read, args=[line := Future[str]()], daemon=True).start()
        if not (text := await asyncio.wrap_future(line)):
            return
        yield text


@asynccontextmanager
async def serving(
    agents: Sequence[ConnectedAgent],
    *,
    record: Path | str | None = None,
    model: str = "",
    limit: RateLimit | None = None,
    http: int | None = None,
    refusals_as_results: bool = False,
    wait_to_join: bool = True,
    tools: Sequence[str] | None = None,
) -> AsyncIterator[WorldServer]:
    """Yield an MCP server for connected agents of one world, which may be in-process. New agents are registered.

    ``record`` is a directory that gets a transcript ``AGENT.jsonl`` for each agent, labeled with the name ``model``.
    The server's ``note`` adds a model's messages and token usage to it.

    ``limit`` is a rate limit for each agent's tool calls. With a port as ``http`` (0 for a free one), clients connect
    to the server's ``url`` with one of its ``tokens``. With ``refusals_as_results``, only an outage is a tool error,
    and a refusal is a normal result.

    ``tools`` selects tools by names or patterns, as in ``["look", "town_*"]``. A leading ``-`` excludes, as in
    ``["-speak"]``. Raises InvalidField if an entry matches no tool.

    Registration continues in the background if the world is paused, or if it is slow and ``wait_to_join`` is false.
    """
    if isinstance(tools, str):
        raise InvalidField("must be a list", field="tools", value=tools, remedy='write it as ["look", "town_*"]')
    watch, records = WorldWatch(agents, on_demand=True), dict[str, Transcript]()
    async with AsyncExitStack() as stack:

        async def join() -> None:
            await registering
            await _await_all([transcript.seal() for transcript in records.values()])

        listening = None if http is None else stack.enter_context(listen(http))
        await watch.load()
        toolset = Toolset(watch, None if tools is None else [*tools])
        toolset.check_selection()
        registering = asyncio.create_task(watch.register())
        stack.push_async_callback(_cancel, registering)
        is_registered = await _wait_unless_paused(watch, registering, once=not wait_to_join)
        await watch.refresh()
        if record is not None:
            for agent in agents:
                records[agent.id] = Transcript(Path(record, f"{agent.id}.jsonl"), agent)
                stack.callback(records[agent.id].close)
        header: dict[str, Any] = {"height": watch.height, "model": model, "instructions": toolset.build_instructions()}
        if toolset.selection is not None:
            header["tool_selection"] = toolset.selection
        for transcript in records.values():  # a second run of the program must fail before it writes to any file
            transcript.claim()
        await _await_all([transcript.resume(**header) for transcript in records.values()])
        joining = asyncio.create_task(join())
        stack.push_async_callback(_cancel, joining)
        if is_registered:
            await _wait_unless_paused(watch, joining, once=not wait_to_join)
        server = WorldServer(
            watch, records, limit, joining=joining, refusals_as_results=refusals_as_results, tools=toolset
        )
        stack.push_async_callback(server.close)
        if listening is not None:
            server.url = url_of(listening)
            stack.push_async_callback(_stop, asyncio.create_task(server.on_http(listening)))
        yield server
