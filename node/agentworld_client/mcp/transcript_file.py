"""Append to the file of a transcript, and keep other programs from writing to it.

A lock needs an open file, and a study may have more agents than a process may have open files. All agents of an
in-process world are in one process, so only the first few files in their directory stay open. Those locks refuse a
second run of the program. The other files are opened for each use, and must then still have the expected size.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

from agentworld_core.errors import InvalidField
from agentworld_util.file_locks import lock_file
from agentworld_util.os_errors import reason_of

MAX_HELD_FILES = 8
"""The number of files in one directory that stay open for in-process worlds."""

_held_paths = set[Path]()


class TranscriptFile:
    """A file that one transcript appends to. Raises InvalidField if it cannot be created."""

    def __init__(self, path: Path, *, is_in_process: bool):
        self._path, self._is_in_process = path.absolute(), is_in_process
        self._held: BinaryIO | None = None
        self._size: int | None = None
        self._is_closed = False
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            self._open().close()
        except OSError as error:
            remedy = "specify a directory, which will hold one transcript file per agent"
            message = f"cannot be written: {reason_of(error)}"
            raise InvalidField(message, field="record", value=path, remedy=remedy) from None

    def claim(self) -> None:
        """Become the only writer. Raises InvalidField if another program has locked the file."""
        if self._held is not None:
            return
        file = self._open_locked()
        if not self._is_in_process:
            self._held = file
        elif sum(path.parent == self._path.parent for path in _held_paths.copy()) < MAX_HELD_FILES:
            self._held = file
            _held_paths.add(self._path)
        else:
            file.close()

    @contextmanager
    def opened(self) -> Iterator[BinaryIO]:
        """Yield the open and locked file. Raises InvalidField if another program has written to it."""
        if self._is_closed:
            raise ValueError(f"the transcript {self._path} is closed")
        if self._held is not None:
            yield self._held
            return
        with self._open_locked() as file:
            if self._size not in (None, file.tell()):
                remedy = "give each run a directory of its own, and leave its files in place until it ends"
                raise InvalidField("was changed by another program", field=str(self._path), remedy=remedy)
            try:
                yield file
            finally:
                self._size = file.seek(0, os.SEEK_END)

    def close(self) -> None:
        """Close the file, which releases its lock."""
        held, self._held, self._is_closed = self._held, None, True
        if held is not None:
            _held_paths.discard(self._path)
            held.close()

    def _open(self) -> BinaryIO:
        return open(self._path, "a+b", opener=lambda name, flags: os.open(name, flags, 0o600))

    def _open_locked(self) -> BinaryIO:
        file = self._open()
        try:
            lock_file(file.fileno(), wait=False)
        except OSError as error:
            file.close()
            if isinstance(error, BlockingIOError):
                remedy = "stop that process first"
                raise InvalidField("is locked by another process", field=str(self._path), remedy=remedy) from None
            raise
        return file
