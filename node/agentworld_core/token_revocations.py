"""The record of the players whose earlier tokens are revoked. It is part of the access policy, and only grows.

Each revocation has a *serial*: the control plane's Unix time in milliseconds, raised if necessary so that it exceeds
all earlier serials. A ticket carries the latest serial at the time when it was signed, so no clock decides whether it
is older than a revocation. For the token of an issuer, the claim ``iat`` is compared with the serial.
"""

from __future__ import annotations

import dataclasses
import functools
import json
from collections.abc import Collection, Mapping
from typing import Annotated

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.manifests.fields import as_manifest, integer, items, prune_to_schema, read_spec, section, text

MAX_REVOKED_AGENTS = 2048
MAX_RECORDED_BANS = 4096
MAX_SERIAL = 2**53 - 1
SERIAL_CLAIM = "rev"

Bans = Mapping[str, Collection[str]]
"""The agents that applied proposals have banned, by an ID of the proposal."""


@dataclass(frozen=True, kw_only=True)
class RevokedAgent:
    """The latest revocation of one agent's tokens."""

    agent: Annotated[str, text(256)]
    serial: Annotated[int, integer(0, MAX_SERIAL)]


@dataclass(frozen=True, kw_only=True)
class TokenRevocations:
    """The revocations of a world."""

    agents: Annotated[tuple[RevokedAgent, ...], items(section(RevokedAgent), MAX_REVOKED_AGENTS)] = ()
    floor: Annotated[int, integer(0, MAX_SERIAL)] = 0
    """The serial of all other agents. It takes over from an entry that leaves a full record, so no token is revived."""
    bans: Annotated[tuple[str, ...], items(text(16), MAX_RECORDED_BANS)] = ()
    """The IDs of the bans that have already caused a revocation."""

    @property
    def serial(self) -> int:
        """The serial of the latest revocation, or 0 if there is none."""
        return max(self._serials.values(), default=self.floor)

    def serial_of(self, agent_id: str) -> int:
        """Return the serial that a token of this agent must have reached."""
        return self._serials.get(agent_id, self.floor)

    def revoke(self, agent_ids: Collection[str], *, now_ms: int) -> TokenRevocations:
        """Return the record in which all tokens that these agents have so far are revoked."""
        serial = max(now_ms, self.serial + 1)
        return self.merge(TokenRevocations(agents=tuple(RevokedAgent(agent=name, serial=serial) for name in agent_ids)))

    def record_bans(self, bans: Bans, *, now_ms: int) -> TokenRevocations:
        """Revoke the tokens of the agents in each new ban. Gateways keep enforcing a ban that finds no room here."""
        new = sorted(bans.keys() - self.bans)[: MAX_RECORDED_BANS - len(self.bans)]
        if not new:
            return self
        revoked = self.revoke([agent_id for ban in new for agent_id in bans[ban]], now_ms=now_ms)
        return dataclasses.replace(revoked, bans=tuple(sorted([*self.bans, *new])))

    def merge(self, other: TokenRevocations | None) -> TokenRevocations:
        """Return a record that revokes every token that either record revokes."""
        if other is None or other in (self, NO_REVOCATIONS):
            return self
        names = dict.fromkeys(row.agent for row in (*self.agents, *other.agents))
        rows = sorted(((max(self.serial_of(name), other.serial_of(name)), name) for name in names), reverse=True)
        return TokenRevocations(
            agents=tuple(RevokedAgent(agent=name, serial=serial) for serial, name in rows[:MAX_REVOKED_AGENTS]),
            floor=max(self.floor, other.floor, *(serial for serial, _ in rows[MAX_REVOKED_AGENTS:])),
            bans=tuple(sorted({*self.bans, *other.bans})[:MAX_RECORDED_BANS]),
        )

    def encode(self) -> bytes:
        """Return the content of the file or the Secret entry that stores the record."""
        return json.dumps(as_manifest(self), sort_keys=True).encode()

    @staticmethod
    def parse(stored: bytes) -> TokenRevocations | None:
        """Return the record that ``encode`` has stored, or None if the content is damaged."""
        try:
            return read_spec(TokenRevocations, prune_to_schema(TokenRevocations, json.loads(stored)))
        except ValueError, RecursionError, InvalidField:
            return None

    @functools.cached_property
    def _serials(self) -> Mapping[str, int]:
        return {row.agent: row.serial for row in self.agents}


NO_REVOCATIONS = TokenRevocations()
