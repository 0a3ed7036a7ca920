"""Bearer tokens that the user provides in a directory, such as a mounted Secret, with one file per agent."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from pathlib import Path

from agentworld_core.errors import InvalidField
from agentworld_core.hashing import content_id
from agentworld_core.ids import check_id
from agentworld_util.secret_files import read_secret

log = logging.getLogger(__name__)

RELOAD_MS = 1000
"""The files are read at most this often, so that a request does not cost one read per agent."""


class TokenDirectory:
    """Finds the agent of a token, and follows changes of the files.

    An agent whose file is missing or invalid cannot be used, but the other agents can. Deleting one entry of a Secret
    therefore revokes one token, and does not keep the server from starting. The constructor raises InvalidField only if
    no agent has a usable token.
    """

    def __init__(self, directory: Path, agents: Sequence[str], *, now_ms: int):
        self._paths = {agent: directory / check_id(agent, field="agent") for agent in agents}
        self._reported: set[str] = set()
        self._read_ms = now_ms
        self._agents_by_hash, errors = self._read()
        if errors and not self._agents_by_hash:
            raise errors[0]
        self._report(errors)

    def find_agent(self, token: str, *, now_ms: int) -> str | None:
        """Return the ID of the agent that has this token, or None."""
        if now_ms - self._read_ms >= RELOAD_MS:
            self._read_ms = now_ms
            self._agents_by_hash, errors = self._read()
            self._report(errors)
        # Looking up the hash keeps the response time from revealing how much of a token is correct.
        return self._agents_by_hash.get(content_id(token.encode()))

    def _read(self) -> tuple[dict[str, str], list[InvalidField]]:
        """Return the agents by the hash of their token, and the errors of the agents without a usable token."""
        holders: dict[str, list[str]] = {}
        errors = []
        for agent, path in self._paths.items():
            try:
                token = read_secret(path, field="--tokens")
            except InvalidField as error:
                errors.append(error)
            else:
                holders.setdefault(content_id(token.encode()), []).append(agent)
        for agents in holders.values():
            if len(agents) > 1:
                message = f"the agents {', '.join(agents)} have the same token"
                errors.append(InvalidField(message, field="--tokens", remedy="give each agent its own token"))
        return {digest: agents[0] for digest, agents in holders.items() if len(agents) == 1}, errors

    def _report(self, errors: Sequence[InvalidField]) -> None:
        """Log each error when it first appears."""
        messages = {str(error) for error in errors}
        for message in sorted(messages - self._reported):
            log.warning("an agent has no usable token: %s", message)
        self._reported = messages
