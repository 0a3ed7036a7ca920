"""Formatting of events as one-line sentences, for ``follow`` and ``dev``."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from rich.text import Text

from agentworld_client.event_text import format_event
from agentworld_node.cli.output import value_text

MAX_VALUE = 100
_WHOLE = ("detail", "reason", "report")
"""Fields that say at their end what to do."""

_COLOURS = {"action.rejected": "yellow", "module.call_failed": "red", "effect.expired": "yellow"}


def told(event: Mapping[str, Any]) -> Text:
    """Returns what an event says as it is printed; what rules did wrong is red."""
    return Text(sentence(event), style="red" if is_failure(event) else _COLOURS.get(event["kind"], ""))


def is_failure(event: Mapping[str, Any]) -> bool:
    """True for what rules did wrong; that they refuse something is their work."""
    code = event["payload"]["code"] if event["kind"] == "action.rejected" else ""
    return event["kind"] == "module.call_failed" or code == "rule_failed"


def trouble_of(event: Mapping[str, Any]) -> str | None:
    """Returns what went wrong, the same for all who met with it; None for an event that tells of no trouble."""
    if event["kind"] not in _COLOURS:
        return None
    text = sentence({**event, "payload": {**event["payload"], "actor_id": ""}})
    # Each agent usually has a row of its own, so one mistake would otherwise be shown once for every agent.
    return text.partition("last row read: ")[0]


def sentence(event: Mapping[str, Any]) -> str:
    """Returns what an event says on one line, in words where there are some for its kind, else kind and payload."""
    told = format_event(event["kind"], event["payload"], _field_text)
    # A module need not say why. A line break in a message must not look like the next event.
    return told.replace(":  (", " (").removesuffix(": ").replace("\n", r"\n")


def _field_text(name: str, value: Any) -> str:
    if not name:
        return value_text(value)
    return value_text(value, limit=None if name in _WHOLE else MAX_VALUE)
