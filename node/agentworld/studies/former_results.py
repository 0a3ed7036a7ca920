"""Keep the finished result of a study before a changed start replaces it.

The copy is the subdirectory ``former-ROOT``, which is a study's directory itself. It has the archive, the transcripts,
and the journal up to the line that ended that run. The answers alone could not rebuild the result: the archive may have
the only copy of the rules, or of the code that an earlier release has built from them.

A start makes the copy before it asks a model, and before it records a run with another state root. The copy gets its
name when it is complete and durable. The start later replaces the archive before the transcripts. If it is killed in
between, the archive therefore shows that the files are no longer those of the journal's last end.
"""

from __future__ import annotations

import filecmp
import itertools
import shutil
import stat
from pathlib import Path

from agentworld.file_tracking import untracked
from agentworld.studies.display import Display
from agentworld.studies.journal import ARCHIVE, JOURNAL, Ending, Record
from agentworld_client.audit.archive import ArchiveSource
from agentworld_client.audit.archive_engine import engine_note_path
from agentworld_client.audit.archive_index import index_path
from agentworld_core.errors import AgentWorldError
from agentworld_util.files import atomic_writer, sync_directory
from agentworld_util.own_files import list_own

_ROOT_DIGITS = 12


class FormerResult:
    """The result that a start has found in its directory. The copy is prepared in the directory ``work``."""

    def __init__(self, record: Record, display: Display, *, work: Path):
        self._directory, self._display, self._work = record.path.parent, display, work
        self._ending = record.ending

    def keep_unless_equal(self, state_root: str) -> None:
        """Keep the result if it has another state root. The root covers the rules and the transcripts."""
        if self._ending is not None and self._ending.state_root != state_root:
            self.keep()

    def keep(self) -> None:
        """Copy the result unless it is unfinished or has a copy, and print the place. Raises OSError."""
        ending, self._ending = self._ending, None
        if ending is None or not ending.may_be_finished:
            return
        with untracked():  # the user may delete a copy, which must not make a sweep repeat its run
            kept = self._find_copy(ending) or self._create_copy(ending)
        self._display.show_notice(f"{self._directory}: the former result is kept in {kept}")

    def _find_copy(self, ending: Ending) -> Path | None:
        copies = list_former_results(self._directory, state_root=ending.state_root)
        if copies and _read_state_root(self._directory / ARCHIVE) != ending.state_root:
            return copies[-1]  # the files are damaged or partly replaced, so they add nothing to that copy
        # A copy may have been made from damaged files, or changed since.
        names = [path.name for path in _list_results(self._directory, ending)]
        return next((copy for copy in copies if _has_same_files(copy, self._directory, names=names)), None)

    def _create_copy(self, ending: Ending) -> Path:
        unfinished, archive = self._work / "former", self._directory / ARCHIVE
        unfinished.mkdir()
        side_files = filter(Path.is_file, (engine_note_path(archive), index_path(archive)))
        for path in (*_list_results(self._directory, ending), *side_files):
            _copy_file(path, unfinished)
        _copy_file(self._directory / JOURNAL, unfinished, size=ending.journal_bytes)
        name = f"former-{ending.state_root[:_ROOT_DIGITS]}"
        names = itertools.chain([name], (f"{name}-{number}" for number in itertools.count(2)))
        kept = next(self._directory / name for name in names if not (self._directory / name).exists())
        unfinished.rename(kept)
        sync_directory(self._directory)
        return kept


def list_former_results(directory: Path, *, state_root: str = "") -> list[Path]:
    """Return the directories of a study's kept results, or only of the results with one state root."""
    digits = state_root[:_ROOT_DIGITS] or f"[0-9a-f]{{{_ROOT_DIGITS}}}"
    return [path for path in list_own(directory, rf"former-{digits}(-\d+)?") if (path / JOURNAL).is_file()]


def _list_results(directory: Path, ending: Ending) -> list[Path]:
    transcripts = [path for path in list_own(directory, r".*\.jsonl") if path.stem in ending.agents]
    return [path for path in (directory / ARCHIVE, *transcripts) if path.is_file()]


def _has_same_files(copy: Path, directory: Path, *, names: list[str]) -> bool:
    equal, _, _ = filecmp.cmpfiles(copy, directory, names, shallow=False)
    return equal == names


def _read_state_root(archive: Path) -> str | None:
    """Return the state root with which an archive ends, or None if it is missing or damaged."""
    try:
        with ArchiveSource(archive) as source:
            return source.header.state_root
    except AgentWorldError:
        return None


def _copy_file(path: Path, directory: Path, *, size: int | None = None) -> None:
    """Copy a file durably, or its first ``size`` bytes. A private file stays private."""
    mode = stat.S_IMODE(path.stat().st_mode)
    with path.open("rb") as source, atomic_writer(directory / path.name, mode=mode) as target:
        shutil.copyfileobj(source, target)
        target.truncate(size)
