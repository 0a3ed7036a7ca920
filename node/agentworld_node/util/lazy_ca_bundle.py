"""Certificates of the system, read when a TLS connection first needs them.

aiohttp makes two contexts for TLS when it is imported, and each reads all certificates that the system trusts. That is
a tenth of a node's start and 3 MiB, and few nodes ever open an ``https`` URL.
"""

from __future__ import annotations

import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any


class _LateContext(ssl.SSLContext):
    """A context that has no certificates yet; until it has them, it trusts nobody."""

    def wrap_bio(self, *given: Any, **named: Any) -> ssl.SSLObject:
        return self._complete().wrap_bio(*given, **named)

    def wrap_socket(self, *given: Any, **named: Any) -> ssl.SSLSocket:
        return self._complete().wrap_socket(*given, **named)

    def _complete(self) -> ssl.SSLContext:
        self.__class__ = ssl.SSLContext  # type: ignore[assignment]  # from here on it is like any other
        self.load_default_certs()
        return self


@contextmanager
def late_certificates() -> Iterator[None]:
    """Within the block, contexts that ask for the certificates of the system get them with their first connection."""

    def wait(context: ssl.SSLContext, _purpose: object = None) -> None:
        context.__class__ = _LateContext

    names = ("load_default_certs", "set_default_verify_paths")
    before = [(name, vars(ssl.SSLContext).get(name)) for name in names]
    for name in names:
        setattr(ssl.SSLContext, name, wait)
    try:
        yield
    finally:
        for name, method in before:
            if method is None:
                delattr(ssl.SSLContext, name)  # inherited
            else:
                setattr(ssl.SSLContext, name, method)
