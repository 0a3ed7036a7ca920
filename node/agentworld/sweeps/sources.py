"""Identify the modules and packages that a process has imported, or would import."""

from __future__ import annotations

import functools
import importlib.metadata
import importlib.util
import os
import re
import site
import sys
import sysconfig
from collections.abc import Callable, Mapping
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from types import ModuleType
from typing import Any

from agentworld.sweeps.inputs import Inputs, hash_file, hash_source

OUR_PACKAGES = (
    "agentworld",
    "agentworld_client",
    "agentworld_core",
    "agentworld_node",
    "agentworld_sandbox",
    "agentworld_util",
)
MAIN_MODULES = ("__main__", "__mp_main__")
_first_seen: dict[str, tuple[object, Inputs]] = {}


def is_installed(module: str, file: str | None) -> bool:
    """Return whether a module belongs to Python, agent-world or an installed package, as opposed to the user."""
    package = module.partition(".")[0]
    if package in OUR_PACKAGES:
        return True
    return package in sys.stdlib_module_names if file is None else is_in_library(str(file))


@functools.lru_cache(maxsize=1024)
def is_in_library(file: str) -> bool:
    """Return whether a file is a part of Python, agent-world or an installed package."""
    return "/site-packages/" in file or (os.path.realpath(file) + os.sep).startswith(_list_library_directories())


@functools.cache
def _list_library_directories() -> tuple[str, ...]:
    directories = [sysconfig.get_path("stdlib"), *site.getsitepackages(), site.getusersitepackages()]
    directories += [str(Path(__file__).parents[2] / package) for package in OUR_PACKAGES]
    return tuple(os.path.realpath(directory) + os.sep for directory in directories)


def list_namespaces() -> dict[str, dict[str, Any]]:
    """Return the globals of each imported module, without triggering a lazy import."""
    modules = [item for item in sys.modules.copy().items() if issubclass(type(item[1]), ModuleType)]
    return {name: object.__getattribute__(module, "__dict__") for name, module in modules}


def list_imported(observed: Inputs, *, at_start: bool = False) -> Inputs:
    """Return the versions of the imported packages and of the user's modules, except for the main script.

    Python imports a module once, so later edits of the file are ignored until the module is reloaded. ``observed`` has
    the versions that files had when a run imported them.
    """
    if at_start and "IPython.extensions.autoreload" in sys.modules:  # it patches modules without importing them again
        _first_seen.clear()
    imported: Inputs = {}
    read_version = functools.cache(_read_version)  # a package follows all the submodules that it has imported
    for name, namespace in list_namespaces().items():
        spec = namespace.get("__spec__")
        if name not in _first_seen or _first_seen[name][0] is not spec:
            _first_seen[name] = spec, _identify_module(name, namespace, observed, read_version=read_version)
        imported |= _first_seen[name][1]
    return imported


def _identify_module(
    name: str, namespace: Mapping[str, Any], observed: Inputs, *, read_version: Callable[[tuple[Path, ...]], str]
) -> Inputs:
    file, package = namespace.get("__file__"), name.partition(".")[0]
    if not isinstance(file, str) or package in (*OUR_PACKAGES, *MAIN_MODULES):
        return {}
    if ("code", file) in observed:
        return dict.fromkeys([("module", name), ("code", file)], observed["code", file])
    if not is_installed(name, file):
        return {("module", name): hash_source(file)}
    if package in sys.stdlib_module_names:
        return {}
    metadata = _find_metadata(package, file)
    if not metadata:
        return {("module", name): hash_file(file)}
    if name != package and _first_seen.get(package, (None, {}))[1]:
        return {}
    return {("package", package): read_version(metadata)}


def find_importable(kind: str, name: str) -> str | None:
    """Return the version that a module or a package would have if it was imported now."""
    spec = find_spec(name)
    file = spec and (spec.origin or next(iter(spec.submodule_search_locations or ()), None))
    if not file:
        return None
    if kind == "package":
        return _read_version(_find_metadata(name, file))
    return hash_file(file) if is_in_library(file) else hash_source(file)


def find_spec(name: str) -> ModuleSpec | None:
    """Locate a module without importing its parents."""
    package, *parts = name.split(".")
    try:
        spec = importlib.util.find_spec(package)
    except ImportError, ValueError:  # a module that a program has created in memory
        return None
    for part in parts:
        spec = spec and PathFinder.find_spec(part, list(spec.submodule_search_locations or ()))
    return spec


def _find_metadata(package: str, file: str) -> tuple[Path, ...]:
    directory, found, _ = file.rpartition(f"-packages{os.sep}")
    if not os.path.isdir(directory + found):
        return ()
    return tuple(_index_packages(directory + found, os.stat(directory + found).st_mtime_ns).get(package, ()))


@functools.lru_cache(maxsize=16)
def _index_packages(directory: str, _write_time: int) -> dict[str, list[Path]]:
    """Return the metadata directories by import name. ``packages_distributions`` takes seconds for the same."""
    index: dict[str, list[Path]] = {}
    for metadata in sorted(Path(directory).glob("*-info")):
        lists = [file.read_bytes() for file in (metadata / "RECORD", metadata / "top_level.txt") if file.is_file()]
        for name in set(re.findall(rb"\n(\w+)", b"\n".join([b"", *lists]))):
            index.setdefault(name.decode(), []).append(metadata)
    return index


def _read_version(metadata: tuple[Path, ...]) -> str:
    """Return the versions of distributions, without parsing all of their metadata."""
    distributions = map(importlib.metadata.Distribution.at, metadata)
    texts = [found.read_text("METADATA") or found.read_text("PKG-INFO") or "" for found in distributions]
    return " ".join(line[1] for text in texts if (line := re.search(r"(?m)^Version: (.*)", text)))
