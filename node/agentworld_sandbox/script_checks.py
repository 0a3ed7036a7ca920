"""Run all checks that warn of probable mistakes in a script."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from agentworld_client.scripts.build_warnings import BuildWarning, limit_warnings
from agentworld_sandbox.event_checks import check_subscriptions
from agentworld_sandbox.lost_writes import find_lost_writes
from agentworld_sandbox.migration_checks import CallScript, check_migrations
from agentworld_sandbox.rewrites import parse_adapted
from agentworld_sandbox.script_imports import find_hidden_files


def find_warnings(
    module_id: str, files: Sequence[tuple[str, str, bytes]], kinds: Mapping[str, Any], call: CallScript
) -> tuple[BuildWarning, ...]:
    """Return the warnings for a script, given the results of ``scripts.collect_files`` and ``scripts.run``."""
    trees = {name: parse_adapted(text) for _, name, text in files if name[0] != "<"}
    found: list[BuildWarning] = []
    for check in (
        check_migrations(module_id, files[0][1], kinds, call),
        check_subscriptions(trees, kinds["action_kinds"], kinds["event_kinds"]),
        find_lost_writes(trees),
        find_hidden_files(trees),
    ):
        with suppress(RecursionError):  # a sum of hundreds of terms is too deep to check, but must still build
            found.extend(check)
    return limit_warnings(found)
