"""Import of libp2p without what a node never uses, which is half of its memory and of its start.

Any import of libp2p brings in all of it: QUIC, WebSocket, mDNS, certificates, a parser for C. Within ``lean_imports``

- a package of libp2p runs its ``__init__`` only when it is asked for a name that is defined there;
- a name from one of the modules in ``LATER`` stands for what it names, and brings the module in when it is used.

Both hold for what was imported then, so that who uses QUIC in the same process gets all of it, where the packages that
libp2p wants for it are installed. Ours do without them.
"""

from __future__ import annotations

import importlib.util
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from importlib.abc import Loader
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Any

LATER = frozenset(
    {
        "google.protobuf.internal.python_message",
        "libp2p.bitswap.cid",
        "libp2p.crypto.rsa",
        "libp2p.crypto.secp256k1",
        "libp2p.discovery.bootstrap.bootstrap",
        "libp2p.discovery.mdns.mdns",
        "libp2p.discovery.random_walk.rt_refresh_manager",
        "libp2p.discovery.upnp.upnp",
        "libp2p.rcmgr.manager",
        "libp2p.records.ipns",
        "libp2p.security.pnet.protector",
        "libp2p.security.tls.autotls.acme",
        "libp2p.security.tls.autotls.broker",
        "libp2p.transport.quic.config",
        "libp2p.transport.quic.stream",
        "multiaddr.resolvers",
        "prometheus_client",
        "psutil",
    }
)
"""Modules that libp2p imports and a node does not use. Their names are classes and functions, not values."""

_running = threading.RLock()


@contextmanager
def lean_imports() -> Iterator[None]:
    """Imports libp2p in parts, as the module says, until the end of the block."""
    finder = _Finder()
    sys.meta_path.insert(0, finder)
    try:
        yield
    finally:
        sys.meta_path.remove(finder)
        for name in LATER:
            if isinstance(sys.modules.get(name), _LaterModule):
                del sys.modules[name]
                package, _, module = name.rpartition(".")
                if package:
                    vars(sys.modules[package]).pop(module, None)


class _Finder:
    """Finds the modules of libp2p, and those that come later."""

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name in LATER:
            return ModuleSpec(name, _LaterLoader())
        if name.partition(".")[0] != "libp2p":
            return None
        spec = PathFinder.find_spec(name, path, target)
        if spec is not None and spec.loader is not None and spec.submodule_search_locations is not None:
            spec.loader = _PackageLoader(spec.loader)
        return spec


class _PackageLoader(Loader):
    def __init__(self, loader: Loader):
        self._loader = loader

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        return _Package(spec.name)

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__ is not None
        module.__loader__ = module.__spec__.loader = self._loader


class _Package(ModuleType):
    """A package whose ``__init__`` runs when it is first asked for something that it does not have yet."""

    def __getattr__(self, name: str) -> Any:
        is_lean = any(isinstance(finder, _Finder) for finder in sys.meta_path)
        if name.startswith("__") or (is_lean and importlib.util.find_spec(f"{self.__name__}.{name}")):
            raise AttributeError(name)  # of a module in it, which is imported then
        with _running:
            if type(self) is _Package:
                self.__class__ = ModuleType  # type: ignore[assignment]  # from here on it is like any other
                assert self.__spec__ is not None
                assert self.__spec__.loader is not None
                self.__spec__.loader.exec_module(self)
        return getattr(self, name)


class _LaterLoader(Loader):
    def create_module(self, spec: ModuleSpec) -> ModuleType:
        return _LaterModule(spec.name)

    def exec_module(self, module: ModuleType) -> None:
        """Does nothing."""


class _LaterModule(ModuleType):
    """Stands for a module, and has all names."""

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        return _Later(self.__name__, name)


class _Later:
    """Stands for a class or a function of a module that is not imported yet, or for an attribute of it."""

    def __init__(self, module: str, *names: str):
        self._module = module
        self._names = names

    def _found(self) -> Any:
        found: Any = importlib.import_module(self._module)
        for name in self._names:
            found = getattr(found, name)
        return found

    def __call__(self, *given: Any, **named: Any) -> Any:
        return self._found()(*given, **named)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        if isinstance(sys.modules.get(self._module), _LaterModule):
            return _Later(self._module, *self._names, name)
        return getattr(self._found(), name)

    def __mro_entries__(self, bases: tuple[Any, ...]) -> tuple[Any, ...]:
        return (self._found(),)

    def __instancecheck__(self, value: object) -> bool:
        module = sys.modules.get(self._module)  # of what is not imported there is no instance
        return module is not None and not isinstance(module, _LaterModule) and isinstance(value, self._found())

    def __or__(self, other: object) -> Any:  # in annotations
        return Any

    __ror__ = __or__
