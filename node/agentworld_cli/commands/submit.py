"""The ``agentworld submit`` command, which parses actions from arguments or files, signs them and submits them."""

from __future__ import annotations

import asyncio
import math
import re
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any

import typer

from agentworld_cli.app import FAILED, Answer, app, command
from agentworld_cli.completion import complete
from agentworld_cli.formats import Output, print_json
from agentworld_cli.json_values import respell_as_json
from agentworld_cli.node_status import describe_clocks
from agentworld_cli.options import DEFAULT_GATEWAY, Gateway, OutputOption, OwnAgent, OwnKey
from agentworld_cli.output import outcome_text, print_error, print_pairs, print_rows, value_text
from agentworld_cli.own_agent import default_agent_id
from agentworld_client.agent import ConnectedAgent, refusal_error
from agentworld_client.connection.exactly_once import find_unknown_outcome, latest_version
from agentworld_client.description import actions_of, example, field_text, module_refusal, payloads_of
from agentworld_client.errors import ActionNotTaken, GatewayError, GatewayUnreachable, OutcomeUnknown
from agentworld_client.gateway import GatewayClient, find_key
from agentworld_client.gateway_source import GatewaySource
from agentworld_client.identity.key_lookup import attach_key_ring, has_other_keys, is_wrong_key, key_ring_of
from agentworld_client.identity.key_rings import open_key_ring
from agentworld_client.identity.player_requests import WRONG_KEY_REMEDY
from agentworld_client.key_change import finish_change
from agentworld_client.nodes.status import NodeStatus
from agentworld_client.player import PlayerClient, identify_world, open_agent
from agentworld_client.submit import Agent, submit_all
from agentworld_core.codec import encode_value
from agentworld_core.errors import (
    AgentWorldError,
    InvalidField,
    MalformedEncoding,
    NotAvailable,
    NotFound,
    TimedOut,
    TooLarge,
)
from agentworld_core.messages import MAX_PAYLOAD_BYTES, ActionEnvelope
from agentworld_core.signing import Ed25519Signer
from agentworld_core.text_input import parse_finite, parse_json, parse_json_stream
from agentworld_core.world.actions import AGENT_REGISTER, EXAMPLES, PAYLOADS, sign_action
from agentworld_core.world.state import MAX_NONCE, LeftRecord
from agentworld_util.input_files import decode_argument, read_file, source_name

_INTEGER = re.compile(r"[-+]?[0-9]{1,18}")
_NUMBER = re.compile(r"[-+]?([0-9]+\.?[0-9]*|\.[0-9]+)([eE][-+]?[0-9]+)?")
_JSON = re.compile(r'[\[{"].*|-?(0|[1-9][0-9]*)(\.[0-9]+)?|true|false|null|True|False|None', re.DOTALL)


@command(app)
async def submit(
    context: typer.Context,
    words: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="KIND [PAYLOAD]…",
            help="One or more action kinds, each followed by a JSON payload or by NAME=VALUE fields.",
            autocompletion=complete,
        ),
    ] = None,
    *,
    key: OwnKey = None,
    agent: OwnAgent = None,
    file: Annotated[
        list[Path] | None,
        typer.Option(
            "--file",
            "-f",
            help='Read actions from a JSON Lines file of {"kind": …, "payload": …} objects. Use - for standard input.',
        ),
    ] = None,
    wait: Annotated[bool, typer.Option("--wait/--no-wait", help="Wait until the actions are committed.")] = True,
    nonce: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=MAX_NONCE,
            help="Nonce of the first action. Repeating a command with the same nonce applies its actions only once."
            " Default: the current time in microseconds.",
        ),
    ] = None,
    gateway: Gateway = DEFAULT_GATEWAY,
    explain: Annotated[
        bool, typer.Option("--help", "-h", help="Show this message, or the payload fields of KIND if one is given.")
    ] = False,
    output: OutputOption = Output.table,
) -> Answer | None:
    """Sign and submit one or more actions.

    The built-in actions are agent.register, agent.move, agent.leave, object.create, object.update, object.delete,
    message.send and mailbox.clear. Modules add more, and `--help KIND` shows the fields of each. Without --key, a new
    agent is registered first.

    In NAME=VALUE, a value that looks like JSON, or like Python's True, False or None, is parsed unless the field is
    declared as a string. Any other value is a string.

    The status of a receipt is pooled or committed; only committed is final. Exits with code 1 if an action is refused.
    Exits with code 3 if an action is not committed in time or the gateway does not respond, and then prints the --nonce
    with which the command can be repeated safely.

    Examples:
        agentworld submit --agent ada agent.move '{"to": [3, 4]}'
        agentworld submit --agent ada lake.fish fish=3
        agentworld submit --help agent.move
    """
    if explain:
        if words:
            return await _describe_action_kind(words[0], gateway)
        return Answer({}, lambda: typer.echo(context.get_help()))
    if nonce is not None:
        _check_nonce(nonce)
    ring = None if key is None else open_key_ring(key)
    if agent is None and not (words or file):
        raise typer.BadParameter(
            "is missing; specify an action kind such as agent.register, or --file", param_hint="KIND"
        )
    requested = _collect_actions(words or [], file or [])
    async with GatewaySource(gateway) if file else GatewayClient(gateway) as client:
        world = await identify_world(client)
        requested = await _convert_and_validate(client, requested, may_be_repeated=nonce is not None)
        me = ConnectedAgent(client, await open_agent(client, agent or default_agent_id(world), world=world, ring=ring))
        await finish_change(client, me.agent, commit=me.submit)
        if key is None and nonce is None and requested[0][0] != AGENT_REGISTER and not await _has_left(me):
            await me.register()
        actor = _with_nonce(me.agent, nonce or time.time_ns() // 1000)
        actions = [actor.act(item_kind, item_payload) for item_kind, item_payload in requested]
        if nonce is not None:
            # The client may re-sign an action under a new nonce, but it never re-signs a copy. Copying therefore
            # preserves the requested nonce.
            signer = await _find_key_of_first_attempt(me, actions[0])
            actions = [sign_action(action, signer) for action in actions]
        await _send(client, actions, wait=wait, output=output)
    return None


async def _has_left(agent: ConnectedAgent) -> bool:
    if agent.client.is_player:
        return bool((await agent.player.record())["status"] == "left")
    record = await agent.client.value(LeftRecord.key(agent.id).decode())
    return record is not None and LeftRecord.from_value(record).has_registered


async def _send(client: GatewayClient, actions: list[ActionEnvelope], *, wait: bool, output: Output) -> None:
    """Submit signed actions and print their receipts.

    Exits with an error if an action is refused. Raises TimedOut if an action's status is unknown, or if ``wait`` is set
    and it is not committed in time.
    """
    try:
        receipts = await submit_all(client, actions, wait=wait)
    except GatewayUnreachable as error:
        # The error's remedy is kept, because it explains how to reach the gateway.
        error.message += f"; {_retry_advice(actions)}"
        raise
    except GatewayError as error:
        if find_unknown_outcome(actions, error) is None:
            raise
        raise TimedOut(f"the actions may still be committed: {error}", remedy=_retry_advice(actions)) from error
    except asyncio.CancelledError:  # Ctrl-C
        message = "interrupted, but the actions may still be committed"
        print_error(TimedOut(message, remedy=_retry_advice(actions)), output)
        raise
    for receipt in receipts:
        if is_wrong_key(receipt.get("error", {})):
            receipt["error"]["remedy"] = WRONG_KEY_REMEDY
    if output is Output.json:
        for receipt in receipts:
            print_json(receipt)
    else:
        print_rows(["Action", "Status", "Height", "Outcome"], [_receipt_row(receipt) for receipt in receipts])
    states = [_receipt_status(receipt) for receipt in receipts]
    if "refused" in states or any(receipt.get("ok") is False for receipt in receipts):
        raise typer.Exit(FAILED)
    if "unknown" in states or (wait and any(state != "committed" for state in states)):
        causes = [] if "unknown" in states else await _fetch_clock_problems(client)
        message = "; ".join(["it is not yet known whether all actions were committed", *causes])
        raise TimedOut(message, remedy=_retry_advice(actions))


async def _fetch_clock_problems(client: GatewayClient) -> list[str]:
    """Return descriptions of the clock skews that the node reports, which may explain a timeout.

    A gateway does not refuse actions because of a single peer's clock, so the skew shows up only as a timeout.
    """
    if client.is_player:
        return []
    try:
        return describe_clocks(NodeStatus.from_json(await client.status()))
    except AgentWorldError as error:
        return [f"the status of the node cannot be read: {error.message}"]


class _RawValue(str):
    """The text after the ``=`` in a ``NAME=VALUE`` argument, before it is converted to the field's type."""

    __slots__ = ()

    def read(self, name: str, schema: Mapping[str, Any]) -> Any:
        """Convert the text to the type that ``schema`` declares for the field ``name``.

        A text field keeps the text. For other fields, text that looks like JSON is parsed, also in Python's spelling.
        """
        types = schema.get("type")
        is_text = (
            types == "string" or (types == ["string", "null"] and self != "null") or self in schema.get("enum", ())
        )
        if types in ("integer", ["integer", "null"]) and _INTEGER.fullmatch(self):
            return int(self)  # JSON would reject leading zeros and a plus sign.
        if types in ("number", ["number", "null"]) and _NUMBER.fullmatch(self) and math.isfinite(float(self)):
            return float(self)  # JSON would reject .5, and in a field without a type, 1e5 is text.
        if is_text or not _JSON.fullmatch(self):
            return str(self)
        return _parse_payload(respell_as_json(self), name)


async def _convert_and_validate(
    client: GatewayClient, requested: list[tuple[str, Any]], *, may_be_repeated: bool
) -> list[tuple[str, Any]]:
    """Convert the ``NAME=VALUE`` fields of actions to their declared types, and validate the payloads.

    Raises ActionNotTaken if a module would refuse a payload.

    Set ``may_be_repeated`` if the user may be retrying an earlier submission. The validation is then skipped, because
    the first attempt may already have been accepted under earlier rules.
    """
    description = await client.known_description() if any(kind not in PAYLOADS for kind, _ in requested) else None
    schemas = actions_of(description) if description else PAYLOADS
    for kind, payload in requested:
        fields: Any = schemas.get(kind, {}).get("properties", {})
        raw_values = {name: value for name, value in payload.items() if isinstance(value, _RawValue)}
        payload |= {name: value.read(name, fields.get(name, {})) for name, value in raw_values.items()}
        _check_payload(payload, "PAYLOAD")
        if not may_be_repeated and (refusal := module_refusal(description, kind, payload)):
            raise ActionNotTaken("denied", refusal, remedy=f"nothing was sent; see `agentworld submit --help {kind}`")
    return requested


async def _describe_action_kind(kind: str, gateway: str) -> Answer:
    """Return the result of ``submit --help KIND``: the action's payload fields, as the node describes them."""
    async with GatewayClient(gateway) as client:
        description = await client.description()
    payloads = payloads_of(description, kind)
    if not payloads:
        remedy = f"use one of {', '.join(actions_of(description))}"
        raise InvalidField("is not an action of this world", field="KIND", value=kind, remedy=remedy)

    def show() -> None:
        for module, schema in payloads.items():
            fields = schema.get("properties", {})
            sample = value_text(example(schema)) if module else EXAMPLES.get(kind, "{}")
            explanation = schema.get("description", "" if "properties" in schema else "The payload is not documented.")
            print_pairs(
                f"{kind} '{sample}'  {explanation}" + (f"  ({module})" if module else ""),
                [(name, field_text(schema, name)) for name in fields],
            )

    return Answer(payloads, show)


def _with_nonce(agent: Agent, nonce: int) -> Agent:
    """Return a copy of an agent whose next action is signed with this nonce."""
    copy = Agent(agent.signer, world_id=agent.world_id, actor_id=agent.actor_id, clock=lambda: (nonce - 1) * 1000)
    attach_key_ring(copy, key_ring_of(agent))
    return copy


async def _find_key_of_first_attempt(me: ConnectedAgent, action: ActionEnvelope) -> Ed25519Signer:
    """Return the key with which an earlier run has sent this action, or else the agent's valid key.

    Each key has its own nonces. After a change of the key, the new key would execute the action a second time.
    """
    if not has_other_keys(me.agent):
        return me.agent.signer
    for key in key_ring_of(me.agent).candidates():
        earlier = PlayerClient(me.client, Agent(key, world_id=action.world_id, actor_id=me.id))
        try:
            receipt = await earlier.receipt(sign_action(action, key).action_id)
        except GatewayError as error:
            if error.code != NotFound.code:
                raise
        else:
            if not is_wrong_key(receipt):
                return key
    await find_key(me.client, me.agent)
    return me.agent.signer


def _check_nonce(nonce: int) -> None:
    """Raise InvalidField for a nonce far in the future, such as a time in nanoseconds instead of microseconds.

    The nonce also serves as the action's timestamp, so the node would report a misleading clock error.
    """
    if nonce > time.time_ns() // 100:
        remedy = "use the time in microseconds, such as $(date +%s%6N)"
        raise InvalidField("is too far in the future", field="--nonce", value=nonce, remedy=remedy)


def _retry_advice(actions: list[ActionEnvelope]) -> str:
    """Return advice on how to retry actions whose outcome is unknown.

    If the client has re-signed them under new nonces, a retry is not safe, so the advice is to look up the receipt.
    """
    resigned_ids = [latest_version(action).action_id for action in actions if latest_version(action) is not action]
    if resigned_ids:
        return f"check the result with `agentworld inspect receipt {resigned_ids[-1]}`"
    return f"run the same command with --nonce {actions[0].nonce} to retry; no action is applied twice"


def _collect_actions(words: list[str], files: list[Path]) -> list[tuple[str, Any]]:
    """Return the kind and payload of each action in the arguments or files.

    Raises InvalidField if both are given, so that no input is silently ignored.
    """
    if not files:
        return _parse_arguments(words)
    if words:
        raise InvalidField(
            "cannot be combined with --file", field="KIND", value=words[0], remedy="put all actions in the file"
        )
    return [action for file in files for action in _read_actions(file)]


def _parse_arguments(words: list[str]) -> list[tuple[str, Any]]:
    """Parse arguments of the form ``KIND [PAYLOAD | NAME=VALUE ...]`` into pairs of kind and payload."""
    if not words:
        raise InvalidField(
            "is required", field="KIND", remedy="specify an action kind such as agent.register, or --file"
        )
    actions: list[tuple[str, Any]] = []
    payload_allowed = False
    for word in words:
        is_payload = word.lstrip().startswith(("{", "[", '"')) or word.isdigit()
        name, is_field, value = word.partition("=")
        if is_field and not is_payload:
            if not actions or name in actions[-1][1]:
                message = "is given twice" if actions else "must follow an action kind"
                raise InvalidField(message, field=name, value=value, remedy="write KIND NAME=VALUE … for each action")
            actions[-1][1][decode_argument(name, field="NAME")] = _RawValue(decode_argument(value, field=name))
            payload_allowed = False
            continue
        if is_payload and not payload_allowed:
            message = "is a second payload for one action" if actions else "must follow an action kind"
            raise InvalidField(message, field="PAYLOAD", value=word, remedy="write KIND PAYLOAD for each action")
        if is_payload:
            payload = _parse_payload(word)
            if not isinstance(payload, dict):
                raise InvalidField(
                    "must be an object", field="PAYLOAD", value=word, remedy='use a JSON object such as {"to": [3, 4]}'
                )
            actions[-1] = (actions[-1][0], payload)
        else:
            actions.append((word, {}))
        payload_allowed = not is_payload
    return actions


def _parse_payload(word: str, field: str = "PAYLOAD") -> Any:
    try:
        return parse_json(decode_argument(word, field=field), field=field, parse_float=parse_finite)
    except InvalidField as error:
        # Shells strip quotes, so the JSON that arrives here often differs from the text that the user typed.
        quoting_hint = (
            "payload in single quotes: '{\"to\": [3, 4]}'" if field == "PAYLOAD" else "value in single quotes"
        )
        error.remedy = f"{error.remedy}; in a shell, put the whole {quoting_hint}"
        raise


def _read_actions(file: Path) -> list[tuple[str, Any]]:
    """Read the actions in a file of JSON documents. A document may span lines, and may be a list of actions."""
    name = source_name(file)
    actions = []
    for line, document in parse_json_stream(read_file(file), field=name, parse_float=parse_finite):
        if isinstance(document, list) and document:
            actions += [_read_action(item, f"{name}, line {line}, item {n}") for n, item in enumerate(document, 1)]
        else:
            actions.append(_read_action(document, f"{name}, line {line}"))
    if not actions:
        raise InvalidField("contains no actions", field=name)
    return actions


def _read_action(item: object, field: str) -> tuple[str, Any]:
    form = 'use {"kind": …, "payload": {…}}'
    if not isinstance(item, dict) or "kind" not in item:
        raise InvalidField("has no kind", field=field, value=value_text(item, limit=80), remedy=form)
    if not isinstance(item["kind"], str):
        raise InvalidField("must be a string", field=f"{field}.kind", value=item["kind"], remedy=form)
    # An action may omit its payload, but any other key is probably a misspelling of "payload".
    if "payload" not in item and len(item) > 1:
        others = ", ".join(name for name in item if name != "kind")
        raise InvalidField("has no payload", field=field, value=others, remedy=form)
    payload = item.get("payload", {})
    if not isinstance(payload, dict):
        raise InvalidField("must be an object", field=f"{field}.payload", value=payload)
    _check_payload(payload, f"{field}.payload")
    return item["kind"], payload


def _check_payload(payload: dict[str, Any], field: str) -> None:
    """Raise an error that names ``field`` if no action can carry a payload. Signing would fail without its place."""
    try:
        size = len(encode_value(payload))
    except MalformedEncoding as error:
        error.field = field + (error.field or "").removeprefix("value")
        raise
    if size > MAX_PAYLOAD_BYTES:
        message = f"takes {size} bytes, but the limit is {MAX_PAYLOAD_BYTES}"
        raise TooLarge(message, field=field, remedy="split the data among several actions")


def _receipt_status(receipt: dict[str, Any]) -> str:
    """Return the status in a receipt. For an error, return "unknown" if the action may be committed, else "refused"."""
    if "error" not in receipt:
        return str(receipt["status"])
    error = receipt["error"]
    if error["code"] in ("not_a_gateway", NotAvailable.code) and error.get("retryable"):
        return "unknown"  # a proxy or an earlier attempt may have delivered the action
    return "unknown" if error["code"] in (GatewayUnreachable.code, OutcomeUnknown.code) else "refused"


def _receipt_row(receipt: dict[str, Any]) -> list[object]:
    if "error" in receipt:
        error = receipt["error"]
        message = "; ".join(filter(None, (refusal_error(error).message, error.get("remedy"))))
        return [receipt.get("action_id"), _receipt_status(receipt), None, f"{error['code']}: {message}"]
    outcome = outcome_text(receipt) if receipt["status"] == "committed" else "-"
    return [receipt["action_id"], receipt["status"], receipt.get("height"), outcome]
