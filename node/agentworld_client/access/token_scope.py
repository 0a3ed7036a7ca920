"""The addresses that may receive the token of the environment.

A token is valid in one world, and any other server that receives it could use it there. The token therefore belongs to
the addresses in AGENTWORLD_GATEWAY. Without that variable, it belongs to the gateway of the command, or to the address
with which a program creates its client.

Every command imports this module, so it must stay cheap to import.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from urllib.parse import SplitResult, urlsplit

from agentworld_client.access.links import split_link

GATEWAY_VARIABLE = "AGENTWORLD_GATEWAY"

_LOCALHOST = ("localhost", "127.0.0.1", "::1")
_command_gateway = ContextVar("command_gateway", default="")


@contextmanager
def command_gateway(addresses: str) -> Iterator[None]:
    """Name the gateway of a command, so that its clients of any other address do not get the token."""
    previous = _command_gateway.set(addresses)
    try:
        yield
    finally:
        _command_gateway.reset(previous)


def environment_gateway() -> str:
    """Return the addresses in AGENTWORLD_GATEWAY, or an empty string."""
    return os.environ.get(GATEWAY_VARIABLE, "").strip()


def token_gateway() -> str:
    """Return the comma-separated addresses that the token belongs to, or an empty string if only a client names any."""
    return environment_gateway() or _command_gateway.get()


def is_gateway(url: str, addresses: str) -> bool:
    """Return whether ``url`` is one of some comma-separated addresses, or the form of one with TLS.

    The path counts, because a proxy can serve several worlds under one host name.
    """
    for link in addresses.split(","):
        address = split_link(link.strip())[0]
        with suppress(ValueError):  # a malformed address matches nothing, and a client that uses it reports it
            given, target = urlsplit(address if "//" in address else f"http://{address}"), urlsplit(url)
            if _locate(given) == _locate(target) and target.scheme in (given.scheme, "https"):
                return True
    return False


def _locate(parts: SplitResult) -> tuple[str | None, int, str]:
    port = parts.port or (443 if parts.scheme == "https" else 80)
    return "localhost" if parts.hostname in _LOCALHOST else parts.hostname, port, parts.path.rstrip("/")
