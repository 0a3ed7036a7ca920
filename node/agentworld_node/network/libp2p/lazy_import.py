"""Import libp2p lazily, skipping the parts that a node never uses. This halves its memory use and import time.

Importing any part of libp2p normally loads all of it, including QUIC, WebSocket, mDNS, certificates and a C parser.
Inside ``lazy_imports``, an import hook changes two things:

- A libp2p package runs its ``__init__`` only when code accesses a name that is defined there.
- A name imported from one of the ``DEFERRED_MODULES`` is a proxy, which imports the real module on first use.

The lazy packages and proxies keep working after the block. Other code in the same process can therefore still use QUIC,
for example, if the packages that libp2p needs for it are installed. Our own distributions omit those packages.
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

# Do not add a module from which plain values are imported, because the import hook replaces each name with a proxy.
DEFERRED_MODULES = frozenset(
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
"""Modules that libp2p imports but a node does not use.

Only classes and functions may be imported from them, because a proxy cannot stand in for a plain value.
"""

_init_lock = threading.RLock()


@contextmanager
def lazy_imports() -> Iterator[None]:
    """Install the import hook that loads libp2p lazily, for the duration of the block.

    On exit, the placeholder modules are removed from ``sys.modules``, so that a later import loads the real ones.
    """
    finder = _LazyFinder()
    sys.meta_path.insert(0, finder)
    try:
        yield
    finally:
        sys.meta_path.remove(finder)
        for name in DEFERRED_MODULES:
            if isinstance(sys.modules.get(name), _PlaceholderModule):
                del sys.modules[name]
                package, _, module = name.rpartition(".")
                if package:
                    vars(sys.modules[package]).pop(module, None)


class _LazyFinder:
    """An import hook that makes libp2p's packages lazy, and replaces the deferred modules with placeholders."""

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name in DEFERRED_MODULES:
            return ModuleSpec(name, _PlaceholderLoader())
        if name.partition(".")[0] != "libp2p":
            return None
        spec = PathFinder.find_spec(name, path, target)
        if spec is not None and spec.loader is not None and spec.submodule_search_locations is not None:
            spec.loader = _LazyPackageLoader(spec.loader)
        return spec


class _LazyPackageLoader(Loader):
    """Creates a lazy package without running its ``__init__``, and restores the real loader for later use."""

    def __init__(self, loader: Loader):
        self._loader = loader

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        return _LazyPackage(spec.name)

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__ is not None
        module.__loader__ = module.__spec__.loader = self._loader


class _LazyPackage(ModuleType):
    """A package that runs its ``__init__`` on the first access to a missing attribute."""

    def __getattr__(self, name: str) -> Any:
        is_hook_active = any(isinstance(finder, _LazyFinder) for finder in sys.meta_path)
        if name.startswith("__") or (is_hook_active and importlib.util.find_spec(f"{self.__name__}.{name}")):
            raise AttributeError(name)  # for a submodule, this makes the import system import it
        with _init_lock:
            if type(self) is _LazyPackage:
                self.__class__ = ModuleType  # type: ignore[assignment]  # from now on it is an ordinary module
                assert self.__spec__ is not None
                assert self.__spec__.loader is not None
                self.__spec__.loader.exec_module(self)
        return getattr(self, name)


class _PlaceholderLoader(Loader):
    def create_module(self, spec: ModuleSpec) -> ModuleType:
        return _PlaceholderModule(spec.name)

    def exec_module(self, module: ModuleType) -> None:
        """Do nothing, because a placeholder module has no code."""


class _PlaceholderModule(ModuleType):
    """A placeholder for a deferred module, which returns a proxy for every attribute."""

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        return _Proxy(self.__name__, name)


class _Proxy:
    """A proxy for a class or function of a deferred module, or for one of its attributes.

    Calling or subclassing the proxy imports the real module.
    """

    def __init__(self, module: str, *names: str):
        self._module = module
        self._names = names

    def _resolve(self) -> Any:
        """Import the real module and return the object that this proxy represents."""
        target: Any = importlib.import_module(self._module)
        for name in self._names:
            target = getattr(target, name)
        return target

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self._resolve()(*args, **kwargs)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        if isinstance(sys.modules.get(self._module), _PlaceholderModule):
            return _Proxy(self._module, *self._names, name)
        return getattr(self._resolve(), name)

    def __mro_entries__(self, bases: tuple[Any, ...]) -> tuple[Any, ...]:
        return (self._resolve(),)

    def __instancecheck__(self, value: object) -> bool:
        module = sys.modules.get(self._module)  # a class that was never imported has no instances
        return module is not None and not isinstance(module, _PlaceholderModule) and isinstance(value, self._resolve())

    def __or__(self, other: object) -> Any:  # supports ``X | None`` in annotations
        return Any

    __ror__ = __or__
