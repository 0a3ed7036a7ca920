"""Compare the events of a watch with periodic lists, because a broken watch can stay open without an error."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from agentworld_operator.resources.objects import uid_of, version_of


class MissedEvents:
    """Detects a watch of a custom resource that has stopped delivering events. ``deaf`` lists the affected kinds."""

    def __init__(self) -> None:
        self._delivered: dict[tuple[str, str], int] = {}
        self._suspects: dict[str, dict[str, int]] = {}
        self.deaf: tuple[str, ...] = ()

    def on_event(self, kind: str, event: str, obj: Mapping[str, Any]) -> None:
        """Record the version that a watch has delivered."""
        if event == "DELETED":
            self._delivered.pop((kind, uid_of(obj)), None)
        else:
            self._delivered[kind, uid_of(obj)] = version_of(obj)

    def on_watch_started(self, kind: str, listed: Mapping[str, int]) -> None:
        """Record the versions, by uid, in the list from which a watch starts. It delivers only later ones."""
        self._delivered = {key: version for key, version in self._delivered.items() if key[0] != kind}
        self._delivered |= {(kind, uid): version for uid, version in listed.items()}

    def check(self, kind: str, listed: Mapping[str, int]) -> None:
        """Compare the versions in a fresh list, by uid, with the delivered ones, and update ``deaf``.

        The event for a listed version may still be in flight. It counts as missed if the watch has still not reached
        that version at the next check.
        """
        before = self._suspects.get(kind, {})
        has_missed_event = any(uid in listed for uid in self._undelivered(kind, before.items()))
        self._suspects[kind] = self._undelivered(kind, listed.items())
        other_kinds = tuple(name for name in self.deaf if name != kind)
        self.deaf = (*other_kinds, kind) if has_missed_event else other_kinds

    def _undelivered(self, kind: str, versions: Iterable[tuple[str, int]]) -> dict[str, int]:
        return {uid: version for uid, version in versions if self._delivered.get((kind, uid), 0) < version}
