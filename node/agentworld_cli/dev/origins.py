"""Remember which file ``dev`` built each module from, so that it does not replace the rules of another project.

A module's ID is the name of its file, so two projects can have different modules with one ID. The ledger does not know
any paths. They are therefore stored in the world's directory, by the hash of the module's code.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path

from agentworld_cli.dev.leftovers import find_other_modules
from agentworld_cli.local_worlds import world_state_for_gateway
from agentworld_client.gateway import GatewayClient
from agentworld_supervisor.world_dir import DEV_ORIGINS, WorldDir
from agentworld_util.file_locks import locked_directory

MAX_BUILDS_PER_FILE = 32
"""The number of builds that are remembered for each file. A rollback to an older one makes its origin unknown."""


class Origins:
    """The source files of the modules that ``dev`` has deployed to one local world.

    ``is_own_world`` is true for the development world of the files on the command line. ``is_named`` is true if the
    user has chosen the world, and so allows every change.
    """

    def __init__(self, world_dir: Path, gateway: str, *, is_own_world: bool = False, is_named: bool = False):
        self.folder = world_dir
        self._world_dir, self._gateway = WorldDir(world_dir), gateway
        self._is_own_world, self._is_named = is_own_world, is_named
        self._file = self._world_dir.folder / DEV_ORIGINS

    def record(self, wasm_hash: str, file: Path) -> None:
        """Store the file that some code was built from. Call this before the code is deployed."""
        self._file.parent.mkdir(mode=0o700, exist_ok=True)
        with locked_directory(self._file.parent):  # several sessions can share a world
            origins, path = self._read(), str(file.resolve())
            origins.pop(wasm_hash, None)
            origins[wasm_hash] = path
            for outdated in [key for key in origins if origins[key] == path][:-MAX_BUILDS_PER_FILE]:
                del origins[outdated]
            self._world_dir.write(self._file, json.dumps(origins).encode())

    async def find_owner(self, client: GatewayClient, module_id: str, file: Path) -> str:
        """Describe where the world's module with this ID came from, or return "" if ``file`` may replace it."""
        if self._is_named:
            return ""
        state = await world_state_for_gateway(self._gateway)
        for module in state.modules if state else ():
            if module.module_id == module_id:
                return f"the WorldModule {module.name}"
        active = (await client.description())["modules"].get(module_id)
        if active is None:
            return ""
        origin = self._file_of(active["wasm_hash"])
        if origin is None:  # the data directory has no record of this build
            modules = await find_other_modules(client, ()) if self._is_own_world else ()
            is_from_dev = any(module.from_dev for module in modules if module.module_id == module_id)
            return "" if is_from_dev else "a manifest or another command"
        return self._describe_other_file(origin, file)

    def _describe_other_file(self, origin: Path, file: Path) -> str:
        has_moved = self._is_own_world and not origin.exists()
        return "" if origin == file.resolve() or has_moved else str(origin)

    async def may_remove(self, client: GatewayClient, module_id: str, files: Sequence[Path]) -> bool:
        """Return whether a module that ``dev`` has deployed belongs to the same project as ``files``."""
        if self._is_named or self._is_own_world:
            return True
        active = (await client.description())["modules"].get(module_id)
        origin = None if active is None else self._file_of(active["wasm_hash"])
        return origin is not None and origin.parent in {file.resolve().parent for file in files}

    def _file_of(self, wasm_hash: str) -> Path | None:
        """Return the file from which ``dev`` built some code, or None if that is unknown."""
        path = self._read().get(wasm_hash)
        return None if path is None else Path(path)

    def _read(self) -> dict[str, str]:
        stored = self._world_dir.read(
            self._file, lambda data: {key: str(path) for key, path in json.loads(data).items()}
        )
        return stored or {}
