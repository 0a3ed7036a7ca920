"""Verify and hold a world's membership directories, from the genesis on."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator
from dataclasses import replace

from agentworld_core.membership.directory import check_next_directory
from agentworld_core.membership.omitted import NONE_OMITTED, OmittedRevocations
from agentworld_core.messages import Directory


class DirectoryChain:
    """The verified directories of all epochs so far, and the revocations that the last one omits."""

    def __init__(self, first: Directory):
        self.verified = [first]
        self.omitted = NONE_OMITTED

    def append(self, directory: Directory) -> None:
        """Add the directory of the next epoch. Raises the errors of ``check_next_directory``."""
        previous = self.verified[-1]
        check_next_directory(previous, directory, omitted=self.omitted)
        self.omitted = self.omitted.after(previous, directory)
        self.verified.append(share_entries(previous, directory))


class Governances:
    """An index of the governances of many epochs, for verifying a document whose epoch is unknown."""

    def __init__(self, directories: Iterable[Directory]):
        self._by_key_id: dict[str, list[Directory]] = {}
        for directory in {(item.governance, item.governance_threshold): item for item in directories}.values():
            for key in directory.governance:
                self._by_key_id.setdefault(key.key_id, []).append(directory)

    def with_keys(self, key_ids: Iterable[str]) -> Iterator[Directory]:
        """Yield a directory for each governance that has one of the keys, starting with the shortest-lived key."""
        for directories in sorted((self._by_key_id.get(key_id, []) for key_id in dict.fromkeys(key_ids)), key=len):
            yield from directories


def collect_omitted(directories: Iterable[Directory]) -> OmittedRevocations:
    """Return the revocations that the last of these verified directories omits. They must start at epoch 1."""
    omitted = NONE_OMITTED
    for current, successor in itertools.pairwise(directories):
        omitted = omitted.after(current, successor)
    return omitted


def share_entries(previous: Directory, directory: Directory) -> Directory:
    """Return an equal directory that reuses the objects of ``previous`` for the entries that it repeats.

    The decoded directories of a world that repeats thousands of revocations would otherwise take gigabytes.
    """
    revoked = previous.revoked
    if len(directory.revoked) != len(revoked) or directory.revoked != revoked:
        entries = {(entry.key_id, entry.statement): entry for entry in revoked}
        revoked = tuple([entries.get((entry.key_id, entry.statement), entry) for entry in directory.revoked])
    members = {member: member for member in previous.members}
    return replace(
        directory,
        members=tuple([members.get(member, member) for member in directory.members]),
        governance=previous.governance if directory.governance == previous.governance else directory.governance,
        revoked=revoked,
    )


def with_shared_entries(directories: Iterable[Directory]) -> Iterator[Directory]:
    """Apply ``share_entries`` to each directory and its predecessor."""
    previous = None
    for directory in directories:
        previous = directory if previous is None else share_entries(previous, directory)
        yield previous
