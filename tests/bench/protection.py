"""A certificate, tokens and an access file for nodes that run without a control plane."""

from __future__ import annotations

import secrets
import ssl
from pathlib import Path

from agentworld_client.access.credentials import Credentials
from agentworld_control.tickets import TicketKey
from agentworld_core.access import ACCESS_FILE, AccessPolicy, ClientRules, PlayerRules, TokenGrant, token_digest
from agentworld_core.manifests.access_spec import DEFAULT_ACCESS
from agentworld_util.certificates import parse_certificate
from tests.private_cloud import create_certificates
from tests.unit.node.material import WORLD, now_ms

_TICKET_KEY = TicketKey.generate()


def issue_ticket(agent_id: str) -> str:
    """Return a player token that is valid with each access file of this process that accepts tickets."""
    return _TICKET_KEY.issue(WORLD, agent_id, now_ms=now_ms())


def write_access_file(folder: Path, *, tls: bool = False, tickets: bool = False) -> Credentials:
    """Write the access file of a new World, and with ``tls`` also ``ca.crt``. Return the credentials of a client."""
    token, certificate, context = secrets.token_urlsafe(32), None, None
    if tls:
        ca, key_and_chain = create_certificates()
        (folder / "ca.crt").write_text(ca, encoding="utf-8")
        certificate = parse_certificate(key_and_chain.encode(), key_and_chain.encode())
        context = ssl.create_default_context(cadata=ca)
    (default,) = DEFAULT_ACCESS.tokens
    policy = AccessPolicy(
        internal_key=secrets.token_hex(32),
        clients=ClientRules(tokens=(TokenGrant(name=default.name, role=default.role, digest=token_digest(token)),)),
        players=PlayerRules(world_name=WORLD, ticket_key=_TICKET_KEY.public_key) if tickets else None,
        tls=certificate,
        peers="Members",
    )
    (folder / ACCESS_FILE).write_text(policy.to_json(), encoding="utf-8")
    return Credentials(token=token, tls=context)
