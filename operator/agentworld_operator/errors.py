"""Errors of the API server, and of an operator that must not write."""

from __future__ import annotations

from agentworld_core.errors import AgentWorldError


class KubernetesError(AgentWorldError):
    """The API server refused or did not answer; ``status`` is its HTTP status, 0 when there was none."""

    code = "kubernetes_error"
    http_status = 502

    def __init__(self, message: str, *, status: int, field: str | None = None):
        super().__init__(message, field=field)
        self.status = status

    @property
    def is_rejection(self) -> bool:
        """True when it is about what was asked (quota, policy, schema), False for what may pass by itself."""
        return 400 <= self.status < 500 and self.status not in (401, 409, 429)


class AlreadyExists(KubernetesError):
    """An object of that name exists already."""

    code = "already_exists"


class Conflict(KubernetesError):
    """The object has changed since it was read; read again and try again."""

    code = "conflict"


class ReconcileTimeout(AgentWorldError):
    """A reconcile was cancelled because it did not finish in time."""

    code = "reconcile_timeout"


class NotLeading(Exception):
    """Another operator may look after the namespace by now, so this one does nothing more there.

    No AgentWorldError: what catches the refusal of a node or of the API server must not go on after this one.
    """
