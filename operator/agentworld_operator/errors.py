"""Exceptions of the operator: API server errors, reconcile timeouts and loss of leadership."""

from __future__ import annotations

from agentworld_core.errors import AgentWorldError

LASTING_REJECTIONS = 3
"""The number of rejections in a row that show a missing permission. An API server that is starting answers 403 too."""

UNREACHABLE_REMEDY = (
    "a NetworkPolicy probably blocks the connection. The Helm value networkPolicy.apiServerPorts must include the port"
    " that `kubectl get endpointslice kubernetes -n default` shows, and any networkPolicy.apiServerTo its addresses"
)


class KubernetesError(AgentWorldError):
    """A request to the API server failed. ``status`` is the HTTP status code, or 0 if there was no response."""

    code = "kubernetes_error"
    http_status = 502

    def __init__(self, message: str, *, status: int, field: str | None = None):
        super().__init__(message, field=field)
        self.status = status

    @property
    def is_rejection(self) -> bool:
        """Whether the API server rejected the request itself, for example because of a quota, a policy or the schema.

        False for errors that may be transient: 401, 409, 429, server errors and a missing response.
        """
        return 400 <= self.status < 500 and self.status not in (401, 409, 429)


class AlreadyExists(KubernetesError):
    """An object could not be created because one with the same name already exists."""

    code = "already_exists"


class Conflict(KubernetesError):
    """The object has been modified since it was read. The caller should read it again and retry."""

    code = "conflict"


class TlsFailed(KubernetesError):
    """The API server was reached, but the TLS handshake failed or its certificate was refused."""


class ReconcileTimeout(AgentWorldError):
    """A reconcile was cancelled because it did not finish in time."""

    code = "reconcile_timeout"


class WriteBlocked(Exception):
    """The fence has stopped a write, which ends the reconcile.

    It deliberately does not derive from AgentWorldError. Code that catches an error from a node or the API server and
    then continues must not catch this one.
    """


class NotLeading(WriteBlocked):
    """This operator has lost a Lease and must stop writing to a namespace, because another one may manage it now."""


class NeedsFreshRead(WriteBlocked):
    """A reconcile that reads from the cache wants to change something, and must start again from the API server."""


def choose_remedy(error: Exception, *, if_rejected: str) -> str:
    """Return the advice for a request that keeps failing. Only a rejection points to a missing CRD or permission."""
    if not isinstance(error, KubernetesError):
        return "check that no proxy answers in place of the API server"
    if isinstance(error, TlsFailed):
        return (
            "check that the API server's certificate lists this address, has not expired, and is signed by the CA in"
            " the ConfigMap kube-root-ca.crt, or in the kubeconfig if the operator uses one"
        )
    if error.status == 0:
        return UNREACHABLE_REMEDY
    return if_rejected if error.status in (401, 403, 404) else "check the health and the log of the API server"


def describe_error(error: Exception) -> str:
    """Return a description of an error that is safe to show in a status.

    Only the type of an unexpected exception is given, because its text could contain a secret.
    """
    if isinstance(error, AgentWorldError):
        return str(error)
    return f"internal error ({type(error).__name__}); see the operator's log"
