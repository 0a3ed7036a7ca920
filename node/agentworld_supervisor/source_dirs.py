"""Read the source of a WorldModule from a directory that stands in for its ConfigMap.

As for genesis modules, the directory has the name of the ConfigMap and is next to the manifest. It is read together
with the manifests, so the supervisor never depends on the user's files afterwards.

The key of a ConfigMap cannot contain a slash, so a file of a package has dots instead: ``market.accounts.py``.
"""

from __future__ import annotations

import re
import warnings
from pathlib import Path

from agentworld_client.scripts.local_imports import read_local_imports
from agentworld_core.errors import InvalidField
from agentworld_core.world.modules.script_names import file_of
from agentworld_util.os_errors import reason_of

MAX_SOURCE_BYTES = 4 * 1024 * 1024
# The valid keys of a ConfigMap, except for hidden files such as an editor's swap files.
_FILE_NAME = re.compile(r"[-\w][-.\w]*", re.ASCII)


def read_source_dir(directory: Path) -> dict[str, bytes]:
    """Return the contents of the files that are directly inside a directory, and of the packages that they import.

    Raise InvalidField if they cannot be read or are too large.
    """
    entries, bytes_left = {}, MAX_SOURCE_BYTES
    try:
        paths = {path.name: path for path in directory.iterdir() if _FILE_NAME.fullmatch(path.name) and path.is_file()}
        queue = sorted(paths)
        for name in queue:
            path = paths[name]
            with path.open("rb") as file:
                content = file.read(bytes_left + 1)
            bytes_left -= len(content)
            if bytes_left < 0:
                raise InvalidField(
                    f"contains more than {MAX_SOURCE_BYTES // 2**20} MiB",
                    field=str(directory),
                    remedy="keep only the module's source files in this directory",
                )
            entries[name] = content
            if path.suffix == ".py" and path.parent == directory:
                with warnings.catch_warnings(action="ignore"):  # the build reports the parser's warnings
                    keys = [key for key in read_local_imports(path, content) if f"{key}.py" not in paths]
                paths |= {f"{key}.py": directory / file_of(key) for key in keys}
                queue += [f"{key}.py" for key in keys]
    except OSError as error:
        raise InvalidField(f"cannot be read: {reason_of(error)}", field=str(error.filename or directory)) from error
    return dict(sorted(entries.items()))
