"""Create the directory of a fork: a new world that starts from the state of another one.

The directory gets only the manifests, the state and the modules. ``agentworld up`` later creates the keys and the
genesis, as for any new world, so a fork is never left half initialized.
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
from agentworld_supervisor.files import write_file
from agentworld_supervisor.genesis_modules import STATE_SUFFIX, find_modules
from agentworld_supervisor.manifests import Complaint, ManifestSet, RefusedManifests
from agentworld_supervisor.world_dir import EDITABLE_MANIFESTS, ORIGIN_DIR, WorldDir


def genesis_spec(state: FirstState, modules: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Build the ``spec.genesis`` of a forked World, which refers to the files that ``write_fork`` creates.

    ``modules`` are the manifests of the modules that the fork starts with.
    """
    module_specs = [
        {
            "moduleId": manifest["module_id"],
            "version": manifest["version"],
            "artifact": _artifact(f"{manifest['module_id']}.wasm"),
        }
        for manifest in modules
    ]
    return {"state": _artifact(_state_file(state)), **({"modules": module_specs} if module_specs else {})}


def write_fork(
    folder: Path,
    manifest_set: ManifestSet,
    state: FirstState,
    modules: Sequence[tuple[Mapping[str, Any], bytes]],
    *,
    sandbox: Sandbox,
) -> None:
    """Write the manifests, initial state and modules of a fork into a new world directory.

    ``modules`` are (module manifest, WebAssembly code) pairs. Raise RefusedManifests if no valid genesis could be built
    from the files.
    """
    write_file(folder / ORIGIN_DIR / _state_file(state), encode(state))
    for manifest, code in modules:
        write_file(folder / ORIGIN_DIR / f"{manifest['module_id']}.wasm", code)
        write_file(folder / ORIGIN_DIR / f"{manifest['module_id']}.json", json.dumps(manifest, indent=2).encode())
    manifests = [item.manifest for item in manifest_set.manifests]
    WorldDir(folder).save_manifests(manifests)
    write_file(folder / EDITABLE_MANIFESTS, yaml.safe_dump_all(manifests, sort_keys=False).encode())
    for item in manifest_set.manifests:
        if isinstance(item.resource, World):
            _, problems = find_modules(item.resource.spec.genesis, (), folder, sandbox=sandbox)
            if problems:
                raise RefusedManifests([Complaint("", str(item), problem) for problem in problems])


def _state_file(state: FirstState) -> str:
    return f"{state.world_id}-{state.height}{STATE_SUFFIX}"


def _artifact(file: str) -> dict[str, Any]:
    """Build a ``configMapKeyRef`` to a file in the fork's ``origin`` directory.

    On one machine, a directory next to the World's manifest is read as a ConfigMap of the same name.
    """
    return {"configMapKeyRef": {"name": ORIGIN_DIR, "key": file}}
