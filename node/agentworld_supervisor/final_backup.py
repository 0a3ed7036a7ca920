"""Tell the user who stops a local world what happens to its backup, and what the bucket lacks afterwards."""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from pathlib import Path

from agentworld_client.access.projects import read_json_object
from agentworld_core.planning.node_config import SETTINGS_FILE
from agentworld_node.backup.stop_report import find_missing, lines_since_start
from agentworld_supervisor.processes import last_lines
from agentworld_supervisor.status import WorldState

TAKING_OVER = "TakingOverBackup"
"""The reason of the note that a stopping world has while it waits for its takeover."""
_MAX_LOG_BYTES = 64 * 1024
_UNKNOWN = "no node has reported whether the bucket has its last blocks; check that with `agentworld verify --bucket`"


def describe_takeover(folder: Path) -> str:
    """Return the note of a stopping world that is about to take over its backup."""
    return (
        f"{TAKING_OVER}: this world has blocks that its bucket lacks, and is about to take over the backup to upload"
        " them. That takes up to three minutes. To skip that, as after a drill, press Ctrl-C now, or run"
        f" `agentworld down --skip-takeover --data {shlex.quote(str(folder))}`"
    )


def find_takeover_note(state: WorldState) -> str:
    """Return the note of ``describe_takeover`` if a world has it, or else an empty string."""
    return next((note for note in state.notes if note.startswith(TAKING_OVER)), "")


def measure_logs(folder: Path) -> dict[Path, int]:
    """Return the sizes of the nodes' logs. ``find_backup_problem`` needs those from before the stop."""
    return {file: file.stat().st_size for file in sorted(folder.glob("nodes/*/log"))}


def find_backup_problem(folder: Path, log_sizes: Mapping[Path, int]) -> str:
    """Return what the bucket of a stopped world lacks, or an empty string if it lacks nothing or there is none."""
    storage: object = read_json_object(folder / SETTINGS_FILE).get("storage")
    logs = dict.fromkeys(measure_logs(folder), 0) | {**log_sizes}
    return describe_missing(logs, has_bucket=isinstance(storage, dict) and "objectStore" in storage)


def describe_missing(log_sizes: Mapping[Path, int], *, has_bucket: bool = False) -> str:
    """Return what the bucket lacks according to the lines that the nodes have logged after these sizes."""
    lines = [line for file, size in log_sizes.items() for line in last_lines(file, since=size, limit=_MAX_LOG_BYTES)]
    problem = find_missing(lines)
    if problem is not None or not (has_bucket and log_sizes):
        return problem or ""
    # The nodes of a hibernated world have stopped earlier. Those that were killed have no report since their start.
    logs = [last_lines(file, since=0, limit=_MAX_LOG_BYTES) for file in log_sizes]
    problem = find_missing(line for lines in logs for line in lines_since_start(lines))
    return _UNKNOWN if problem is None else problem


def describe_kept_data(problem: str) -> str:
    """Return the line that a command prints for a problem of the backup after a stop."""
    return f"keep the data directory if you need its blocks: {problem}"
