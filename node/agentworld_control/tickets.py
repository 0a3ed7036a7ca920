"""The key with which the organizer of a world signs tickets, which are player tokens that need no identity provider.

The control plane generates and stores the key. Nodes get only its public half, so a gateway cannot issue tickets.
"""

from __future__ import annotations

import dataclasses
import re
import secrets

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from agentworld_core.dataclass import dataclass
from agentworld_core.player_claims import TICKET_ISSUER
from agentworld_core.token_revocations import SERIAL_CLAIM

TICKET_LIFETIME_MS = 30 * 86_400_000
TICKET_KEY_ENTRY = "key"


def ticket_secret_name(world_name: str) -> str:
    """Return the name of the Secret that holds a World's ticket key."""
    return f"{world_name}-tickets"


@dataclass(frozen=True)
class TicketKey:
    """A private Ed25519 key, as 64 hexadecimal digits."""

    secret: str = dataclasses.field(repr=False)

    @classmethod
    def generate(cls) -> TicketKey:
        """Create a random key."""
        return cls(secrets.token_hex(32))

    @classmethod
    def parse(cls, stored: bytes) -> TicketKey | None:
        """Return the key in the content of a file or a Secret, or None if that content is damaged."""
        secret = stored.decode(errors="replace").strip()
        return cls(secret) if re.fullmatch("[0-9a-f]{64}", secret) else None

    @property
    def public_key(self) -> str:
        """The key with which nodes verify tickets, as 64 hexadecimal digits."""
        return self._private_key().public_key().public_bytes_raw().hex()

    def issue(
        self, world_name: str, agent_id: str, *, now_ms: int, lifetime_ms: int = TICKET_LIFETIME_MS, serial: int = 0
    ) -> str:
        """Sign a ticket for an agent. ``serial`` is that of the world's latest revocation, which then spares it."""
        import jwt  # the operator stores the key but issues no tickets, so its image has no PyJWT

        claims = {
            "iss": TICKET_ISSUER,
            "aud": world_name,
            "sub": agent_id,
            "exp": (now_ms + lifetime_ms) // 1000,
        }
        if serial:
            claims[SERIAL_CLAIM] = serial
        # Without the optional header typ, the QR code of a link is smaller.
        return jwt.encode(claims, jwt.Key.load(self._private_key(), "EdDSA"), headers={"typ": None})

    def _private_key(self) -> Ed25519PrivateKey:
        return Ed25519PrivateKey.from_private_bytes(bytes.fromhex(self.secret))
