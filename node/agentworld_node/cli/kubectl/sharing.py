"""The tickets of ``kubectl agentworld share``, and the address at which players reach a World."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any

from agentworld_control import conditions as reasons
from agentworld_control.tickets import TICKET_KEY_ENTRY, TicketKey, ticket_secret_name
from agentworld_core.errors import InvalidField, NotAvailable, Unauthorized
from agentworld_node.cli.app import Answer
from agentworld_node.cli.kubectl.access import SecretReader
from agentworld_node.cli.kubectl.runner import Kubectl
from agentworld_node.cli.kubectl.status import conditions_of
from agentworld_node.cli.output import errors
from agentworld_node.cli.tickets import issue_tickets, print_tickets, tickets_disabled_error


def share_world(kubectl: Kubectl, world: Mapping[str, Any], agent_ids: Sequence[str], *, public: str) -> Answer:
    """Return a link with a ticket for each agent as a command result."""
    name, gateway = world["metadata"]["name"], world["spec"].get("gateway") or {}
    if (gateway.get("access") or {}).get("players") is None:
        raise tickets_disabled_error(name, "kubectl apply -f FILE")
    url = _check_public_url(public) if public else _find_public_url(gateway)
    tickets = issue_tickets(_read_ticket_key(kubectl, name), name, agent_ids, base_link=f"{url}/")
    if url.startswith("http:") and not re.match(r"http://(127\.0\.0\.1|localhost)(:|/|$)", url):
        errors.print("warning: without HTTPS, tickets can be read on the network, and browsers cannot sign actions")
    applied = next((row for row in conditions_of(world) if row["type"] == reasons.ACCESS_APPLIED), {})
    if applied.get("status") != "True":
        cause = applied.get("message") or "the operator has not reported AccessApplied"
        errors.print(f"note: the tickets may not work yet: {cause}", markup=False)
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


def _read_ticket_key(kubectl: Kubectl, world_name: str) -> TicketKey:
    name, secrets = ticket_secret_name(world_name), SecretReader(kubectl)
    if key := TicketKey.parse(secrets.read(name, TICKET_KEY_ENTRY).encode()):
        return key
    problem = secrets.problems.get(name, "is damaged")
    if problem == SecretReader.FORBIDDEN:
        rule = f'{{apiGroups: [""], resources: [secrets], resourceNames: [{name}], verbs: [get]}}'
        raise Unauthorized(f"Secret {name} {problem}", remedy=f"ask for a Role with the rule {rule}")
    describe = kubectl.format_command(f"describe aw {world_name}")
    raise NotAvailable(f"Secret {name} {problem}", remedy=f"wait for the operator, or run `{describe}` to see why")
