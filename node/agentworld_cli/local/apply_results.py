"""Output of the result of applying manifests, for ``up`` and ``apply``."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

from agentworld_cli.app import Answer
from agentworld_cli.formats import print_line
from agentworld_cli.output import errors, labeled
from agentworld_supervisor.desired import PRUNED, Outcome
from agentworld_supervisor.summaries import group_alike
from agentworld_util.text import listing


def applied_answer(
    outcomes: Sequence[Outcome], notices: Sequence[str], *, dry_run: bool, closing_line: str = ""
) -> Answer:
    """Return a command result that lists the outcome for each applied object, followed by ``closing_line``."""

    def print_text() -> None:
        print_applied(outcomes, notices, " (dry run)" if dry_run else "")
        if closing_line:
            print_line(closing_line)

    document = {"outcomes": [dataclasses.asdict(outcome) for outcome in outcomes], "notices": notices}
    return Answer({**document, "dry_run": dry_run}, print_text)


def print_applied(outcomes: Sequence[Outcome], notices: Sequence[str], suffix: str = "") -> None:
    """Print ``notices`` on standard error, and then the outcomes, such as ``world/aurora created``."""
    for notice in notices:
        errors.print(labeled("note", "yellow", notice))
    # Each deletion keeps its line, because users check them with --dry-run.
    for group in group_alike(outcomes, lambda item: item if item.change == PRUNED else (item.kind, item.change)):
        names = listing([f"{item.kind.lower()}/{item.name}" for item in group], limit=3)
        print_line(f"{names} {group[0].change}{suffix}")
