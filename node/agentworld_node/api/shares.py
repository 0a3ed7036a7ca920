"""Decide whose share of a server's limits a request uses.

| Client | Slots and mempool turns | Memory | Rate limit |
|---|---|---|---|
| An agent with a player token | the agent | the agent | the agent |
| A shared Player token | token and address | token and address | the token |
| The default token | token and address | token and address | token and address |
| Any other token | the token | token and address | the token |
| No token | the address | the address | the address |

The guests of a share proxy count like the users of a shared Player token, each with its own address.

A player token can leak. A request therefore uses a separate, *unproven* share until it has shown the agent's key.
"""

from __future__ import annotations

from agentworld_core.access import Client, Role
from agentworld_core.dataclass import dataclass
from agentworld_core.manifests.access_spec import DEFAULT_ACCESS
from agentworld_core.ordering.mempool import agent_source

GUEST_SOURCE_ADDRESS = "127.0.0.2"
"""The address from which a share proxy connects to the gateway. Only Linux has this address by default."""
GUEST_HEADER = "Agentworld-Guest"
"""The header in which a share proxy names the address of its guest. It is ignored from all other addresses.

A program that can connect from GUEST_SOURCE_ADDRESS gains nothing with it, because it can use any loopback address.
"""
GUEST_AGENT_HEADER = "Agentworld-Guest-Agent"
"""The response header in which the gateway tells a share proxy the agent of a guest's ticket."""
_MAX_ADDRESS_CHARACTERS = 64
_DEFAULT_TOKEN_NAMES = frozenset(token.name for token in DEFAULT_ACCESS.tokens)


@dataclass(frozen=True, kw_only=True)
class Share:
    """The names under which the limits count one client.

    ``name`` counts slots and mempool turns, ``memory_owner`` counts memory, and ``rate_name`` counts credits. The
    clients of one ``group`` also have a common limit on slots, so that they cannot lock out all other clients together.
    ``description`` and ``rate_description`` name the client in errors.
    """

    name: str
    memory_owner: str
    rate_name: str
    description: str
    rate_description: str
    group: str = ""
    is_agent: bool = False
    is_player: bool = False
    is_unproven: bool = False


def initial_share(share: Share) -> Share:
    """Return the share in which a client's requests start. Only an agent has a separate one."""
    if not share.is_agent:
        return share
    description = f"a client without a new signature of {share.description}"
    return _agent_share(f"unproven {share.name}", description, is_unproven=True)


def _agent_share(name: str, description: str, *, is_unproven: bool = False) -> Share:
    return Share(
        name=name,
        memory_owner=name,
        rate_name=name,
        description=description,
        rate_description=description,
        group="agents",
        is_agent=True,
        is_player=True,
        is_unproven=is_unproven,
    )


def share_of(client: Client | None, address: str, *, guest_address: str = "") -> Share:
    """Return the share of a client at an address. ``guest_address`` is the value of GUEST_HEADER, if there is one."""
    if client is not None and client.agent_id:
        return _agent_share(agent_source(client.agent_id), f"the agent {client.agent_id}")
    token_name = "" if client is None else client.token_name
    is_player = client is not None and client.role in (Role.PLAYER, Role.VIEW)
    is_guest = bool(guest_address) and address == GUEST_SOURCE_ADDRESS
    credential = f"token {token_name}" if token_name else address
    rate_description = f"the {credential}" if token_name else "this client address"
    place = f"guest {guest_address[:_MAX_ADDRESS_CHARACTERS]}" if is_guest else address
    owner = f"{credential} at {place}" if token_name else place
    if token_name in _DEFAULT_TOKEN_NAMES and not is_player:
        # All programs of a new World have this token. As one client, a busy one would use up the limits of all.
        credential, rate_description = f"{credential} at {address}", "this client address"
    is_shared = is_guest or (is_player and bool(token_name))
    return Share(
        name=owner if is_shared else credential,
        memory_owner=owner,
        rate_name=credential,
        description="this client address" if is_shared else rate_description,
        rate_description=rate_description,
        group=credential if is_shared else "",
        is_player=is_player,
    )
