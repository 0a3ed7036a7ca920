"""Formatting of events as one-line sentences, for ``follow`` and ``dev``."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from rich.text import Text

from agentworld_cli.formats import Output, print_json
from agentworld_cli.output import console, value_text
from agentworld_client.formats.event_text import format_event
from agentworld_client.scripts.fuel_advice import with_remedy

MAX_VALUE_LENGTH = 100
_UNTRUNCATED_FIELDS = ("detail", "reason", "report")
"""Fields that are never truncated, because they end with advice on how to fix the problem."""

# The kinds of events that report a problem, and the color of each.
_PROBLEM_COLORS = {"action.rejected": "yellow", "module.call_failed": "red", "effect.expired": "yellow"}


def styled_event(event: Mapping[str, Any]) -> Text:
    """Return an event as a line of rich text, which is red for a rule failure and yellow for other problems."""
    return Text(event_line(event), style="red" if is_failure(event) else _PROBLEM_COLORS.get(event["kind"], ""))


def is_failure(event: Mapping[str, Any]) -> bool:
    """Return whether an event reports a bug in a rule. An action that a rule deliberately refuses is not a failure."""
    code = event["payload"]["code"] if event["kind"] == "action.rejected" else ""
    return event["kind"] == "module.call_failed" or code == "rule_failed"


def problem_key(event: Mapping[str, Any]) -> str | None:
    """Return a description of the problem that an event reports, or None if it reports none.

    The description omits the agent, so that the same problem can be grouped across agents.
    """
    if event["kind"] not in _PROBLEM_COLORS:
        return None
    text = event_line({**event, "payload": {**event["payload"], "actor_id": ""}})
    # Each agent usually has a row of its own, so one mistake would otherwise be shown once for every agent.
    return text.partition("last row read: ")[0]


def event_line(event: Mapping[str, Any]) -> str:
    """Format an event as one line: a sentence if its kind has a template, and otherwise the kind and the payload."""
    text = with_remedy(format_event(event["kind"], event["payload"], _field_text))
    # Remove the colon before an empty reason. Escape line breaks, so that a message cannot imitate the next event.
    return text.replace(":  (", " (").removesuffix(": ").replace("\n", r"\n")


def _field_text(name: str, value: Any) -> str:
    if not name:
        return value_text(value)
    return value_text(value, limit=None if name in _UNTRUNCATED_FIELDS else MAX_VALUE_LENGTH)


def print_message(output: Output, document: Any, text: str | Text) -> None:
    """Print ``document`` for JSON output, and ``text`` otherwise."""
    if output is Output.json:
        print_json(document)
    else:
        console.print(text)
