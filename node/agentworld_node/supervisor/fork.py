"""Folder of a new world that begins with the state of another one, which ``agentworld up`` then starts.

``up`` makes its keys and its genesis, as for any new world. Until then there is nothing that could be half done.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import yaml

from agentworld_core.codec import encode
from agentworld_core.ledger.fork_state import FirstState
from agentworld_core.manifests.resources import World
from agentworld_core.world.modules.sandbox import Sandbox
from agentworld_node.supervisor.files import write_file
from agentworld_node.supervisor.genesis_modules import STATE_SUFFIX, find_modules
from agentworld_node.supervisor.manifests import Complaint, Reading, RefusedManifests
from agentworld_node.supervisor.world_dir import EDITABLE, ORIGIN, WorldFolder


def genesis_spec(first: FirstState, modules: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Returns ``spec.genesis`` of a World with this state and modules, whose files are those of ``fill``."""
    named = [
        {
            "moduleId": manifest["module_id"],
            "version": manifest["version"],
            "artifact": _artifact(f"{manifest['module_id']}.wasm"),
        }
        for manifest in modules
    ]
    return {"state": _artifact(_state_file(first)), **({"modules": named} if named else {})}


def fill(
    folder: Path,
    reading: Reading,
    first: FirstState,
    modules: Sequence[tuple[Mapping[str, Any], bytes]],
    *,
    sandbox: Sandbox,
) -> None:
    """Makes a folder a world that has not begun; raises RefusedManifests when it could not begin so.

    ``modules`` are manifests with their code.
    """
    write_file(folder / ORIGIN / _state_file(first), encode(first))
    for manifest, code in modules:
        write_file(folder / ORIGIN / f"{manifest['module_id']}.wasm", code)
        write_file(folder / ORIGIN / f"{manifest['module_id']}.json", json.dumps(manifest, indent=2).encode())
    manifests = [item.manifest for item in reading.given]
    WorldFolder(folder).save_manifests(manifests)
    write_file(folder / EDITABLE, yaml.safe_dump_all(manifests, sort_keys=False).encode())
    for item in reading.given:
        if isinstance(item.resource, World):
            _, problems = find_modules(item.resource.spec.genesis, (), folder, sandbox=sandbox)
            if problems:
                raise RefusedManifests([Complaint("", str(item), problem) for problem in problems])


def _state_file(first: FirstState) -> str:
    return f"{first.world_id}-{first.height}{STATE_SUFFIX}"


def _artifact(file: str) -> dict[str, Any]:
    return {"configMapKeyRef": {"name": ORIGIN, "key": file}}
