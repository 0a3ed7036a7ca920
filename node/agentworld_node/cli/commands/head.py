"""Command ``head``, which scripts run again and again: it imports the client only when a plain request fails."""

from __future__ import annotations

import http.client
from urllib.parse import urlsplit

from agentworld_core.codec import decode
from agentworld_core.errors import MalformedEncoding
from agentworld_core.messages import WorldHeadAnnounce
from agentworld_node.cli.app import DEFAULT_GATEWAY, Answer, Gateway, app, command
from agentworld_node.cli.output import console, print_pairs

ANSWER_SECONDS = 2.0
"""How long a plain request may take; the client has more patience."""
MAX_HEAD_BYTES = 1024 * 1024


@command(app)
def head(gateway: Gateway = DEFAULT_GATEWAY) -> Answer:
    """Show the newest committed block of a node."""
    found = _asked_plainly(gateway) or _asked(gateway)
    if found is None:
        return Answer(None, lambda: console.print("no block has been committed yet; submit an action first"))
    facts = {
        "world": found.world_id,
        "height": found.height,
        "block_hash": found.block_hash,
        "state_root": found.state_root,
        "term": found.term,
        "epoch": found.directory_epoch,
        "signers": len(found.certificate.votes),
    }
    return Answer(facts, lambda: print_pairs("Head", [(name.replace("_", " "), facts[name]) for name in facts]))


def _asked_plainly(gateway: str) -> WorldHeadAnnounce | None:
    """Returns the head that a gateway answers at once; None for anything else, which is for the client to explain."""
    try:
        address = urlsplit(gateway)
        if address.scheme != "http" or address.hostname is None or "," in gateway or "@" in gateway:
            return None
        connection = http.client.HTTPConnection(address.hostname, address.port, timeout=ANSWER_SECONDS)
        try:
            connection.request("GET", f"{address.path.rstrip('/')}/v1/head", headers={"Accept": "application/cbor"})
            answer = connection.getresponse()
            return decode(WorldHeadAnnounce, answer.read(MAX_HEAD_BYTES)) if answer.status == 200 else None
        finally:
            connection.close()
    except (OSError, ValueError, http.client.HTTPException, MalformedEncoding):
        return None


def _asked(gateway: str) -> WorldHeadAnnounce | None:
    """Returns the head of a gateway, None before the first block."""
    import asyncio

    from agentworld_client.gateway import GatewayClient

    async def ask() -> WorldHeadAnnounce | None:
        async with GatewayClient(gateway) as client:
            return await client.head()

    return asyncio.run(ask())
