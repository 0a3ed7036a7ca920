"""Events of a world as programs read them: those of modules like those of the kernel."""

from __future__ import annotations

import functools
from collections.abc import Collection, Iterable, Mapping
from typing import Any

from agentworld_client.util.columns import RowParts, as_fields, merge_columns
from agentworld_core.codec import Value, decode_value
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField, MalformedEncoding
from agentworld_core.ids import check_id
from agentworld_core.world.modules.apply import MODULE_EMITTED, MODULE_STATE_UPDATED
from agentworld_core.world.modules.parsing import kind_matches
from agentworld_core.world.modules.patterns import KindIndex

__all__ = [
    "EVERYTHING",
    "Event",
    "EventFilter",
    "EventKeys",
    "actors_of",
    "concerned",
    "index_of",
    "module_state",
    "rows_of",
]


@dataclass(frozen=True)
class Event:
    """Something that happened at a height; ``caused_by`` is the id of the action that it came of, or empty."""

    event_id: int
    height: int
    kind: str
    payload: dict[str, Any]
    caused_by: str

    @classmethod
    def from_json(cls, event: Mapping[str, Any]) -> Event:
        """Returns the event that a block of a gateway lists."""
        return cls(event["event_id"], event["tick"], event["kind"], event["payload"], event["caused_by"])

    @property
    def name(self) -> str:
        """What happened, by the name that its module gave it, such as ``lake.caught``, or else by its kind."""
        return str(self.payload["kind"]) if self.kind == MODULE_EMITTED else self.kind

    @property
    def data(self) -> Any:
        """What is said about it: the payload that a module emitted, or else that of the event, with state decoded."""
        if self.kind == MODULE_STATE_UPDATED:
            return self.payload | {"state": module_state(bytes.fromhex(self.payload["state"]))}
        return self.payload["payload"] if self.kind == MODULE_EMITTED else self.payload

    def is_one_of(self, kinds: Collection[str]) -> bool:
        """True when its name or its kind is among these; ``lake.*`` stands for all that begin so."""
        return any(kind_matches(kind, name) for kind in kinds for name in (self.name, self.kind))


def rows_of(block: Mapping[str, Any], kinds: Collection[str]) -> list[dict[str, Any]]:
    """Returns the events of a block that are of some kinds as rows of a table: height, time, name, and what is said."""
    return build_table(row_parts_of(block, kinds))


def row_parts_of(block: Mapping[str, Any], kinds: Collection[str]) -> list[RowParts]:
    """Return the columns ``height``, ``time_ms`` and ``event``, and the fields, of each event of these kinds."""
    return [
        ({"height": event.height, "time_ms": block["timestamp_ms"], "event": event.name}, as_fields(event.data))
        for event in map(Event.from_json, block["events"])
        if event.is_one_of(kinds)
    ]


def build_table(parts: Iterable[RowParts]) -> list[dict[str, Any]]:
    """Return one flat row for each event. If a field hides a column, that is added with the prefix ``world_``."""
    return merge_columns(parts, prefix="world_")


EventKeys = tuple[Collection[str], Collection[str]]
"""Names of events, with what they begin with up to each dot, and ids of agents."""

_ROLES = frozenset({"agent_id", "actor_id", "from", "to", "owner", "author", "approver"})
"""The fields of events that hold the id of an agent."""


def concerned(kind: str, payload: Mapping[str, Any], actor: str | None = None) -> set[str]:
    """Returns whom an event concerns: the ``actor`` whose action has caused it, and the agents that it names.

    A module names an agent by its id anywhere in what it emits, so some of what is returned may be no agent.
    """
    found = [actor, *[payload[role] for role in _ROLES & payload.keys()]]
    if kind == MODULE_EMITTED:
        said = payload["payload"]
        inner = [*said.values()] if isinstance(said, dict) else [said]  # names of fields are no agents
        for value in inner:  # which grows meanwhile
            if isinstance(value, dict | list):
                inner += [*value, *value.values()] if isinstance(value, dict) else value
        found += inner
    return {name for name in found if isinstance(name, str) and len(name) < 64}  # as ids are


def actors_of(block: Mapping[str, Any]) -> dict[str, str]:
    """Returns who has signed the actions of a block, by their ids."""
    return {outcome["id"]: outcome["actor"] for outcome in block.get("outcomes", ())}


@dataclass(frozen=True)
class EventFilter:
    """Which events somebody wants: those of some kinds, and what concerns an agent; all when neither is said."""

    kinds: tuple[str, ...] = ()
    agent: str | None = None

    def __post_init__(self) -> None:
        if self.agent is not None:  # or its events would be waited for for ever
            check_id(self.agent, field="agent")

    @classmethod
    def of(cls, kinds: str, agent: str | None) -> EventFilter:
        """Returns the filter of a request, whose kinds have commas between them."""
        found = tuple([kind.strip() for kind in kinds.split(",") if kind.strip()])
        for kind in found:
            if "*" in kind[:-1]:
                raise InvalidField("may have a * at its end only", field="kind", value=kind)
        return cls(found, agent or None)

    @property
    def keys(self) -> EventKeys:
        """What to look for in an ``index_of`` events: all that is wanted has one of each; where there is none, any."""
        # A pattern is found by what it has up to its last dot.
        names = {kind[:-1].rpartition(".")[0] + "." if kind.endswith("*") else kind for kind in self.kinds}
        return frozenset() if "." in names else frozenset(names), frozenset(filter(None, [self.agent]))

    def takes(self, event: Mapping[str, Any], actor: str | None = None) -> bool:
        """True for an event of a block that is wanted; an action of ``actor`` has caused it."""
        if self.kinds and not self._has_wanted_kind(event):
            return False
        return self.agent in (None, actor) or self.agent in concerned(event["kind"], event["payload"], actor)

    @functools.cached_property
    def _kind_index(self) -> KindIndex[str]:
        return KindIndex((kind, kind) for kind in set(self.kinds))

    def _has_wanted_kind(self, event: Mapping[str, Any]) -> bool:
        if self._kind_index.find(event["kind"]):
            return True
        return event["kind"] == MODULE_EMITTED and bool(self._kind_index.find(str(event["payload"]["kind"])))

    def block(self, block: dict[str, Any]) -> dict[str, Any] | None:
        """Returns a block with the wanted events and the actions that caused them, None when it has no such events."""
        if not self.kinds and self.agent is None:
            return block
        actors = actors_of(block)
        events = [event for event in block["events"] if self.takes(event, actors.get(event["caused_by"]))]
        causes = {event["caused_by"] for event in events}
        outcomes = [outcome for outcome in block.get("outcomes", ()) if outcome["id"] in causes]
        return {**block, "events": events, "outcomes": outcomes} if events else None


EVERYTHING = EventFilter()


def index_of(events: Iterable[tuple[str, Any, str | None]]) -> tuple[dict[str, list[int]], dict[str, list[int]]]:
    """Returns the places of events, of each of which kind, payload and actor are given, by their ``EventKeys``."""
    names, agents = dict[str, list[int]](), dict[str, list[int]]()
    for place, (kind, payload, actor) in enumerate(events):
        for key in _beginnings(kind) if kind != MODULE_EMITTED else _beginnings(kind) + _beginnings(payload["kind"]):
            names.setdefault(key, []).append(place)
        for agent in concerned(kind, payload, actor):
            agents.setdefault(agent, []).append(place)
    return names, agents


@functools.lru_cache(4096)
def _beginnings(name: str) -> tuple[str, ...]:
    return (name, *(name[: at + 1] for at, letter in enumerate(name) if letter == "."))


def module_state(data: bytes) -> Value:
    """Returns what a module keeps, decoded where it is CBOR, as the bytes that they are where it is not."""
    try:
        return decode_value(data)
    except MalformedEncoding:
        return data
