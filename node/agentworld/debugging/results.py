"""The results of running recorded actions and beats again."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import field
from pathlib import Path
from typing import Any

from agentworld.migration_runs import PROGRESS_ROW
from agentworld.migrations import SKIPPED_KEY
from agentworld_client.formats.json_format import document
from agentworld_core.dataclass import dataclass

_PLACES = re.compile(r'File "[^"]*", line \d+(, in \w+)?: | \((called from|last row read:|while migrating) .*')
_MIN_CUT_BYTES = 80  # format_failure leaves more than this of an error


class Caveat(str):
    """A note that a range reports even if the outcome of its action is the same."""

    __slots__ = ()


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """The effects of an action or a beat, including those of the rules that its events have triggered.

    - ``code`` and ``message``: the refusal, as in a receipt. They are empty for an accepted action and for a beat.
    - ``results``: the values that the rules have returned, by module id.
    - ``failures``: the module id, the code and the text of each failed call.
    - ``events``: the kind and the payload of each event, except for the events that the other fields describe.
    - ``changes``: the values before and after, by state key, such as ``row/town/people/ada``. It has the rows and the
      states of modules. None stands for a missing row.
    """

    code: str
    message: str
    results: Mapping[str, Any]
    failures: tuple[tuple[str, str, str], ...]
    events: tuple[tuple[str, Any], ...]
    changes: Mapping[str, tuple[Any, Any]]

    @property
    def ok(self) -> bool:
        """Whether the action was accepted, and no rule has failed."""
        return not self.code and not self.failures

    def as_dict(self) -> dict[str, Any]:
        """Return the outcome as a JSON object."""
        return {
            "ok": self.ok,
            "code": self.code,
            "message": self.message,
            "results": document(dict(self.results)),
            "failures": [{"module_id": module, "code": code, "detail": text} for module, code, text in self.failures],
            "events": [{"kind": kind, "payload": document(payload)} for kind, payload in self.events],
            "changes": [
                {"key": key, "before": document(before), "after": document(after)}
                for key, (before, after) in self.changes.items()
            ],
        }


@dataclass(frozen=True, kw_only=True)
class LocalFile:
    """A file that has taken the place of a module.

    ``status`` compares it with the code at that height: ``deployed``, ``edited``, ``new`` if the world had no such
    module, or ``unknown`` if another release has built the module and its source cannot be compared.
    """

    path: Path
    module_id: str
    status: str


@dataclass(frozen=True, kw_only=True)
class Rerun:
    """A recorded action or beat that has run again. ``outcome`` is the new outcome, and ``recorded`` the original one.

    If the local files have further migrations, these have also converted the values in ``recorded.changes``.

    A beat has the kind ``step.beat``, and an empty ``action_id`` and ``actor``. ``prints`` is the text that the local
    files have printed. ``error`` is their first exception, for ``pdb.post_mortem``, and ``traceback`` has the text of
    all. ``notes`` are remarks for the reader, for example that no rule was called. ``exercised`` tells whether a
    local file was called or has changed the outcome. ``fuel`` has, by module id, the fuel of the most expensive call in
    the new run, and the limit of a call at that height.
    """

    height: int
    time_ms: int
    action_id: str
    actor: str
    kind: str
    payload: Any
    files: tuple[LocalFile, ...]
    recorded: Outcome
    outcome: Outcome
    prints: str = ""
    traceback: str = ""
    error: BaseException | None = field(default=None, compare=False)
    notes: tuple[str, ...] = ()
    exercised: bool = False
    fuel: Mapping[str, tuple[int, int]] = field(default_factory=dict, compare=False)

    @property
    def differences(self) -> tuple[str, ...]:
        """The names of the fields in which the two outcomes differ. A failure that has only moved is the same."""
        recorded, new = _comparable(self.recorded), _comparable(self.outcome)
        if _are_same_failures(self.recorded, self.outcome):
            del recorded["failures"]
        # Python considers 1, 1.0 and True equal, but the world does not.
        return tuple(name for name in recorded if repr(recorded[name]) != repr(new[name]))

    @property
    def same(self) -> bool:
        """Whether the outcome equals the recorded one."""
        return not self.differences

    def as_dict(self) -> dict[str, Any]:
        """Return the result as a JSON object."""
        names = ("height", "time_ms", "action_id", "actor", "kind", "same", "prints", "traceback")
        return {
            **{name: getattr(self, name) for name in names},
            "payload": document(self.payload),
            "files": [{"path": str(f.path), "module_id": f.module_id, "status": f.status} for f in self.files],
            "differences": list(self.differences),
            "recorded": self.recorded.as_dict(),
            "outcome": self.outcome.as_dict(),
            "notes": list(self.notes),
            "fuel": [{"module_id": name, "used": used, "limit": limit} for name, (used, limit) in self.fuel.items()],
        }


def _are_same_failures(one: Outcome, other: Outcome) -> bool:
    return len(one.failures) == len(other.failures) and all(
        first[:2] == second[:2] and _is_same_error(first[2], second[2])
        for first, second in zip(one.failures, other.failures, strict=True)
    )


def _is_same_error(*texts: str) -> bool:
    """Compare texts without their places. A long text was cut at a point that depends on the length of those."""
    errors = [_PLACES.sub("", text) for text in texts]
    cuts = [len(error) - 3 for error in errors if error.endswith("...") and len(error.encode()) >= _MIN_CUT_BYTES]
    return len({error[: min(cuts, default=None)] for error in errors}) == 1


def _comparable(outcome: Outcome) -> dict[str, Any]:
    return {
        "code": outcome.code,
        "message": "" if outcome.failures else outcome.message,  # it repeats the text of the failure
        "results": dict(outcome.results),
        "failures": outcome.failures,
        "events": list(outcome.events),
        "changes": {
            key: without_marker(after)
            for key, (before, after) in outcome.changes.items()
            if not is_progress(key) and repr(without_marker(before)) != repr(without_marker(after))
        },
    }


def is_progress(key: str) -> bool:
    """Return whether a state key is that of the row in which a module records its finished migrations."""
    return key.split("/", 2)[2:] == [PROGRESS_ROW]


def without_marker(state: Any) -> Any:
    """Return a module's state without the names of the migrations that a new world skips."""
    return {name: value for name, value in state.items() if name != SKIPPED_KEY} if isinstance(state, dict) else state
