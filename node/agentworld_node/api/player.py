"""The routes below ``/v1/player/``, through which an agent reads the data that the rules show to it.

``agentworld_client.visibility`` decides which data that is, and ``player_reads`` fetches it. The handlers here verify
the agent's signature, parse the query, and wait for new blocks.

The first line of each handler's docstring is its summary in ``/openapi.json``.
"""

from __future__ import annotations

import asyncio
import json

from aiohttp import web

from agentworld_client.identity.player_requests import (
    DEFAULT_ROWS,
    MAX_POLL_SECONDS,
    MAX_ROWS,
    Requester,
    check_key,
    record_document,
    verify_request,
    world_document,
)
from agentworld_client.visibility import visible_receipt
from agentworld_core.access import Client, Role, other_agent_error
from agentworld_core.errors import InvalidField
from agentworld_core.ids import check_hash
from agentworld_core.world.agent_keys import read_registration
from agentworld_core.world.tree import MAX_KEY_BYTES
from agentworld_node.api.connections import connection_of
from agentworld_node.api.limits import MAX_HEIGHT
from agentworld_node.api.openapi import Operation
from agentworld_node.api.player_reads import PlayerReads
from agentworld_node.api.receipts import status_document
from agentworld_node.api.requests import compressed_json_response, query_integer
from agentworld_node.api.screening import usable_description
from agentworld_node.api.stalls import STALLS
from agentworld_node.gateway.client_admission import stopping_error
from agentworld_util.clock import unix_ms

PLAYER_READS: web.AppKey[PlayerReads] = web.AppKey("player_reads", PlayerReads)


async def world(request: web.Request) -> web.Response:
    """Get the world's id, height, time and actions as a player may know them. The request needs no signature.

    With ``after`` and ``wait_s``, the response waits for a block above that height.
    """
    reads = request.app[PLAYER_READS]
    node, deadline = reads.node, _poll_deadline(request)
    node.ledger.check_executes()
    if "after" in request.query:
        await _wait_for_block(request, query_integer(request, "after", 0, 0, MAX_HEIGHT) + 1, deadline=deadline)
    async with reads.limits.large_response(request):
        chain = node.ledger.chain
        node.time_control.reload()
        fields = world_document(
            chain.tree,
            chain.world_id,
            genesis_hash=chain.genesis_hash,
            is_fork=reads.is_fork,
            height=chain.height,
            time_ms=chain.time_ms,
            now_ms=unix_ms(),
            clock_estimate=node.clock.estimate(),
            paused=node.time_control.state.paused,
            description=usable_description(chain.tree, await reads.description(chain), _client_of(request)),
        )
        if agent_id := _client_of(request).agent_id:
            fields["agent_id"] = agent_id
        if request.app[STALLS].is_stalled():
            fields["stalled"] = True
        if node.health.is_behind():
            fields["behind"] = True
        return await compressed_json_response(request, json.dumps(fields).encode())


async def agent(request: web.Request) -> web.Response:
    """Get the registration status and the next nonce of the signing agent, which need not be registered."""
    reads, requester = request.app[PLAYER_READS], _verify(request)
    chain = reads.node.ledger.chain
    description = await reads.description(chain)
    return web.json_response(record_document(chain.tree, requester, height=chain.height, description=description))


async def view(request: web.Request) -> web.Response:
    """Get the current observation of the signing agent: the results of the modules' views, and its own rows."""
    requester = _authenticate(request)
    response = await request.app[PLAYER_READS].view(request, requester.agent_id)
    _check_key(request, requester)
    return response


async def rows(request: web.Request) -> web.Response:
    """List the rows of a table that the signing agent may see."""
    table, prefix, after = (_query_key(request, name) for name in ("table", "prefix", "after"))
    limit = query_integer(request, "limit", DEFAULT_ROWS, 1, MAX_ROWS)
    reads, requester = request.app[PLAYER_READS], _authenticate(request)
    if not table:
        raise InvalidField("is required", field="table", remedy="use one of the tables that /v1/player/view lists")
    async with reads.shares.turn(request, requester.agent_id), reads.limits.large_response(request):
        body = await reads.rows(requester.agent_id, table, prefix=prefix, after=after, limit=limit)
        _check_key(request, requester)
        return await compressed_json_response(request, body)


async def events(request: web.Request) -> web.Response:
    """List the events that the signing agent may see, and with ``wait_s``, wait for the first one."""
    start, deadline = query_integer(request, "from", 1, 1, MAX_HEIGHT), _poll_deadline(request)
    reads, requester = request.app[PLAYER_READS], _authenticate(request)
    ledger = reads.node.ledger
    while True:
        may_wait = await _wait_for_block(request, start, deadline=deadline)
        async with (
            reads.shares.turn(request, requester.agent_id),
            reads.limits.large_response(request, is_slow=start < ledger.first_height),
        ):
            height = ledger.height
            texts, start = await reads.events(requester.agent_id, start, last=height)
            _check_key(request, requester)
            if texts or start <= height or not may_wait:
                body = f'{{"events":[{",".join(texts)}],"next":{start},"height":{height}}}'
                return await compressed_json_response(request, body.encode())


async def receipt(request: web.Request) -> web.Response:
    """Get the status of an action that the same agent and key have signed. Any other action is reported as unknown."""
    reads, requester = request.app[PLAYER_READS], _verify(request)
    action_id = check_hash(request.match_info["action_id"], field="action_id")
    async with reads.limits.large_response(request):
        return web.json_response(visible_receipt(status_document(await reads.receipt(requester, action_id))))


def _verify(request: web.Request) -> Requester:
    ledger = request.app[PLAYER_READS].node.ledger
    ledger.check_executes()
    requester = verify_request(
        request.headers, ledger.genesis.world_id, path=request.path, query=request.query, now_ms=unix_ms()
    )
    if error := other_agent_error(_client_of(request), requester.agent_id):
        raise error
    if (connection := connection_of(request)).share.is_unproven:
        record = read_registration(ledger.chain.tree, requester.agent_id)
        if record is not None and record.public_key == requester.public_key:
            request.app[PLAYER_READS].limits.agents.prove(connection, requester.public_key)
    return requester


def _client_of(request: web.Request) -> Client:
    return connection_of(request).client or Client(role=Role.NONE)


def _authenticate(request: web.Request) -> Requester:
    """Return the registered agent whose current key has signed the request."""
    requester = _verify(request)
    _check_key(request, requester)
    return requester


def _check_key(request: web.Request, requester: Requester) -> None:
    """Raise Unauthorized unless the key still owns the agent.

    Handlers call this again after they have read the data. A request can wait for many blocks, and a key that was
    replaced meanwhile must not see them.
    """
    check_key(request.app[PLAYER_READS].node.ledger.chain.tree, requester)


def _query_key(request: web.Request, name: str) -> str:
    text = request.query.get(name, "")
    if len(text.encode()) > MAX_KEY_BYTES:
        raise InvalidField(f"must be at most {MAX_KEY_BYTES} bytes", field=name)
    return text


def _poll_deadline(request: web.Request) -> float:
    return asyncio.get_running_loop().time() + query_integer(request, "wait_s", 0, 0, MAX_POLL_SECONDS)


async def _wait_for_block(request: web.Request, height: int, *, deadline: float) -> bool:
    """Wait until the block at ``height`` is committed or the deadline passes. Return whether any time is left.

    The wait also ends if the client disconnects, or if the guard disconnects it because its token is revoked. Raises
    NotAvailable if the node stops, so that the client moves on to another node. A stall leaves no time.
    """
    reads, now = request.app[PLAYER_READS], asyncio.get_running_loop().time
    node = reads.node
    if height > node.ledger.height and now() < deadline:
        stalled: asyncio.Future[bool] = asyncio.Future()
        with reads.limits.stream(request, of_agent=True), request.app[STALLS].interrupting(stalled.cancel):
            committed = asyncio.create_task(node.ledger.wait_height(height, seconds=deadline - now()))
            stopping: asyncio.Task[bool] = asyncio.create_task(node.stopping.wait())
            try:
                async with connection_of(request).while_connected():
                    await asyncio.wait((committed, stopping, stalled), return_when=asyncio.FIRST_COMPLETED)
            finally:
                committed.cancel()
                stopping.cancel()
        if node.stopping.is_set():
            raise stopping_error()
        if stalled.done():
            return False
    return now() < deadline


PLAYER_OPERATIONS = (
    Operation(web.get("/v1/player/world", world), Role.VIEW, query=("after", "wait_s")),
    Operation(web.get("/v1/player/agent", agent), Role.VIEW, is_signed=True),
    Operation(web.get("/v1/player/view", view), Role.VIEW, is_signed=True),
    Operation(web.get("/v1/player/rows", rows), Role.VIEW, query=("table", "prefix", "after", "limit"), is_signed=True),
    Operation(web.get("/v1/player/events", events), Role.VIEW, query=("from", "wait_s"), is_signed=True),
    Operation(web.get("/v1/player/actions/{action_id}", receipt), Role.VIEW, is_signed=True),
)
