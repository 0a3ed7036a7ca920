"""Suggest the built-in event that the author of a subscription has meant."""

from __future__ import annotations

import difflib

from agentworld_core.world.events import EVENT_KINDS

_OTHER_WORDS = {
    "agent.registered": "join joined enter entered arrive arrived create created add added spawn spawned connected new",
    "agent.left": "leave leaved quit exit exited remove removed deleted died departed disconnected unregistered",
    "agent.key_changed": "rekey rekeyed",
    "object.created": "add added new",
    "object.updated": "change changed modified edited",
    "object.deleted": "remove removed destroyed",
    "message.sent": "receive received delivered",
    "action.rejected": "refused failed denied",
    "step.beat": "tick ticked timer",
}
EVENT_SYNONYMS = {
    f"{kind.partition('.')[0]}.{word}": kind for kind, words in _OTHER_WORDS.items() for word in words.split()
}
"""The built-in event for each name that means the same, but is not spelled similarly."""


def suggest_event(pattern: str) -> str:
    """Return the built-in event that is closest to a kind or a pattern, in meaning or else in spelling."""
    (closest,) = difflib.get_close_matches(pattern.removesuffix("*"), [*EVENT_KINDS, *EVENT_SYNONYMS], 1, cutoff=0)
    return EVENT_SYNONYMS.get(closest, closest)
