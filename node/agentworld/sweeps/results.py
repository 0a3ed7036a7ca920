"""Keep the result of each finished run as a file in a directory that several programs may share.

A file is named after the key of its run. It has a header, a checksum and a pickle. The checksum covers the key, so a
file that was damaged or renamed is never unpickled. Rule files are not part of the key, because they are known only
after the run. The pickle has their hashes instead.
"""

from __future__ import annotations

import functools
import hashlib
import os
import pickle
from pathlib import Path

from agentworld.failures import warn
from agentworld.file_tracking import FileUse
from agentworld.modules import read_rule_file
from agentworld.sweeps.keys import Keys
from agentworld.sweeps.runs import Result
from agentworld_client.util.files import sync_directory, write_atomically
from agentworld_client.util.os_errors import system_refused

_HEADER = b"agent-world run 1\n"
_PREFIX_BYTES = len(_HEADER) + hashlib.sha256().digest_size


class ResultDirectory:
    """The kept results of a sweep, by the number of the run. Raises SystemRefused if the directory is unusable."""

    def __init__(self, directory: Path, keys: Keys):
        self._working_directory = Path.cwd()  # a model may change it
        self._directory, self._keys = self._working_directory / directory.expanduser(), keys
        self._digest_of = functools.cache(
            lambda path: read_rule_file(str(self._working_directory / path)).origin.digest
        )
        try:
            created = [path for path in (self._directory, *self._directory.parents) if not path.exists()]
            self._directory.mkdir(parents=True, exist_ok=True)
            for path in created:
                sync_directory(path.parent)
        except OSError as error:
            raise system_refused(error, "cannot create the directory for results", path=directory) from error

    def load(self, number: int) -> Result | None:
        """Return the kept result of a run, or None if there is none for the current rule files."""
        file = self._file_of(number)
        try:
            data = file.read_bytes()
        except FileNotFoundError:
            return None
        except OSError as error:
            raise system_refused(error, "cannot read a result", path=file) from error
        payload = data[_PREFIX_BYTES:]
        if data[:_PREFIX_BYTES] != self._build_prefix(number, payload):
            warn(UserWarning(f"{file} is damaged or belongs to another run, so its run is repeated"), {})
            return None
        try:
            origins, rows, warnings = pickle.loads(payload)  # noqa: S301 - the guide demands a trusted directory
        except Exception as error:  # noqa: BLE001 - for example, the class of a value no longer exists
            warn(UserWarning(f"{file} cannot be loaded ({error!r}), so its run is repeated"), {})
            return None
        is_current = all(self._digest_of(path) == digest for path, digest in origins)
        return Result(rows, warnings, FileUse({}, set())) if is_current else None

    def save(self, number: int, result: Result) -> Result:
        """Write a result durably, and return it as ``load`` would. Raises TypeError if it cannot be stored."""
        origins = {*result.files.loaded, *(result.files.inherited - self._keys.origins)}
        try:
            payload = pickle.dumps(([tuple(origin) for origin in origins], result.rows, result.warnings), protocol=5)
            _, rows, warnings = pickle.loads(payload)  # noqa: S301 - our own data
        except Exception as error:
            message = f"the rows of a run cannot be kept ({error}); return values that can be pickled, such as numbers"
            raise TypeError(message) from error
        file = self._file_of(number)
        try:
            write_atomically(file, self._build_prefix(number, payload) + payload)
        except OSError as error:
            raise system_refused(error, "cannot keep a result", path=file) from error
        if any(digest is not None and not os.path.exists(self._working_directory / path) for path, digest in origins):
            message = "a result cannot be reused, because the caller of batch_run does not have its rule files"
            warnings.append(UserWarning(f"{message}; keep them at the paths that the model passes to World"))
        return Result(rows, warnings, result.files)

    def _file_of(self, number: int) -> Path:
        return self._directory / f"{self._keys.runs[number]}.run"

    def _build_prefix(self, number: int, payload: bytes) -> bytes:
        return _HEADER + hashlib.sha256(self._keys.runs[number].encode() + payload).digest()
