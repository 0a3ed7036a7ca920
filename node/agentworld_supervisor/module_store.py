"""The files that the supervisor keeps for each WorldModule, in ``deployments/<module ID>`` of the world directory.

::

    record.json               marks the module as managed; a record without a manifest means "deactivate the module"
    <source hash>.build       the built module, so that a restart or an upgrade does not change the rules
    download/                 the built module as files for ``agentworld module publish``, if no governance key is here
"""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from agentworld_control.modules.build import BuiltModule, decode_build_output, download_files, encode_build_output
from agentworld_core.dataclass import dataclass
from agentworld_core.ids import ID_PATTERN
from agentworld_supervisor import layout
from agentworld_supervisor.world_dir import DEPLOYMENTS_DIR, WorldDir
from agentworld_util.own_files import delete_own, list_own


@dataclass(frozen=True)
class ModuleRecord:
    """The name of a WorldModule, the checkpoint of its deployment, and its last status in the Kubernetes format."""

    name: str
    checkpoint: str = ""
    status: Mapping[str, Any] = dataclasses.field(default_factory=dict)


class ModuleStore:
    """Reads and writes the records and builds of a world's managed modules."""

    def __init__(self, world_dir: WorldDir):
        self._world_dir = world_dir
        self._directory = world_dir.folder / DEPLOYMENTS_DIR

    def module_ids(self) -> list[str]:
        """Return the IDs of the modules that have a record."""
        return [path.name for path in list_own(self._directory, ID_PATTERN) if (path / "record.json").exists()]

    def record(self, module_id: str) -> ModuleRecord:
        """Return a module's record, or an empty one if it is missing or damaged."""
        path = self._directory / module_id / "record.json"
        return self._world_dir.read(path, lambda data: ModuleRecord(**json.loads(data))) or ModuleRecord(module_id)

    def update(self, module_id: str, **changes: Any) -> None:
        """Change fields of a module's record. An unchanged record is not written."""
        document = dataclasses.asdict(dataclasses.replace(self.record(module_id), **changes))
        self._world_dir.write(self._directory / module_id / "record.json", json.dumps(document).encode())

    def delete(self, module_id: str) -> None:
        """Delete all files of a module."""
        delete_own(self._directory / module_id, layout.DEPLOYMENT_FILES)

    def load_build(self, module_id: str, source_hash: str) -> BuiltModule | None:
        """Return the module that was built from this source, if it is stored."""
        path = self._directory / module_id / f"{source_hash}.build"
        return self._world_dir.read(path, lambda data: decode_build_output(data, module_id))

    def save_build(self, module: BuiltModule, source_hash: str) -> None:
        """Store a built module in place of the previous build."""
        directory = self._directory / module.module_id
        for path in list_own(directory, layout.BUILD_FILE):
            path.unlink()
        self._world_dir.write(directory / f"{source_hash}.build", encode_build_output(module).encode())

    def download_dir(self, module_id: str) -> Path:
        """Return the directory to which ``save_download`` writes."""
        return self._directory / module_id / "download"

    def save_download(self, module: BuiltModule) -> None:
        """Write the files that the holder of an offline governance key publishes."""
        for name, content in download_files(module).items():
            self._world_dir.write(self.download_dir(module.module_id) / name, content)
