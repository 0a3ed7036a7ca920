"""Read the source of a WorldModule from a directory that stands in for its ConfigMap.

As for genesis modules, the directory has the name of the ConfigMap and is next to the manifest. It is read together
with the manifests, so the supervisor never depends on the user's files afterwards.
"""

from __future__ import annotations

import re
from pathlib import Path

from agentworld_client.util.os_errors import reason_of
from agentworld_core.errors import InvalidField

MAX_SOURCE_BYTES = 4 * 1024 * 1024
# The valid keys of a ConfigMap, except for hidden files such as an editor's swap files.
_FILE_NAME = re.compile(r"[-\w][-.\w]*", re.ASCII)


def read_source_dir(directory: Path) -> dict[str, bytes]:
    """Return the contents of the files that are directly inside a directory, by name.

    Raise InvalidField if they cannot be read or are too large.
    """
    entries, bytes_left = {}, MAX_SOURCE_BYTES
    try:
        paths = sorted(path for path in directory.iterdir() if _FILE_NAME.fullmatch(path.name) and path.is_file())
        for path in paths:
            with path.open("rb") as file:
                content = file.read(bytes_left + 1)
            bytes_left -= len(content)
            if bytes_left < 0:
                raise InvalidField(
                    f"contains more than {MAX_SOURCE_BYTES // 2**20} MiB",
                    field=str(directory),
                    remedy="keep only the module's source files in this directory",
                )
            entries[path.name] = content
    except OSError as error:
        raise InvalidField(f"cannot be read: {reason_of(error)}", field=str(error.filename or directory)) from error
    return entries
