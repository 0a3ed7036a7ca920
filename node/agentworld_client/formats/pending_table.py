"""Keep the records of a history in a temporary file until the last one has been read.

The names of a table's columns depend on all of its records, which may not fit in memory. A reader that fails therefore
also delivers no rows, which a pipeline could mistake for the whole answer.
"""

from __future__ import annotations

import pickle
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import IO, Any

from agentworld_client.formats.event_records import Record, TableLayout
from agentworld_core.errors import NotAvailable


class PendingTable:
    """The records of a table that is not complete yet. Create it with ``open_table``."""

    def __init__(self, file: IO[bytes]):
        self._file = file
        self.layout = TableLayout()
        self.batch_count = 0

    def add(self, records: Sequence[Record]) -> None:
        """Append records to the table."""
        if records:
            self.layout.add(records)
            with _explaining_file_errors():
                pickle.dump([*map(tuple, records)], self._file)
                self._file.flush()
            self.batch_count += 1

    def read_batches(self, *, no_origin: str | None = None) -> Iterator[list[dict[str, Any]]]:
        """Yield the rows. ``no_origin`` stands for the action and the agent of an event that no action has caused."""
        self._file.seek(0)
        for _ in range(self.batch_count):
            records = pickle.load(self._file)  # noqa: S301 - our own file, which has no name
            yield [
                self.layout.row(Record(columns, fields, (cause or no_origin, actor or no_origin, time or no_origin)))
                for columns, fields, (cause, actor, time) in records
            ]


@contextmanager
def open_table() -> Iterator[PendingTable]:
    """Yield an empty table, and delete its file afterwards."""
    with _explaining_file_errors():
        file = tempfile.TemporaryFile()  # noqa: SIM115 - closed below
    try:
        yield PendingTable(file)
    finally:
        with _explaining_file_errors():  # closing repeats a failed write
            file.close()


@contextmanager
def _explaining_file_errors() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        remedy = "set TMPDIR to a directory with room for the table, or select fewer events"
        raise NotAvailable(f"failed to write a temporary file: {error.strerror}", remedy=remedy) from error
