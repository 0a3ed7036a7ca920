"""The credentials of a client: the bearer token that it sends, and the way in which it verifies a TLS server."""

from __future__ import annotations

__lazy_modules__ = ["aiohttp", "agentworld_client.access.certificate_checks"]

import dataclasses
import functools
import ssl
from collections.abc import Callable

import aiohttp

from agentworld_client.access.certificate_checks import NodeIdentityCheck
from agentworld_core.access import InternalKey
from agentworld_core.dataclass import dataclass


@dataclass(frozen=True, kw_only=True)
class Credentials:
    """A bearer token and a check of the server's certificate.

    An empty ``token`` is not sent. If ``tls`` is None, the certificate must be signed by one of the system's CAs.
    """

    token: str = dataclasses.field(default="", repr=False)
    tls: ssl.SSLContext | aiohttp.Fingerprint | None = None


_credentials_by_url: dict[str, Credentials] = {}


def register_credentials(url: str, credentials: Credentials) -> None:
    """Use ``credentials`` in this process for every client of ``url`` that is not given any.

    The CLI calls this when it has found a world's address and credentials, because commands get only the address.
    """
    _credentials_by_url[url.rstrip("/")] = credentials


def find_credentials(url: str) -> Credentials:
    """Return the credentials that are registered for ``url``, or empty ones."""
    return _credentials_by_url.get(url, Credentials())


@dataclass(frozen=True)
class Endpoint:
    """The URL of a node, and the credentials to present there."""

    url: str
    credentials: Credentials = dataclasses.field(default_factory=Credentials)


_endpoint_finders: list[Callable[[str], Endpoint | None]] = []


def set_endpoint_finder(finder: Callable[[str], Endpoint | None] | None) -> None:
    """Let ``finder`` replace the URL and credentials of each request of the clients that are given no credentials.

    The CLI uses this to reach a local world at its internal port, while commands keep the client address.
    """
    _endpoint_finders[:] = [] if finder is None else [finder]


def get_endpoint_finder() -> Callable[[str], Endpoint | None] | None:
    """Return the function that ``set_endpoint_finder`` has set, to pass it on to another process."""
    return next(iter(_endpoint_finders), None)


def find_replacement(url: str) -> Endpoint | None:
    """Return the endpoint that takes the place of ``url`` for the next request, or None."""
    return _endpoint_finders[0](url) if _endpoint_finders else None


@functools.lru_cache(maxsize=4096)  # aiohttp reuses a connection only for the same Fingerprint object
def internal_credentials(key: InternalKey, peer_ids: frozenset[str] = frozenset()) -> Credentials:
    """Return the credentials for the internal port of a node.

    The node must prove that it holds the internal key. If ``peer_ids`` is not empty, it must also have one of these
    identities. Both are checked before a request, and with it the token, is sent.
    """
    return Credentials(token=key.token, tls=NodeIdentityCheck(key, peer_ids))
