"""A certificate, tokens and an access file for nodes that run without a control plane."""

from __future__ import annotations

import secrets
import ssl
from pathlib import Path

from agentworld_client.access.credentials import Credentials
from agentworld_control.tickets import TicketKey
from agentworld_core.access import ACCESS_FILE, AccessPolicy, ClientRules, PlayerRules, TokenGrant, token_digest
from agentworld_util.certificates import parse_certificate
from tests.private_cloud import create_certificates
from tests.unit.node.material import WORLD, now_ms

_TICKET_KEY = TicketKey.generate()


def issue_ticket(agent_id: str) -> str:
    """Return a player token that is valid with each access file of this process that accepts tickets."""
    return _TICKET_KEY.issue(WORLD, agent_id, now_ms=now_ms())


def write_access_file(folder: Path, *, tickets: bool = False) -> Credentials:
    """Write an access file that requires TLS and a token, and ``ca.crt``. Return the credentials of a client."""
    (ca, key_and_chain), token = create_certificates(), secrets.token_urlsafe(32)
    policy = AccessPolicy(
        internal_key=secrets.token_hex(32),
        clients=ClientRules(tokens=(TokenGrant(name="load", role="Submit", digest=token_digest(token)),)),
        players=PlayerRules(world_name=WORLD, ticket_key=_TICKET_KEY.public_key) if tickets else None,
        tls=parse_certificate(key_and_chain.encode(), key_and_chain.encode()),
    )
    (folder / ACCESS_FILE).write_text(policy.to_json(), encoding="utf-8")
    (folder / "ca.crt").write_text(ca, encoding="utf-8")
    return Credentials(token=token, tls=ssl.create_default_context(cadata=ca))
