"""Suggest a replacement for a name that the rule API does not have."""

from __future__ import annotations

import ast
import difflib
import functools
import random
from importlib import resources

_MODULES_FOR_PROGRAMS = (
    "agentworld.world", "agentworld.experiments", "agentworld.pettingzoo", "agentworld.testing",
    "agentworld_client.agent", "agentworld_client.gateway", "agentworld_client.player", "agentworld_client.errors",
)  # fmt: skip


@functools.cache
def parse_module(module: str) -> ast.Module:
    """Return the syntax tree of one of our modules without importing it, because its extra may not be installed."""
    package, _, name = module.partition(".")
    return ast.parse((resources.files(package) / f"{name or '__init__'}.py").read_bytes())


def suggest_name(name: str) -> str:
    """Return the remedy for importing ``name`` from ``agentworld``, which does not have it."""
    for module in _MODULES_FOR_PROGRAMS:
        if name in _read_public_names(module):
            return f"a program, but not a rule script, can write `from {module} import {name}`"
    if name in random.__all__ or name.startswith("rand"):
        return "for random numbers, use random, uniform, randint, gauss, choice, shuffle or sample"
    names = _read_public_names("agentworld")
    closest = difflib.get_close_matches(name, names)
    return f"did you mean {' or '.join(closest)}?" if closest else f"it has {', '.join(names)}"


def _read_public_names(module: str) -> list[str]:
    assignments = (node for node in parse_module(module).body if isinstance(node, ast.Assign))
    value = next(node.value for node in assignments if ast.unparse(node.targets[0]) == "__all__")
    return list(ast.literal_eval(value))
