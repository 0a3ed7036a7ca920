"""Track the rule files that a run of a sweep loads, and replace them with files that the sweep's caller has sent."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import Any, NamedTuple

from agentworld_core.errors import InvalidField


class Origin(NamedTuple):
    """A rule file: its path as the program wrote it, and the hash of its code, which is None if it does not exist."""

    path: str
    digest: str | None


class RuleFile(NamedTuple):
    """The outcome of loading a rule file: a module, or the error. ``names`` are the files that it consists of."""

    origin: Origin
    content: Any
    names: tuple[str, ...]


class FileUse(NamedTuple):
    """The rule files of one run.

    ``loaded`` has the ``location_of`` each file that the run loaded. ``inherited`` has the files of the worlds that
    it forked, which may have been loaded before the run.
    """

    loaded: dict[Origin, tuple[str, str]]
    inherited: set[Origin]


class _Tracker:
    def __init__(self, sent: Mapping[str, RuleFile], directory: str):
        self.directory = directory
        self.use = FileUse({}, set())
        self._sent = {path: (file, _list_write_times(file)) for path, file in sent.items()}

    def find_sent(self, path: str) -> RuleFile | None:
        """Return the caller's version of a file, unless the run has written the file itself."""
        file, write_times = self._sent.get(path, (None, None))
        return file if file is not None and _list_write_times(file) == write_times else None


_current: ContextVar[tuple[_Tracker, ...]] = ContextVar("file_trackers", default=())
_active: list[_Tracker] = []


@contextmanager
def track_files(sent: Mapping[str, RuleFile], directory: str) -> Iterator[FileUse]:
    """Record the rule files that worlds use inside this context. The ``sent`` files take precedence over the disk.

    ``directory`` is the working directory in which a relative path means the same file as for the caller.
    """
    tracker = _Tracker(sent, directory)
    token = _current.set((*_current.get(), tracker))
    _active.append(tracker)
    try:
        yield tracker.use
    finally:
        _active.remove(tracker)
        _current.reset(token)


def load_tracked(path: str, read: Callable[[str], RuleFile]) -> Any:
    """Return the module in a rule file, and record it for the current run. Raises InvalidField if it is unusable."""
    trackers = _find_trackers()
    if trackers and os.getcwd() != trackers[-1].directory:  # the model has changed its working directory
        path = os.path.realpath(path)
    file = next(filter(None, (tracker.find_sent(path) for tracker in trackers)), None) or read(path)
    for tracker in trackers:
        tracker.use.loaded[file.origin] = location_of(path)
    if isinstance(file.content, InvalidField):
        raise file.content
    return file.content


def track_inherited(origins: Iterable[Origin | None]) -> None:
    """Record that the current run uses scripts that are already in memory, such as those of a cached world."""
    known = set(filter(None, origins))
    for tracker in _find_trackers():
        tracker.use.inherited.update(known)


def location_of(path: str) -> tuple[str, str]:
    """Return the machine and the absolute path, which tell whether two processes mean the same file."""
    return socket.gethostname(), os.path.realpath(path)


def _find_trackers() -> tuple[_Tracker, ...]:
    # A thread that a model starts has no context, and may belong to any run of this process.
    return _current.get() or tuple(_active)


def _list_write_times(file: RuleFile) -> list[int | None]:
    paths = [Path(file.origin.path).with_name(name) for name in file.names]
    return [path.stat().st_mtime_ns if os.path.exists(path) else None for path in paths]
