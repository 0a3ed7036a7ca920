"""The tickets of ``kubectl agentworld share``, and the address at which players reach a World."""

from __future__ import annotations

import asyncio
import base64
import json
import re
import secrets
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any

from agentworld_cli.app import Answer
from agentworld_cli.formats import Output
from agentworld_cli.kubectl.access import SecretReader
from agentworld_cli.kubectl.runner import Kubectl
from agentworld_cli.kubectl.status import conditions_of
from agentworld_cli.output import errors
from agentworld_cli.revoking import (
    describe_delay,
    describe_revoked,
    finish_revocation,
    wait_for_revocation,
    wait_until_enforced,
)
from agentworld_cli.tickets import issue_tickets, print_tickets, tickets_disabled_error
from agentworld_client.access.credentials import Endpoint
from agentworld_control import conditions as reasons
from agentworld_control.tickets import TICKET_KEY_ENTRY, TicketKey, ticket_secret_name
from agentworld_control.token_revocations import RECORD_ENTRY, REQUEST_ENTRY, read_requests
from agentworld_core.errors import InvalidField, NotAvailable, NotFound, Unauthorized
from agentworld_core.token_revocations import TokenRevocations


def share_world(
    kubectl: Kubectl,
    world: Mapping[str, Any],
    agent_ids: Sequence[str],
    *,
    public: str,
    lifetime_ms: int,
    revoke: Sequence[str],
    node: AbstractContextManager[Endpoint],
    output: Output,
) -> Answer:
    """Revoke the tokens of the agents in ``revoke``, and then return a link with a ticket for each of ``agent_ids``.

    ``node`` is entered only to look up the revoked agents.
    """
    name, gateway = world["metadata"]["name"], world["spec"].get("gateway") or {}
    if (gateway.get("access") or {}).get("players") is None:
        raise tickets_disabled_error(name, "kubectl apply -f FILE", field="--player" if agent_ids else "--revoke")
    url = ""
    if agent_ids:
        url = _check_public_url(public) if public else _find_public_url(gateway)
    if not revoke:
        return _issue_links(kubectl, world, agent_ids, url=url, lifetime_ms=lifetime_ms)
    serial = asyncio.run(_revoke_tokens(kubectl, world, revoke))
    shared = _issue_links(kubectl, world, agent_ids, url=url, lifetime_ms=lifetime_ms) if agent_ids else None

    async def find_delay() -> str:
        current = kubectl.world(name)
        return describe_delay(serial, (current.get("status") or {}).get("access") or {}, conditions_of(current))

    async def confirm() -> list[dict[str, Any]]:
        await wait_until_enforced(find_delay)
        return await describe_revoked(revoke, node)

    return asyncio.run(finish_revocation(confirm, shared, output=output))


def _issue_links(
    kubectl: Kubectl, world: Mapping[str, Any], agent_ids: Sequence[str], *, url: str, lifetime_ms: int
) -> Answer:
    name = world["metadata"]["name"]
    key, entries = _read_ticket_secret(kubectl, name)
    tickets = issue_tickets(
        key, name, agent_ids, base_link=f"{url}/", lifetime_ms=lifetime_ms, revocations=entries.get(RECORD_ENTRY, b"")
    )
    if doomed := [
        agent_id for request in read_requests(entries).values() for agent_id in request if agent_id in agent_ids
    ]:
        message = f"a revocation of {doomed[0]} is waiting for the operator, and would also revoke a new ticket"
        raise NotAvailable(message, remedy="try again in a few seconds")
    if url.startswith("http:") and not re.match(r"http://(127\.0\.0\.1|localhost)(:|/|$)", url):
        errors.print("warning: without HTTPS, tickets can be read on the network, and browsers cannot sign actions")
    applied = next((row for row in conditions_of(world) if row["type"] == reasons.ACCESS_APPLIED), {})
    if applied.get("status") != "True":
        cause = applied.get("message") or "the operator has not reported AccessApplied"
        errors.print(f"note: the tickets may not work yet: {cause}")
    return Answer({"world": name, "tickets": tickets}, lambda: print_tickets(tickets))


def _check_public_url(url: str) -> str:
    if not re.fullmatch(r"https?://[^/?#@\s]+(/[^?#\s]*)?", url):
        remedy = "use a URL such as https://world.example.com"
        raise InvalidField("is not the URL of a gateway", field="--public", value=url, remedy=remedy)
    return url.rstrip("/")


def _find_public_url(gateway: Mapping[str, Any]) -> str:
    """Return the URL of the World's Ingress or HTTPRoute. Raise InvalidField if neither names a host."""
    ingress = gateway.get("ingress") or {}
    hosts = [ingress.get("host"), *((gateway.get("httpRoute") or {}).get("hostnames") or ())]
    # Browsers can sign actions only over HTTPS, so an Ingress without a certificate is behind a proxy that has one.
    for host in hosts:
        if host and not host.startswith("*"):
            return f"https://{host}"
    raise InvalidField(
        "is required, because the World has no Ingress or HTTPRoute with a host name",
        field="--public",
        remedy="give the URL at which players reach the gateways, such as https://world.example.com",
    )


async def _revoke_tokens(kubectl: Kubectl, world: Mapping[str, Any], agent_ids: Sequence[str]) -> int:
    """Ask the operator to revoke the earlier tokens of these agents, and return the serial that it has recorded."""
    name = world["metadata"]["name"]
    if world["spec"].get("paused"):
        raise NotAvailable(f"{name} is paused, so the operator revokes nothing", remedy="set spec.paused to false")
    key, _ = _read_ticket_secret(kubectl, name)
    # Each request has its own entry, so that two commands at the same time do not overwrite each other.
    entry, secret_name = f"{REQUEST_ENTRY}-{secrets.token_hex(4)}", ticket_secret_name(name)
    patch = json.dumps({"data": {entry: base64.b64encode(",".join(agent_ids).encode()).decode()}})
    try:
        kubectl.run("patch", "secret", secret_name, "--type=merge", "--patch-file=/dev/stdin", input_text=patch)
    except Unauthorized as error:
        raise Unauthorized(error.message, remedy=_ask_for_role(secret_name, "get, patch")) from None
    serial = 0

    async def find_delay() -> str:
        nonlocal serial
        current_key, entries = _read_ticket_secret(kubectl, name)
        if current_key != key:
            raise NotAvailable(f"Secret {secret_name} was replaced during the revocation", remedy="repeat the command")
        record = TokenRevocations.parse(entries.get(RECORD_ENTRY, b""))
        if entry in entries or record is None:
            return "the operator has not processed it. Check that it is running"
        serial = record.serial
        return ""

    await wait_for_revocation(find_delay, advice="so only create any new links afterward, with --player")
    return serial


def _read_ticket_secret(kubectl: Kubectl, world_name: str) -> tuple[TicketKey, dict[str, bytes]]:
    """Return the ticket key, and all entries of its Secret."""
    name = ticket_secret_name(world_name)
    remedy = f"wait for the operator, or run `{kubectl.format_command(f'describe aw {world_name}')}` to see why"
    try:
        data = kubectl.read("secret", name).get("data") or {}
    except Unauthorized:
        raise Unauthorized(f"Secret {name} {SecretReader.FORBIDDEN}", remedy=_ask_for_role(name, "get")) from None
    except NotFound:
        raise NotAvailable(f"Secret {name} does not exist", remedy=remedy) from None
    entries = {entry: base64.b64decode(value) for entry, value in data.items()}
    key = TicketKey.parse(entries.get(TICKET_KEY_ENTRY, b""))
    if key is None:
        raise NotAvailable(f"Secret {name} is damaged", remedy=remedy)
    return key, entries


def _ask_for_role(secret_name: str, verbs: str) -> str:
    rule = f'{{apiGroups: [""], resources: [secrets], resourceNames: [{secret_name}], verbs: [{verbs}]}}'
    return f"ask for a Role with the rule {rule}"
