"""The journal of a study: the file ``answers.log``, which gets each answer of a model before the answer is applied.

A world is deterministic, so the journal is all that a study needs to continue. Every start plays from round 1, takes
the recorded answers, and rebuilds the transcripts and the archive. A crash therefore cannot leave files that disagree.

Each line is a JSON object with one key:

- ``start``: the ``format``, the ``setup`` and the ``options`` of one start, such as the budget. The first start of a
  branch has no options, and the answers after it are inherited.
- ``answer``: an Answer. Answers are never removed, so a turn has one for each question that was asked in it. Its
  request may refer to that of the agent's previous answer, as ``repeats`` describes.
- ``turn``: a PlayedTurn, which extends the current run. Its ``answer`` is an index into the journal's answers. A
  skipped turn has no line.
- ``rewind``: the current run keeps only this many turns, because a start has taken another course after them.
- ``end``: the transcripts and the archive are complete up to this line. A stopped study is not ``finished``. If it
  has stopped for its lost turns, ``retracted`` has the indexes of their answers, which no later start takes.

Format 1, which release 0.4.0 wrote, has no turns, and a single answer for each turn. ``turns`` reads all formats.
Before format 3, all requests are whole, and an answer of such a format also gets a whole note in its transcript.
"""

from __future__ import annotations

import json
import os
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

from agentworld.studies.repeats import Requests
from agentworld_core.errors import InvalidField, Unsupported
from agentworld_core.hashing import content_id
from agentworld_core.ids import is_hash
from agentworld_util.file_locks import lock_file
from agentworld_util.files import make_directory, sync_directory, sync_file, write_atomically
from agentworld_util.own_files import describe_contents, list_own

JOURNAL = "answers.log"  # a file that ends in .jsonl would be taken for an agent's transcript
ARCHIVE = "world.tar"
FORMAT = 3
_UNRECORDED_PROTOCOL_VERSION = 6  # the journals of 0.4.0 do not name their version


class Answer(NamedTuple):
    """A request with its response. ``situation`` is the hash of the agent's observation.

    In format 1, the observation was one page of the news, and ``situation`` also covered the state root.
    """

    round: int
    agent: str
    situation: str
    model: str
    model_settings: dict[str, Any]
    request: dict[str, Any]
    response: Any = None
    format: int = 1


class PlayedTurn(NamedTuple):
    """An answer with its effect.

    Each of the ``calls`` has ``tool``, ``arguments`` and ``result``. ``outcome`` is as in ``usage_table``, or None if
    the answer has not been applied. ``error`` tells why the answer made no call.
    """

    answer: Answer
    calls: Sequence[dict[str, Any]] = ()
    outcome: str | None = None
    error: str | None = None
    omitted_events: int = 0


class Ending(NamedTuple):
    """An ``end`` line, with the size of the journal up to it. Release 0.4.0 did not record whether a run finished."""

    state_root: str
    agents: Sequence[str]
    journal_bytes: int
    may_be_finished: bool


class Record:
    """The content of a journal.

    - ``answers``: all answers in the order of their arrival, including replaced ones.
    - ``inherited``: the first of them, which a branch has copied from the rounds before ``first_round``.
    - ``turns``: the turns of the current run, in the order in which they were applied.
    - ``unplayed``: the later answers of the current run, by round and agent. In format 1, these are all answers.
    - ``ending``: the last end, whose transcripts and archive are in the directory even if a later start was killed.
    - ``retracted``: the answers whose turns are to be asked again, by their id().
    """

    def __init__(self, path: Path, lines: Iterable[bytes]):
        self.path = path
        self.format = FORMAT
        self.setup: dict[str, Any] = {}
        self.options: dict[str, Any] = {}
        self.first_round = 1
        self.is_branch = False
        self.answers: list[Answer] = []
        self.inherited: list[Answer] = []
        self.turns: list[PlayedTurn] = []
        self.unplayed: dict[tuple[int, str], Answer] = {}
        self._indexes: dict[int, int] = {}  # of the answers, by their id()
        self._requests = defaultdict[str, Requests](Requests)
        self.retracted: set[int] = set()
        self.has_ended = self.is_finished = False
        self.ending: Ending | None = None
        self._ended_rounds = 0
        self._size = 0
        for number, line in enumerate(lines, 1):
            if not line.endswith(b"\n"):  # the process was killed while it wrote this line
                break
            try:
                self._take(line)
            except ValueError, TypeError, LookupError:
                remedy = "restore it, or copy the earlier lines to a new directory and resume there"
                raise InvalidField("is damaged", field=f"{path}, line {number}", remedy=remedy) from None

    def _take(self, line: bytes) -> None:
        entry = json.loads(line)
        match entry:
            case {"start": {"format": int(version)}} if version > FORMAT:
                raise Unsupported("was written by a later release", field=str(self.path), remedy="upgrade agent-world")
            case {"start": {"setup": dict(setup), "options": dict(options), "first_round": int(first_round)}}:
                self.setup = {"protocol_version": _UNRECORDED_PROTOCOL_VERSION, **setup}
                self.options, self.first_round, self.format = options, first_round, entry["start"]["format"]
                self.is_branch = self.is_branch or not options
            case {"answer": dict(fields)} if self.setup:
                fields["request"] = self._requests[fields["agent"]].add(fields["request"])
                answer = Answer(**fields)
                self._indexes[id(answer)] = len(self.answers)
                self.answers.append(answer)
                self.unplayed[answer.round, answer.agent] = answer
                if not self.options:
                    self.inherited.append(answer)
            case {"turn": {"answer": int(index)}}:
                answer = self.answers[index]
                self.turns.append(PlayedTurn(**entry["turn"] | {"answer": answer}))
                self.unplayed.pop((answer.round, answer.agent), None)
            case {"rewind": int(count)} if self.setup:
                del self.turns[count:]
                self.unplayed.clear()
                self._ended_rounds = 0
            case {"end": dict()} if self.setup:
                self._ended_rounds = entry["end"].get("rounds", 0)
                self.retracted.update(id(self.answers[index]) for index in entry["end"].get("retracted", ()))
                state_root = entry["end"].get("state_root")
                if not is_hash(state_root):  # it names a directory, and a resume does not depend on it
                    state_root = content_id(line)
                size, may_be_finished = self._size + len(line), entry["end"].get("finished", True)
                self.ending = Ending(state_root, self.setup["agents"], size, may_be_finished)
            case _:
                raise ValueError("unknown entry")
        self.has_ended = "end" in entry
        self.is_finished = self.has_ended and entry["end"].get("finished", False)
        self._size += len(line)

    def list_current_answers(self) -> list[Answer]:
        """Return the answers of the current run."""
        return [*(turn.answer for turn in self.turns), *self.unplayed.values()]

    def list_retracted_rounds(self) -> list[int]:
        """Return the round of each turn of the current run that is to be asked again."""
        return [answer.round for answer in self.list_current_answers() if id(answer) in self.retracted]

    def count_complete_rounds(self) -> int:
        """Return the number of rounds that the current run is known to have all answers for."""
        answers = self.list_current_answers()
        last = max((answer.round for answer in answers), default=0)
        if answers and sum(answer.round == last for answer in answers) == len(self.setup["agents"]):
            return last
        return max(last - 1, self._ended_rounds)


class Journal(Record):
    """A locked journal to which a study appends. Each method returns when its line is durable, or raises OSError."""

    def __init__(self, path: Path, file: BinaryIO):
        file.seek(0)
        super().__init__(path, file)
        self._descriptor = file.fileno()
        self._start: bytes | None = None
        self._played: list[PlayedTurn] = []  # by this start
        self._saved = 0  # the number of these turns that the file is known to have

    def begin(self, setup: dict[str, Any], options: dict[str, Any]) -> None:
        """Record a start. If there are answers, this waits for the next line, so a refused start changes nothing."""
        self._start = _encode_start(setup, options, first_round=self.first_round)
        if not self.answers or not self.options:
            self.confirm_start()

    def confirm_start(self) -> None:
        """Write the line of this start and its turns so far, unless they are written already."""
        if self._start is not None:
            self._append(self._start)
            self._start = None
            self._save_turns()

    def add(self, answer: Answer) -> None:
        """Record an answer."""
        self._append(_encode_answer(answer, self._requests[answer.agent]))

    def add_turn(self, turn: PlayedTurn) -> None:
        """Record a turn of this start, unless the current run has it. Like the start, it waits for a confirmation."""
        self._played.append(turn)
        if self._start is None:
            self._save_turns()

    def rewind(self) -> None:
        """Make the turns of this start the whole current run."""
        self.confirm_start()
        if len(self.turns) > self._saved or self.unplayed:
            self._append(_encode(rewind=self._saved))

    def end(self, state_root: str, rounds: int, *, is_finished: bool, retracted: Sequence[Answer] = ()) -> None:
        """Record that the transcripts and the archive are up to date, and have this many complete rounds."""
        end: dict[str, Any] = {"state_root": state_root, "rounds": rounds, "finished": is_finished}
        if retracted:
            end["retracted"] = [self._indexes[id(answer)] for answer in retracted]
        self._append(_encode(end=end))

    def _save_turns(self) -> None:
        for turn in self._played[self._saved :]:
            if self._saved < len(self.turns) and self.turns[self._saved] != turn:
                self._append(_encode(rewind=self._saved))
            if self._saved == len(self.turns):
                self._append(_encode(turn=turn._asdict() | {"answer": self._indexes[id(turn.answer)]}))
            self._saved += 1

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
    latest = min([parent.count_complete_rounds() + 1, *parent.list_retracted_rounds()])
    if first_round > latest:
        message = f"must be from 1 to {latest}, the round after the last complete one in {source}"
        raise InvalidField(message, field="from_round", value=first_round)
    answers = [answer for answer in parent.list_current_answers() if answer.round < first_round]
    answers.sort(key=lambda answer: (answer.round, answer.agent))
    is_copy = existing.is_branch and (existing.first_round, existing.setup["seed"]) == (
        first_round,
        parent.setup["seed"],
    )
    copied = sorted(existing.inherited, key=lambda answer: (answer.round, answer.agent))
    if is_copy and copied == answers and not directory.samefile(source):
        return
    _create_directory(directory)
    lines = [_encode_start(parent.setup, {}, first_round=first_round)]
    requests = defaultdict[str, Requests](Requests)
    for answer in answers:
        lines.append(_encode_answer(answer, requests[answer.agent]))
        requests[answer.agent].add(answer.request)
    write_atomically(directory / JOURNAL, b"".join(lines), mode=0o600, replace=False)


def _create_directory(directory: Path) -> None:
    if directory.is_file() or list_own(directory, r"[^.].*"):
        raise InvalidField(describe_contents(directory), field=str(directory), remedy="choose a new directory")
    make_directory(directory)


def _encode_start(setup: dict[str, Any], options: dict[str, Any], *, first_round: int) -> bytes:
    return _encode(start={"format": FORMAT, "setup": setup, "options": options, "first_round": first_round})


def _encode_answer(answer: Answer, requests: Requests) -> bytes:
    return _encode(answer=answer._asdict() | {"request": requests.shorten(answer.request)})


def _encode(**entry: Any) -> bytes:
    return json.dumps(entry).encode() + b"\n"
