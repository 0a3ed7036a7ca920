"""Build the source of a WorldModule. The supervisor calls this directly, and the operator through ``module pack``."""

from __future__ import annotations

import json
import os
import re
import tempfile
from collections.abc import Mapping
from pathlib import Path

from agentworld_client.governance.compiled_modules import MANIFEST, find_manifest, is_script
from agentworld_client.scripts.build_warnings import BuildWarning
from agentworld_control.modules.build import BuildFailed, BuiltModule, NoBuildOutput
from agentworld_core.errors import AgentWorldError
from agentworld_core.world.modules.script_names import file_of
from agentworld_supervisor.module_files import read_module
from agentworld_util.input_files import read_file
from agentworld_util.os_errors import reason_of

_PACKAGE_FILE = re.compile(r"\w+(\.\w+)+\.py")
"""The key of a file in a package, such as ``market.accounts.py``. The key of a ConfigMap cannot contain a slash."""
_MISSING_PACKAGE_FILE = re.compile(r"put (\w+/[\w/]+\.py) in the same directory as the script")


def build_source(files: Mapping[str, bytes], entry: str, parameters: Mapping[str, object]) -> BuiltModule:
    """Build source files that are given by name, like ``build_directory``."""
    try:
        with tempfile.TemporaryDirectory(prefix="agentworld-build-") as directory:
            for name, content in files.items():
                if name in ("", "..") or Path(name).name != name:
                    raise BuildFailed(f"{name!r} is not a file name", remedy="write dots instead of slashes")
                is_in_package = name != entry and _PACKAGE_FILE.fullmatch(name)
                path = Path(directory, file_of(name.removesuffix(".py")) if is_in_package else name)
                if is_in_package and name.partition(".")[0] in files:
                    continue  # a file such as LICENSE has the name of the directory
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_bytes(content)
            return _build_tree(Path(directory), entry, parameters)
    except OSError as error:
        message = f"cannot write the source to a temporary directory: {reason_of(error)}"
        raise NoBuildOutput(message, remedy="set TMPDIR to a writable directory with free space") from error


def build_directory(directory: Path, entry: str, parameters: Mapping[str, object]) -> BuiltModule:
    """Build Python rules with their imports, or validate WebAssembly with its manifest and description.

    Raises BuildFailed, which names the file and the line of an error in Python rules.
    """
    files = [path for path in directory.glob("*") if path.is_file()]
    if any(path.name != entry and _PACKAGE_FILE.fullmatch(path.name) for path in files):
        return build_source({path.name: read_file(path, field="DIR") for path in files}, entry, parameters)
    return _build_tree(directory, entry, parameters)


def _build_tree(directory: Path, entry: str, parameters: Mapping[str, object]) -> BuiltModule:
    """Build a directory in which each package is a subdirectory."""
    file, names = directory / entry, sorted(path.name for path in directory.glob("*") if path.is_file())
    if entry not in names:
        remedy = f"add it, or set spec.source.entry to one of its files: {', '.join(names[:16]) or 'it has none'}"
        raise BuildFailed(f"the source has no file {entry}", remedy=remedy)
    manifest = find_manifest(file)
    if not is_script(file):
        if parameters:
            raise BuildFailed(f"{entry} is not Python source, so it has no parameters", remedy="remove spec.parameters")
        if manifest is None:
            own_manifest = file.with_suffix(".json").name
            raise BuildFailed(f"{entry} has no manifest", remedy=f"add {own_manifest} or {MANIFEST} to the source")
    warnings: list[BuildWarning] = []
    try:
        # Kubernetes sorts the keys of maps. Sorting them here gives the same code from a local manifest.
        module = read_module(
            file, parameters=json.loads(json.dumps(dict(parameters), sort_keys=True)), report=warnings.extend
        )
    except AgentWorldError as error:
        message = str(error).replace(f"{directory}{os.sep}", "")
        if manifest is not None:
            message = message.replace("--manifest", manifest.name)
        message = _MISSING_PACKAGE_FILE.sub(
            lambda match: f"add {match[1]} to the source, in a ConfigMap as {match[1].replace('/', '.')}", message
        )
        names_file = message.startswith('File "') or any(name in message for name in names)
        raise BuildFailed(message if names_file else f"{entry}: {message}") from error
    return BuiltModule(module.code, module.manifest, is_script(file), tuple(map(str, warnings)))
