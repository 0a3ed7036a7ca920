"""A waiver file, with which an administrator lets a validator that has lost its votes resume voting early.

A validator that has lost its vote database asks the other members for its earlier votes, and waits for their reports.
The waiver ends that wait. It is a file in the data directory, which the running node polls.

A node deletes the file at every start. Otherwise a backup could contain the waiver, and restoring that backup would
skip the wait without an administrator's decision.
"""

from __future__ import annotations

from pathlib import Path

from agentworld_core.errors import StateMismatch
from agentworld_node.ledger.data_dir import read_stopped_world
from agentworld_node.storage.errors import DataDirLocked, typed_errors

WAIVER = "resume-voting"


def create_waiver(data_dir: Path) -> None:
    """Create the file that lets a validator resume voting early after it has lost its vote database.

    Without the file, the validator waits for the other members to report its earlier votes. Raises NotFound if the path
    is not a node's data directory, and StateMismatch if its node is not running.
    """
    if not _is_node_running(data_dir):
        remedy = "start the node, and repeat this command if its status shows that it is waiting for other members"
        raise StateMismatch("no node is running in this directory", field="--node-data", value=data_dir, remedy=remedy)
    with typed_errors("writing to the data directory", data_dir):
        (data_dir / WAIVER).touch()


def has_waiver(data_dir: Path) -> bool:
    """Return whether an administrator has allowed this validator to resume voting early after losing its votes.

    The validator then stops waiting for the other members to report its earlier votes.
    """
    return (data_dir / WAIVER).exists()


def remove_waiver(data_dir: Path) -> None:
    """Delete the file that lets a validator resume voting before it has recovered its lost votes, if it exists."""
    with typed_errors("writing to the data directory", data_dir):
        (data_dir / WAIVER).unlink(missing_ok=True)


def _is_node_running(data_dir: Path) -> bool:
    try:
        with read_stopped_world(data_dir):
            return False
    except DataDirLocked:
        return True
