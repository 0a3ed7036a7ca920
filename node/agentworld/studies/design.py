"""The design of a study: everything except the models that determines its result."""

from __future__ import annotations

import inspect
import numbers
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import KW_ONLY, field
from pathlib import Path
from typing import Any

from agentworld.studies.prompts import Prompt
from agentworld.studies.repeats import CHANGED
from agentworld.world import World
from agentworld_client.mcp.notes import build_note
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.ids import is_id

# A note has the settings of the request beside these fields.
_RESERVED_SETTINGS = ("agent", "answer", "error", "failure", "messages", "model", "response", "round", "usage", CHANGED)


@dataclass(frozen=True)
class Design:
    """The validated fields of a Study, which describes them."""

    rules: Path | str | Sequence[Path | str] | Callable[[int], World]
    agents: Sequence[str]
    _: KW_ONLY
    prompt: Prompt | None = None
    tools: Sequence[str] | None = None
    rounds: int = 1
    round_ms: int = 1_000
    until: Callable[[World], object] | None = None
    take_turns: bool = False
    seed: int = 1
    settings: Mapping[str, Any] = field(default_factory=dict)

    def __post_init__(self) -> None:
        parsed = {
            "agents": _parse_agents(self.agents),
            "tools": None if self.tools is None else _parse_names(self.tools, "tools"),
            "rounds": parse_integer(self.rounds, "rounds", minimum=1),
            "round_ms": parse_integer(self.round_ms, "round_ms", minimum=0),
            "seed": parse_integer(self.seed, "seed"),
            "take_turns": bool(self.take_turns),
            "settings": _parse_settings(self.settings),
        }
        for name, value in parsed.items():
            object.__setattr__(self, name, value)
        for name, example in (("prompt", "lambda turn: turn.observation"), ("until", "lambda world: False")):
            function = getattr(self, name)
            if function is not None and (not callable(function) or inspect.iscoroutinefunction(function)):
                raise InvalidField(f"must be an ordinary function, such as `{example}`", field=name, value=function)
        if "wait" in (self.tools or ()):
            raise InvalidField("cannot include wait, because time passes only between rounds", field="tools")


def create_world(design: Design, *, is_new: bool) -> World:
    """Create the world in which a study starts. A study with answers keeps the world that they were given in."""
    rules: Any = design.rules
    if isinstance(rules, World):
        remedy = "pass `lambda seed: World(..., seed=seed)`, because each start of the study needs a new one"
        raise InvalidField("cannot be a World", field="rules", remedy=remedy)
    if not callable(rules):
        return World(rules, seed=design.seed)
    world = rules(design.seed)
    if not isinstance(world, World) or world._fast:  # noqa: SLF001 - not public API
        raise InvalidField("must return a World without fast=True", field="rules", value=repr(world))
    if is_new and world._seed == "":  # noqa: SLF001
        message = "returns a World without a seed, so every seed of the study would get the same random numbers"
        raise InvalidField(message, field="rules", remedy="pass it on, as in `lambda seed: World(..., seed=seed)`")
    return world


def parse_integer(value: object, name: str, *, minimum: int | None = None) -> int:
    """Convert a whole number, which in a sweep may be a float or come from NumPy."""
    if not isinstance(value, numbers.Real) or not float(value).is_integer():
        raise InvalidField("must be a whole number", field=name, value=repr(value))
    if minimum is not None and value < minimum:
        raise InvalidField(f"must be at least {minimum}", field=name, value=value)
    return int(value) if isinstance(value, numbers.Integral) else int(float(value))


def _parse_names(names: object, field_name: str) -> list[str]:
    if isinstance(names, Iterable) and not isinstance(names, str) and (texts := [*map(str, names)]):
        return sorted(texts) if isinstance(names, set | frozenset) else texts  # a set's order differs in each process
    raise InvalidField("must be a list with at least one name", field=field_name, value=names)


def _parse_agents(agents: object) -> list[str]:
    names = _parse_names(agents, "agents")
    for name, count in Counter(names).items():
        if count > 1 or not is_id(name):
            raise InvalidField("must be different ids, such as ada or agent-7", field="agents", value=name)
    return names


def _parse_settings(settings: object) -> dict[str, Any]:
    if not isinstance(settings, Mapping):
        raise InvalidField('must be a dict, such as {"temperature": 0.7}', field="settings")
    for name in _RESERVED_SETTINGS:
        if name in settings:
            raise InvalidField(f"cannot include {name}, which the study sets", field="settings")
    return dict(build_note({"settings": settings})["settings"])
