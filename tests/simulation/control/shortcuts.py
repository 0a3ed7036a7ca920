"""Speedups for the control plane's simulator: caches of pure functions that every reconcile repeats.

A cache lasts for one run, and its key is the whole argument. It stores no exception.
"""

from __future__ import annotations

import functools
import marshal
import sys
from collections.abc import Callable, Iterable
from typing import Any

import pytest

from agentworld_core.manifests.resources import MembershipKey, Resource, Validator, World, parse_manifest
from agentworld_core.planning.topology import Topology, plan_world
from agentworld_core.signing import Ed25519Signer

_WITHOUT_REFERENCES = 2
"""The last format of ``marshal`` in which the bytes of a value do not depend on its reference counts."""


def install(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Ed25519Signer, "from_pem", staticmethod(functools.cache(Ed25519Signer.from_pem)))
    encode_pem = Ed25519Signer.pem
    pem_of = functools.cache(lambda seed: encode_pem(Ed25519Signer(seed)))
    patch.setattr(Ed25519Signer, "pem", lambda signer: pem_of(bytes(signer.seed)))
    _replace_imports(patch, parse_manifest, _caching_parser())
    _replace_imports(patch, plan_world, _caching_planner())


def _replace_imports(patch: pytest.MonkeyPatch, function: Callable[..., Any], cached: Callable[..., Any]) -> None:
    """Replace a function in the modules that have imported it, so that later imports still get the real one."""
    for name, module in list(sys.modules.items()):
        is_user = name.startswith(("agentworld", __package__)) and name not in (function.__module__, __name__)
        if is_user and vars(module).get(function.__name__) is function:
            patch.setattr(module, function.__name__, cached)


def _caching_parser() -> Callable[[Any], Resource]:
    parse_bytes = functools.cache(lambda data: parse_manifest(marshal.loads(data)))

    def parse(manifest: Any) -> Resource:
        try:
            data = marshal.dumps(manifest, _WITHOUT_REFERENCES)
        except ValueError:  # it has more than plain values
            return parse_manifest(manifest)
        return parse_bytes(data)

    return parse


def _caching_planner() -> Callable[..., Topology]:
    """Resources are frozen but not hashable. Each entry keeps its resources alive, so that their ids stay unique."""
    plans: dict[tuple[int, ...], tuple[Topology, object]] = {}

    def plan(world: World, validators: Iterable[Validator], keys: Iterable[MembershipKey]) -> Topology:
        validators, keys = tuple(validators), tuple(keys)
        resources = (world, *validators, *keys)
        identity = (len(validators), *map(id, resources))
        if identity not in plans:
            plans[identity] = plan_world(world, validators, keys), resources
        return plans[identity][0]

    return plan
