"""Sign and verify the requests of players, and build the answers that need no rules. The functions here are pure.

A bearer token gives a role, and is often shared by all players of a game. The signature of the agent's own key decides
whose data a request may read. It covers the world, the agent, the time, the path and the query, so a captured signature
can only repeat the same request, and only for a few minutes.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Protocol

from agentworld_client.visibility import visible_description
from agentworld_core.codec import encode_value
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField, NotFound, Unauthorized
from agentworld_core.ids import check_id
from agentworld_core.signing import Ed25519Signer, Signer, key_id_of, verify_bytes
from agentworld_core.world.actions import banned_error
from agentworld_core.world.agent_keys import WRONG_KEY as WRONG_KEY  # noqa: PLC0414 - clients import it from here
from agentworld_core.world.agent_keys import read_registration
from agentworld_core.world.modules.module_table import last_beat
from agentworld_core.world.state import AgentCount, LeftRecord, NonceWindow, read_clock, read_rules, start_positions
from agentworld_core.world.tree import Tree

AGENT_HEADER, KEY_HEADER = "Agentworld-Agent", "Agentworld-Key"
TIME_HEADER, SIGNATURE_HEADER = "Agentworld-Time", "Agentworld-Signature"
SIGNATURE_HEADERS = (AGENT_HEADER, KEY_HEADER, TIME_HEADER, SIGNATURE_HEADER)
MAX_SIGNATURE_AGE_MS = 300_000
SIGNATURE_EXPIRED = "signature_expired"
"""The reason of the error for a request whose time is too far from the gateway's."""
WRONG_KEY_REMEDY = (
    "use the agent's key file with --key or key= (in the web UI where it joined: Key, then Download key), or another ID"
    " if you may choose one. If that key is lost or stolen, `agentworld keys rotate` or a client's `rekey` prints a new"
    " public key, which the world's administrator can assign with an AgentKey resource"
)
"""The advice for a refused key. It never offers that key for assignment, because a thief may have it too."""
MAX_POLL_SECONDS = 30
DEFAULT_ROWS, MAX_ROWS = 100, 1000
MAX_PAGE_BLOCKS = 256
"""The number of blocks that are searched for one page of events."""

_DOMAIN = b"agentworld/v1/player\0"
_HEADER_FORMATS = {
    KEY_HEADER: ("[0-9a-f]{64}", "the agent's public key as 64 lowercase hexadecimal digits"),
    TIME_HEADER: ("[0-9]{1,15}", "the Unix time in milliseconds"),
    SIGNATURE_HEADER: ("[0-9a-f]{128}", "an Ed25519 signature as 128 lowercase hexadecimal digits"),
}


class SigningAgent(Protocol):
    """The part of an ``Agent`` that signs requests."""

    world_id: str
    actor_id: str
    signer: Ed25519Signer


@dataclass(frozen=True)
class Requester:
    """The agent id that a request names, and the key that has signed the request."""

    agent_id: str
    public_key: bytes


def signed_content(world_id: str, agent_id: str, *, time_ms: int, path: str, query: Mapping[str, str]) -> bytes:
    """Return the bytes that an agent signs for a request. ``path`` starts with ``/v1/``, and ``query`` is decoded."""
    return _DOMAIN + encode_value([world_id, agent_id, time_ms, path, {**query}])


def sign_request(
    signer: Signer, world_id: str, *, agent_id: str, time_ms: int, path: str, query: Mapping[str, str]
) -> dict[str, str]:
    """Return the headers that authenticate a request as that of an agent."""
    signature = signer.sign(signed_content(world_id, agent_id, time_ms=time_ms, path=path, query=query))
    return {
        AGENT_HEADER: agent_id,
        KEY_HEADER: signer.public_key.hex(),
        TIME_HEADER: str(time_ms),
        SIGNATURE_HEADER: signature.hex(),
    }


def verify_request(
    headers: Mapping[str, str], world_id: str, *, path: str, query: Mapping[str, str], now_ms: int
) -> Requester:
    """Verify the signature of a request, and return its signer. ``check_key`` tells whether that key owns the id.

    Raises InvalidField for a missing or malformed header, and Unauthorized for a wrong or expired signature.
    """
    if AGENT_HEADER not in headers:
        remedy = f"sign the request with the agent's key, and send the headers {', '.join(SIGNATURE_HEADERS)}"
        raise InvalidField("is required", field=AGENT_HEADER, remedy=remedy)
    agent_id = check_id(headers[AGENT_HEADER], field=AGENT_HEADER)
    for name, (pattern, meaning) in _HEADER_FORMATS.items():
        if not re.fullmatch(pattern, headers.get(name, "")):
            raise InvalidField(f"must be {meaning}", field=name)
    public_key, time_ms = bytes.fromhex(headers[KEY_HEADER]), int(headers[TIME_HEADER])
    if abs(time_ms - now_ms) > MAX_SIGNATURE_AGE_MS:
        raise Unauthorized(
            f"differs from the gateway's time by more than {MAX_SIGNATURE_AGE_MS // 60_000} minutes",
            field=TIME_HEADER,
            value=time_ms,
            remedy="sign the request again, with the time now_ms of /v1/player/world",
            reason=SIGNATURE_EXPIRED,
        )
    content = signed_content(world_id, agent_id, time_ms=time_ms, path=path, query=query)
    if not verify_bytes(public_key, bytes.fromhex(headers[SIGNATURE_HEADER]), content):
        raise Unauthorized(
            "does not match the request",
            field=SIGNATURE_HEADER,
            remedy=f"sign the world id {world_id}, the agent, the time, the path and the query with the agent's key",
            reason="bad_signature",
        )
    return Requester(agent_id, public_key)


def check_key(tree: Tree, requester: Requester) -> None:
    """Raise NotFound if the requester's id is unregistered, and Unauthorized if it is banned or has another key."""
    if _registration_status(tree, requester) == "unregistered":
        raise NotFound("is not registered", field="agent", value=requester.agent_id, remedy="register the agent first")


def _registration_status(tree: Tree, requester: Requester) -> str:
    """Return ``active``, ``left`` or ``unregistered``. Raises Unauthorized if the id is banned or has another key."""
    record = read_registration(tree, requester.agent_id)
    if record is None:
        return "unregistered"
    if isinstance(record, LeftRecord) and record.is_banned:
        raise banned_error(requester.agent_id)
    if record.public_key != requester.public_key:
        raise Unauthorized(
            "is registered with a different key",
            field="agent",
            value=requester.agent_id,
            remedy=WRONG_KEY_REMEDY,
            reason=WRONG_KEY,
        )
    if not isinstance(record, LeftRecord):
        return "active"
    return "left" if record.has_registered else "unregistered"


def record_document(tree: Tree, requester: Requester, *, height: int, description: Mapping[str, Any]) -> dict[str, Any]:
    """Return the facts that an agent needs to register and to sign actions. The agent need not be registered."""
    status = _registration_status(tree, requester)
    nonces = NonceWindow.read(tree, requester.agent_id, key_id_of(requester.public_key)) or NonceWindow()
    # The start position follows from the number of agents, which a view may be meant to hide.
    has_view = any(module.get("view") for module in description["modules"].values())
    return {
        "agent": requester.agent_id,
        "height": height,
        "status": status,
        "rules": read_rules(tree),
        "next_nonce": nonces.next_free,
        "nonce_window": nonces.encode().hex(),
        "start_position": [*next(start_positions(None if has_view else AgentCount.read(tree), 0, 0))],
    }


def key_scope_of(genesis_hash: str) -> str:
    """Return the text that tells the stored keys of two worlds with the same name apart.

    It has 48 of the hash's 256 bits. The whole hash seeds the random numbers of block 1, so players do not get it.
    """
    return genesis_hash[:12]


def world_document(
    tree: Tree,
    world_id: str,
    *,
    genesis_hash: str,
    is_fork: bool,
    height: int,
    time_ms: int,
    now_ms: int,
    paused: bool,
    description: Mapping[str, Any],
    clock_estimate: tuple[int, int] | None = (0, 0),
) -> dict[str, Any]:
    """Return the facts about a world that every player may read without a signature.

    ``clock_estimate`` is by how much the world's clock is ahead of the latest block, and its rate; None if unknown.
    """
    clock_ms, clock_now_ms, clock_rate = read_clock(tree), None, None
    if clock_ms is not None and clock_estimate is not None:
        ahead_ms, clock_rate = clock_estimate
        clock_now_ms = clock_ms + ahead_ms
    return {
        "world_id": world_id,
        "key_scope": key_scope_of(genesis_hash),
        "is_fork": is_fork,
        "rules": read_rules(tree),
        "height": height,
        "time_ms": time_ms,
        "now_ms": now_ms,
        "clock_ms": clock_ms,
        "clock_now_ms": clock_now_ms,
        "clock_rate": clock_rate,
        "has_beats": last_beat(tree) is not None,
        "paused": paused,
        "description": visible_description(description),
    }


def unknown_action_error(action_id: str) -> NotFound:
    """Build the error for an action that is unknown or belongs to another agent. A player cannot tell the two apart."""
    return NotFound(
        "is not an action of this agent that this node has",
        field="action_id",
        value=action_id,
        remedy="submit the signed action again to learn its outcome; an action is executed at most once",
    )
