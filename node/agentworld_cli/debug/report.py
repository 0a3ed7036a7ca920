"""The text output of ``agentworld debug``. Each value stays on one line, so that it cannot imitate another."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from pathlib import Path

from agentworld.debugging.effects import Effect, MigrationEffect
from agentworld.debugging.results import LocalFile, Outcome, Rerun, is_progress
from agentworld_cli.formats import print_line
from agentworld_cli.output import format_time, print_pairs, value_text
from agentworld_cli.value_changes import ABSENT, describe_change, format_json
from agentworld_client.scripts.fuel_advice import describe_use, with_remedy
from agentworld_core.terminal import printable

_FILE_STATUS = {
    "deployed": "is the code that was deployed",
    "edited": "differs from the code that was deployed",
    "new": "runs as an additional module",
    "unknown": "cannot be compared with the deployed code, which another release has built",
}
_Line = tuple[str, str]


def print_rerun(run: Rerun) -> None:
    """Print the input and the outcome of one action or beat, and the recorded outcome if it differs."""
    if run.traceback:
        print_line(run.traceback.rstrip())
    if run.traceback or run.prints:
        print_line("")
    inputs = [("id", run.action_id), ("payload", format_json(run.payload))] if run.action_id else []
    inputs.append(("time", f"{format_time(run.time_ms)} (time_ms {run.time_ms})"))
    for file in run.files:
        place = f" at block {run.height}" if file.status == "edited" else ""
        inputs.append(("file", describe_file(file) + place))
    inputs += [("fuel", f"{describe_use(*fuel)} in a call of {module_id}") for module_id, fuel in run.fuel.items()]
    _print_section(_describe_call(run), [*inputs, *(("note", note) for note in run.notes)])
    print_line("")
    if run.same:
        _print_section("The outcome is the same as recorded", _describe_outcome(run.outcome))
        return
    recorded, new = _describe_outcome(run.recorded), _describe_outcome(run.outcome)
    _print_section("The outcome differs. Recorded:", _mark_differences(recorded, set(new)))
    print_line("")
    _print_section("Now:", _mark_differences(new, set(recorded)))


def _mark_differences(lines: list[_Line], others: set[_Line]) -> list[_Line]:
    return [(f"{' ' if (label, text) in others else '*'} {label}", text) for label, text in lines]


def print_difference(run: Rerun) -> None:
    """Print an action or a beat of a range, with the first line in which its two outcomes differ."""
    print_line(printable(f"{_describe_call(run)}  {run.action_id}".rstrip()))
    recorded, new = (_describe_outcome(_without_progress(outcome)) for outcome in (run.recorded, run.outcome))
    if set(recorded) == set(new):
        print_line(f"  other {', '.join(run.differences)}")
        return
    differing = set(recorded) ^ set(new)
    noun = next(line[0] for line in recorded + new if line in differing).replace("changed", "change")
    for title, lines, others in (("recorded", recorded, set(new)), ("now", new, set(recorded))):
        text = next((" ".join(line) for line in lines if line not in others), f"(no such {noun})")
        print_line(f"  {title:8}  {printable(value_text(text.removeprefix('result '), limit=200))}")


def _without_progress(outcome: Outcome) -> Outcome:
    return replace(outcome, changes={key: pair for key, pair in outcome.changes.items() if not is_progress(key)})


def print_migration(migration: MigrationEffect, height: int) -> None:
    """Print the changes that a new migration makes to the state and to each table."""
    title = f"Migration {migration.name} of {migration.module_id}, on the data of block {height}"
    lines = [f"state: {'; '.join(_describe_fields(migration.state)) or 'changed'}"] if migration.state else []
    for name, table in migration.tables.items():
        counts = {"changed": table.changed, "added": table.added, "deleted": table.deleted}
        rows = [f"{count} {'row' if count == 1 else 'rows'} {verb}" for verb, count in counts.items() if count]
        lines.append(f"{name}: {'; '.join([', '.join(rows), *_describe_fields(table)])}")
    print_line(printable(title))
    for line in lines or ["changes nothing"]:
        print_line(f"  {printable(line)}")


def _describe_fields(effect: Effect) -> list[str]:
    fields = {"adds": effect.added_fields, "changes": effect.changed_fields, "removes": effect.removed_fields}
    return [f"{verb} {', '.join(names)}" for verb, names in fields.items() if names]


def describe_file(file: LocalFile) -> str:
    """Return a sentence that compares a file with the deployed code."""
    path = file.path.relative_to(Path.cwd()) if file.path.is_relative_to(Path.cwd()) else file.path
    return f"{path} {_FILE_STATUS[file.status]}"


def _print_section(title: str, lines: Collection[_Line]) -> None:
    print_pairs(printable(title), [(label, printable(text)) for label, text in lines])


def _describe_call(run: Rerun) -> str:
    return f"Block {run.height}: " + (f"{run.kind} by {run.actor}" if run.action_id else "beat")


def _describe_outcome(outcome: Outcome) -> list[_Line]:
    if outcome.code:
        result = f"{outcome.code}: {outcome.message}".removesuffix(": ")
    else:
        returned = [f"{module} returned {format_json(value)}" for module, value in outcome.results.items()]
        result = "; ".join(["ok" if outcome.ok else "a rule failed", *returned])
    lines = [("result", with_remedy(result))]
    for module, code, text in outcome.failures:
        if not text or text not in result:
            lines.append(("failure", f"{module}: {with_remedy(text) or code}"))
    lines += [("event", f"{kind} {format_json(payload)}") for kind, payload in outcome.events]
    for key, values in outcome.changes.items():
        before, after = (ABSENT if value is None else value for value in values)
        lines += [("changed", text) for text in describe_change(key, before, after)]
    return lines
