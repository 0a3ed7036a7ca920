"""The journal of a study: the file ``answers.log``, which gets each answer of a model before the answer is applied.

A world is deterministic, so the journal is all that a study needs to continue. Every start plays from round 1, takes
the recorded answers, and rebuilds the transcripts and the archive. A crash therefore cannot leave files that disagree.

Each line is a JSON object with one key:

- ``start``: the ``setup``, which never changes, and the ``options`` of one start, such as the budget.
- ``answer``: an Answer.
- ``end``: the transcripts and the archive are complete up to this line.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

from agentworld_client.util.file_locks import lock_file
from agentworld_client.util.files import sync_directory, sync_file, write_atomically
from agentworld_client.util.own_files import describe_contents, list_own
from agentworld_core.errors import InvalidField, Unsupported

JOURNAL = "answers.log"  # a file that ends in .jsonl would be taken for an agent's transcript
ARCHIVE = "world.tar"
_FORMAT = 1
_UNRECORDED_PROTOCOL_VERSION = 6  # the journals of 0.4.0 do not name their version


class Answer(NamedTuple):
    """A request with its response. ``situation`` is the hash of the world's state and the agent's observation."""

    round: int
    agent: str
    situation: str
    model: str
    model_settings: dict[str, Any]
    request: dict[str, Any]
    response: Any = None


class Record:
    """The content of a journal. In a branch, the answers before ``first_round`` come from another study."""

    def __init__(self, path: Path, lines: Iterable[bytes]):
        self.path = path
        self.setup: dict[str, Any] = {}
        self.options: dict[str, Any] = {}
        self.first_round = 1
        self.answers: dict[tuple[int, str], Answer] = {}
        self.has_ended = False
        self._size = 0
        for number, line in enumerate(lines, 1):
            if not line.endswith(b"\n"):  # the process was killed while it wrote this line
                break
            try:
                self._take(line)
            except (ValueError, TypeError):
                remedy = "restore it, or copy the earlier lines to a new directory and resume there"
                raise InvalidField("is damaged", field=f"{path}, line {number}", remedy=remedy) from None

    def _take(self, line: bytes) -> None:
        entry = json.loads(line)
        match entry:
            case {"start": {"format": int(version)}} if version > _FORMAT:
                raise Unsupported("was written by a later release", field=str(self.path), remedy="upgrade agent-world")
            case {"start": {"setup": dict(setup), "options": dict(options), "first_round": int(first_round)}}:
                self.setup = {"protocol_version": _UNRECORDED_PROTOCOL_VERSION, **setup}
                self.options, self.first_round = options, first_round
            case {"answer": dict(fields)} if self.setup:
                answer = Answer(**fields)
                self.answers[answer.round, answer.agent] = answer
            case {"end": _} if self.setup:
                pass
            case _:
                raise ValueError("unknown entry")
        self.has_ended = "end" in entry
        self._size += len(line)

    def answers_before(self, number: int) -> list[Answer]:
        """Return the answers of the rounds before one."""
        return [answer for answer in self.answers.values() if answer.round < number]


class Journal(Record):
    """A locked journal to which a study appends. Each method returns when its line is durable, or raises OSError."""

    def __init__(self, path: Path, file: BinaryIO):
        file.seek(0)
        super().__init__(path, file)
        self._descriptor = file.fileno()
        self._start: bytes | None = None

    def begin(self, setup: dict[str, Any], options: dict[str, Any]) -> None:
        """Record a start. If there are answers, this waits for the next line, so a refused start changes nothing."""
        self._start = _encode_start(setup, options, first_round=self.first_round)
        if not self.answers or not self.options:
            self.confirm_start()

    def confirm_start(self) -> None:
        """Write the line of this start, unless it is written already."""
        if self._start is not None:
            self._append(self._start)
            self._start = None

    def add(self, answer: Answer) -> None:
        """Record an answer."""
        self._append(_encode(answer=answer._asdict()))

    def end(self, state_root: str) -> None:
        """Record that the transcripts and the archive are up to date."""
        self._append(_encode(end={"state_root": state_root}))

    def _append(self, line: bytes) -> None:
        os.ftruncate(self._descriptor, self._size)  # a crash or a full disk may have left a part of a line
        written = 0
        while written < len(line):
            written += os.write(self._descriptor, line[written:])
        self._take(line)
        sync_file(self._descriptor)


@contextmanager
def open_journal(directory: Path) -> Iterator[Journal]:
    """Create or open the journal of a directory, and lock it."""
    path = directory / JOURNAL
    if not path.exists():
        _create_directory(directory)
    with open(path, "a+b", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
        try:
            lock_file(file.fileno(), wait=False)
        except BlockingIOError:
            remedy = "wait until it has ended, or give each run a directory of its own"
            raise InvalidField("is in use by a running study", field=str(directory), remedy=remedy) from None
        sync_directory(directory)
        yield Journal(path, file)


def read_record(directory: Path) -> Record:
    """Read the journal of a directory. The record is empty if there is none."""
    path = directory / JOURNAL
    if not path.exists():
        return Record(path, ())
    with path.open("rb") as file:
        return Record(path, file)


def copy_rounds(source: Path, directory: Path, *, first_round: int) -> None:
    """Start a journal with another study's answers before ``first_round``, unless it starts with them already."""
    parent, existing = read_record(source), read_record(directory)
    if not parent.setup:
        raise InvalidField(f"has no {JOURNAL}", field=str(source), remedy="pass the directory of a study")
    latest = len(parent.answers) // len(parent.setup["agents"]) + 1
    if first_round > latest:
        message = f"must be from 1 to {latest}, the round after the last complete one in {source}"
        raise InvalidField(message, field="from_round", value=first_round)
    answers = parent.answers_before(first_round)
    is_copy = (existing.setup, existing.first_round) == (parent.setup, first_round)
    if is_copy and existing.answers_before(first_round) == answers and not directory.samefile(source):
        return
    _create_directory(directory)
    lines = [_encode_start(parent.setup, {}, first_round=first_round)]
    lines += [_encode(answer=answer._asdict()) for answer in answers]
    write_atomically(directory / JOURNAL, b"".join(lines), mode=0o600, replace=False)


def _create_directory(directory: Path) -> None:
    if directory.is_file() or list_own(directory, r"[^.].*"):
        raise InvalidField(describe_contents(directory), field=str(directory), remedy="choose a new directory")
    directory.mkdir(parents=True, exist_ok=True)
    sync_directory(directory.parent)


def _encode_start(setup: dict[str, Any], options: dict[str, Any], *, first_round: int) -> bytes:
    return _encode(start={"format": _FORMAT, "setup": setup, "options": options, "first_round": first_round})


def _encode(**entry: Any) -> bytes:
    return json.dumps(entry).encode() + b"\n"
