"""Write and read the note that names the engine with which an archive was replayed when it was exported.

The note is a file beside the archive. Readers of format 1 reject any additional byte inside an archive, and the same
blocks must give the same archive on every machine. The note is not signed, so it only helps to explain a failed replay.
"""

from __future__ import annotations

import json
import logging
import re
from pathlib import Path

from agentworld_util.files import write_atomically
from agentworld_util.os_errors import reason_of

_log = logging.getLogger(__name__)

_MAX_NOTE_BYTES = 4096
_ENGINE_NAME = re.compile(r"[\w.+-]{1,32} [\w.+-]{1,32} on [\w.+-]{1,32}", re.ASCII)


def engine_note_path(archive: Path) -> Path:
    """Return the path of an archive's note, such as ``world.tar.engine``."""
    return archive.with_name(f"{archive.name}.engine")


def write_engine_note(archive: Path, engine: str, *, block_hash: str) -> Path | None:
    """Write the note of the archive that ends with the block ``block_hash``, and return its path.

    The archive is complete without a note. If it cannot be written, or a file that is no note has its name, this
    therefore only logs a warning and returns None.
    """
    path, note = engine_note_path(archive), json.dumps({"engine": engine, "block_hash": block_hash})
    try:
        if not path.exists() or _read_note(path).keys() == {"engine", "block_hash"}:
            write_atomically(path, f"{note}\n".encode())
            return path
        reason = "another file has that name"
    except OSError as error:
        reason = reason_of(error)
    _log.warning("the archive is complete, but its engine could not be recorded in %s: %s", path, reason)
    return None


def read_engine_note(archive: Path, *, block_hash: str) -> str:
    """Return the engine in an archive's note, or "" if the note is missing, unusable or belongs to another archive."""
    note = _read_note(engine_note_path(archive))
    engine = note.get("engine") if note.get("block_hash") == block_hash else None
    return engine if isinstance(engine, str) and _ENGINE_NAME.fullmatch(engine) else ""


def _read_note(path: Path) -> dict[str, object]:
    """Return the JSON object in a small file, or an empty one if there is none."""
    try:
        if not path.is_file():  # opening a named pipe would block
            return {}
        with path.open("rb") as file:
            note = json.loads(file.read(_MAX_NOTE_BYTES))
    except OSError, ValueError, RecursionError:
        return {}
    return note if isinstance(note, dict) else {}
