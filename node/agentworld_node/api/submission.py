"""The steps between a client's actions and the gateway, and the route ``POST /v1/actions``.

An action waits while the world is paused, is charged to the rate limit, is screened if it comes from a player, and
enters the mempool if its client is still allowed to submit. ``Submitter`` has these steps for both routes: ``submit``
runs them for one request, and ``ActionStream`` for the messages of a WebSocket.

The first line of the handler's docstring is its summary in ``/openapi.json``.
"""

from __future__ import annotations

import asyncio
import dataclasses
import json
import logging
from collections.abc import Sequence
from functools import partial
from typing import Any

from aiohttp import web

from agentworld_client.errors import NO_QUORUM
from agentworld_client.visibility import visible_receipt
from agentworld_core.access import Client, Role
from agentworld_core.errors import (
    AgentWorldError,
    Busy,
    InvalidField,
    MalformedEncoding,
    NonceUsed,
    RateLimited,
    ReceiptPruned,
    TooLarge,
)
from agentworld_core.messages import ActionEnvelope, Receipt
from agentworld_core.ordering.mempool import NonceContested
from agentworld_core.signing import key_id_of
from agentworld_core.world.agent_keys import WRONG_KEY
from agentworld_core.world.state import NonceWindow
from agentworld_node.api import requests
from agentworld_node.api.connections import PIECE_BYTES, Connection, connection_of
from agentworld_node.api.guard import Guard
from agentworld_node.api.key_proofs import KeyProofs
from agentworld_node.api.limits import MAX_BODY_BYTES, MAX_WAIT_SECONDS
from agentworld_node.api.player_reads import PlayerReads
from agentworld_node.api.rate_limits import Admission, ClientRateLimiter
from agentworld_node.api.receipts import result_document
from agentworld_node.api.refusal_pacing import RefusedBatch
from agentworld_node.api.requests import JSON, attribute_to_body, check_media_type, parse_json_body, query_integer
from agentworld_node.api.screening import Screening
from agentworld_node.gateway.client_admission import Accepted, SubmitResult

log = logging.getLogger(__name__)

SUBMITTED_ACTION_BYTES = 1024
"""The memory that is held for each submitted action besides its bytes: the decoded fields and the result."""
_JSON_HEADERS = {"Content-Type": f"{JSON}; charset=utf-8"}


class Submitter:
    """The checks and limits that apply to the actions of a node's clients, on whichever route they arrive."""

    def __init__(self, reads: PlayerReads, guard: Guard):
        self.node, self.limits, self.guard = reads.node, reads.limits, guard
        self.rate_limiter = ClientRateLimiter(self.node.config.rate_limit, self.node.metrics)
        self.screening = Screening(reads)
        self.proofs = KeyProofs(self.node, self.screening)
        self._can_pause = self.node.time_control.is_enabled and not self.node.config.only_observes

    def obeys_pause(self, actions: Sequence[ActionEnvelope]) -> bool:
        """Return whether actions must wait while the world is paused.

        They need not if all of them carry a governance key, so that the rules can be changed during a pause.
        """
        if not self._can_pause:
            return False
        keys = {key.public_key for key in self.node.ledger.chain.directories[-1].directory.governance}
        return not all(action.public_key in keys for action in actions)

    async def wait_while_paused(self, actions: Sequence[ActionEnvelope]) -> None:
        """Wait for the end of a pause that applies to these actions. Raises Paused after a few seconds."""
        if self.obeys_pause(actions):
            await self.node.time_control.wait_until_open()

    async def submit(
        self, actions: Sequence[ActionEnvelope], connection: Connection, *, will_wait: bool
    ) -> list[SubmitResult]:
        """Pass the actions of a request to the gateway, and return their results."""
        # The guard disconnects a revoked client, but its request may be waiting for a pause, a thread or the gateway.
        precheck = partial(self.guard.recheck, connection)
        results = await self.node.gateway.submit(
            actions, source=connection.full_share.name, precheck=precheck, will_wait=will_wait
        )
        for index, action in enumerate(actions):
            if self.needs_history(action, results[index]):
                results[index] = await self.resolve_used_nonce(action, results[index])
        return results

    def needs_history(self, action: ActionEnvelope, result: SubmitResult) -> bool:
        """Return whether a refused action may be in an old block that this node lacks, because its nonce is used."""
        ledger = self.node.ledger
        if not isinstance(result, AgentWorldError):
            return False
        if ledger.first_height <= 1:
            # The old blocks may have arrived since the refusal.
            is_used = isinstance(result, NonceUsed) or result.reason == WRONG_KEY
            return is_used and ledger.receipt(action.action_id) is not None
        if result.reason == WRONG_KEY:
            used = NonceWindow.read(ledger.chain.tree, action.actor_id, key_id_of(action.public_key))
            return used is not None and not used.usable(action.nonce)
        return isinstance(result, NonceUsed)

    async def resolve_used_nonce(self, action: ActionEnvelope, result: SubmitResult) -> SubmitResult:
        """Check whether an action for which ``needs_history`` is true was in fact committed long ago.

        If it is found in an old block, return its receipt as a duplicate. The client would otherwise assume that
        another program used the nonce, and would repeat the action under a new one. The same holds for a replaced key
        that has used the nonce, because the client would use its new key.

        Return Busy if the lookup cannot run now, and ReceiptPruned if the action may be in a pruned block. Otherwise
        return ``result`` unchanged.
        """
        node = self.node
        try:
            old_receipt = await node.history.receipt(action.action_id)
        except Busy as error:
            log.debug("failed to look up action %s: %s", action.action_id, error)  # not for players: it can name hashes
            return Busy("cannot determine yet whether an older block contains the action", remedy="submit it again")
        if old_receipt is not None:
            return Accepted(old_receipt, duplicate=True)
        prunes = node.settings_file.content.storage.prune_to_bucket or node.pruned.height > 0
        if prunes and not isinstance(result, NonceContested):
            # Clients sign an action again after nonce_used, which would repeat one that is in a pruned block.
            message = "is already used, by another action or by this one in a pruned block"
            remedy = (
                "sign the action again only if you have not sent it before; otherwise check the state or the events"
            )
            return ReceiptPruned(message, field="nonce", value=action.nonce, remedy=remedy)
        return result


SUBMITTER: web.AppKey[Submitter] = web.AppKey("submitter", Submitter)


def player_of(connection: Connection) -> Client | None:
    """Return the client of a connection if it is a player, whose actions are screened, or None if it may read all."""
    client = connection.client or Client(role=Role.PLAYER)
    return None if client.role.includes(Role.READ) else client


def describe_result(result: SubmitResult, *, is_player: bool) -> dict[str, Any]:
    """Return the fields of a result that its client may see."""
    fields = result_document(result)
    return visible_receipt(fields) if is_player else fields


def parse_wait(request: web.Request, *, default: str) -> int:
    """Return the seconds for which a client wants to wait for each commit, which are 0 with ``wait=pooled``."""
    wait = request.query.get("wait", default)
    if wait not in ("pooled", "committed"):
        raise InvalidField("must be pooled or committed", field="wait", value=wait)
    timeout = query_integer(request, "timeout_s", 30, 1, MAX_WAIT_SECONDS)
    return timeout if wait == "committed" else 0


async def submit(request: web.Request) -> web.Response:
    """Submit one or more signed actions; with ``wait=committed``, wait up to ``timeout_s`` for the commit.

    For a single action, the status is 200 if it is committed, 202 if it is in the mempool, and 504 if the wait timed
    out. For a list, the status is 200 and each action has its own result.
    """
    submitter, connection = request.app[SUBMITTER], connection_of(request)
    media_type = check_media_type(request, (requests.CBOR, JSON))
    wait_seconds = parse_wait(request, default="pooled")
    player = player_of(connection)
    if player is not None and player.agent_id:
        admission, is_list = await _receive_from_agent(
            request, submitter, agent_id=player.agent_id, media_type=media_type
        )
    else:
        admission, is_list = await _receive_actions(request, submitter, connection, media_type)
    if player is None:
        results = await submitter.submit(admission.actions, connection, will_wait=wait_seconds > 0)
    else:
        results = await _submit_as_player(submitter, admission.actions, connection, player, will_wait=wait_seconds > 0)
    if connection.proven_key is not None:
        for action, result in zip(admission.actions, results, strict=True):
            submitter.proofs.note_result(action, result)
    results += admission.refusals
    connection.cancel_when_lost()
    if admission.delay_ms:
        await asyncio.sleep(admission.delay_ms / 1000)
    if wait_seconds:
        results = await submitter.node.gateway.wait_committed(results, seconds=wait_seconds)
    response = _describe_results(results, is_list=is_list, is_player=player is not None, has_waited=wait_seconds > 0)
    if results and all(isinstance(result, AgentWorldError) and result.reason == NO_QUORUM for result in results):
        response.force_close()  # only this gateway may be cut off, and a new connection can reach another one
    return response


def _describe_results(
    results: Sequence[SubmitResult], *, is_list: bool, is_player: bool, has_waited: bool
) -> web.Response:
    if is_list:
        fields = {"results": [describe_result(item, is_player=is_player) for item in results]}
        is_refused = all(isinstance(item, AgentWorldError) for item in results)
        return _json_response(fields, kind=RefusedBatch if is_refused else web.Response)
    result = results[0]
    if isinstance(result, AgentWorldError):
        return requests.error_response(result)
    if isinstance(result.receipt, Receipt):
        http_status = 200
    elif has_waited:
        http_status = 504
    else:
        http_status = 202
    return _json_response(describe_result(result, is_player=is_player), status=http_status)


def _json_response(
    fields: dict[str, Any], *, status: int = 200, kind: type[web.Response] = web.Response
) -> web.Response:
    """Return the same response as ``web.json_response``, with less work."""
    return kind(body=json.dumps(fields).encode(), status=status, headers=_JSON_HEADERS)


async def _receive_actions(
    request: web.Request, submitter: Submitter, connection: Connection, media_type: str
) -> tuple[Admission, bool]:
    """Read the actions of a submission, wait while the world is paused, and apply the rate limit.

    Return the result of the rate limit, and whether the actions were sent as a list.
    """
    limits, rate_limiter, share = submitter.limits, submitter.rate_limiter, connection.share
    rate_limiter.charge_request(share)
    body = await limits.body(request)
    body_bytes = len(body)
    try:
        actions, is_list = await limits.decode(request, body, partial(decode_actions, media_type))
        del body
        connection.account.charge("handler", SUBMITTED_ACTION_BYTES * len(actions))
        await submitter.wait_while_paused(actions)
        admission = rate_limiter.admit(share, actions)
    finally:
        rate_limiter.charge_body(share, body_bytes)
    return admission, is_list


async def _receive_from_agent(
    request: web.Request, submitter: Submitter, *, agent_id: str, media_type: str
) -> tuple[Admission, bool]:
    """Work like ``_receive_actions`` for a player token. Only the actions can tell which of its two shares must pay."""
    limits, rate_limiter, proofs = submitter.limits, submitter.rate_limiter, submitter.proofs
    connection = connection_of(request)
    shares = connection.share, connection.full_share
    body_bytes = 0
    try:
        body = await limits.body(request, check_large=partial(rate_limiter.check_credit, *shares))
        body_bytes = len(body)
        if body_bytes > PIECE_BYTES and not all(map(rate_limiter.has_credit, shares)):
            await limits.throttle(connection, body_bytes)
        actions, is_list = await limits.decode(request, body, partial(decode_actions, media_type))
        del body
    except RateLimited:
        raise
    except AgentWorldError, web.HTTPException:
        rate_limiter.charge_request(connection.share)
        rate_limiter.charge_body(connection.share, body_bytes)
        raise
    connection.account.charge("handler", SUBMITTED_ACTION_BYTES * len(actions))
    if proof := proofs.find_proof(actions, agent_id):
        limits.agents.prove(connection, proof.public_key)
    share = connection.share
    if share.is_unproven and not rate_limiter.has_credit(share):
        admission = rate_limiter.admit_repeats(share, actions, is_repeat=partial(proofs.is_repeat, agent_id=agent_id))
        await submitter.wait_while_paused(actions)
        return admission, is_list
    rate_limiter.charge_request(share)
    try:
        await submitter.wait_while_paused(actions)
        admission = rate_limiter.admit(share, actions)
    finally:
        rate_limiter.charge_body(share, body_bytes)
    if share.is_unproven and (proof := await proofs.search_for_proof(admission.actions, agent_id)):
        # An agent could otherwise double its rate by sending a forgery ahead of its actions.
        limits.agents.prove(connection, proof.public_key)
        rate_limiter.charge_request(connection.share)
        paid = rate_limiter.admit(connection.share, admission.actions)
        admission = dataclasses.replace(paid, refusals=[*paid.refusals, *admission.refusals])
    return admission, is_list


async def _submit_as_player(
    submitter: Submitter, actions: Sequence[ActionEnvelope], connection: Connection, player: Client, *, will_wait: bool
) -> list[SubmitResult]:
    screening = submitter.screening
    if len(actions) == 1 and screening.is_simple(actions[0]):
        error = screening.check_simple(actions[0], player)
        return await submitter.submit(actions, connection, will_wait=will_wait) if error is None else [error]
    async with screening.screen(actions, player) as errors:
        passed = [action for action, error in zip(actions, errors, strict=True) if error is None]
        accepted = iter(await submitter.submit(passed, connection, will_wait=will_wait))
    return [error or next(accepted) for error in errors]


def decode_actions(content_type: str, body: bytes) -> tuple[list[ActionEnvelope], bool]:
    """Decode the body of a submission. Return the actions, and whether they were sent as a list."""
    if content_type == JSON:
        return requests.actions_from_json(parse_json_body(body))
    try:
        return requests.actions_from_cbor(body, limit=MAX_BODY_BYTES)
    except (MalformedEncoding, TooLarge) as error:
        raise attribute_to_body(error, "send one action or a list of actions") from None
