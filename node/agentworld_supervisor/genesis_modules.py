"""Find the modules and the initial state that a World's ``spec.genesis`` refers to, in local files.

On Kubernetes they come from ConfigMaps. Here, a ConfigMap is either among the manifests, or it is a directory of the
same name next to the World's manifest, which is read as ``kubectl create configmap NAME --from-file=DIR`` would read
it.

A blob that is referenced by its content ID is searched for in the directory of the World's manifest, in its
subdirectories, and in the ConfigMaps that have the artifact label that the operator also requires.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from agentworld_core.errors import InvalidField
from agentworld_core.manifests.genesis_spec import GenesisSpec
from agentworld_core.manifests.resources import World
from agentworld_core.messages import GENESIS_LIMIT, GenesisModule
from agentworld_core.planning.artifacts import (
    ArtifactSource,
    artifacts_of,
    referenced_config_maps,
    references_blobs,
    resolve_modules,
)
from agentworld_core.world.modules.sandbox import Sandbox
from agentworld_supervisor.manifests import MAX_FILE_BYTES, Complaint, ConfigMap, LoadedManifest, RefusedManifests
from agentworld_util.own_files import is_system_file

MAX_CODE_FILES = 256
STATE_SUFFIX = ".state"
_SUFFIXES = (".wasm", ".json", STATE_SUFFIX)


def load_genesis_modules(world: LoadedManifest, config_maps: Iterable[ConfigMap]) -> tuple[GenesisModule, ...]:
    """Load and validate the modules and the initial state for the genesis of a new World.

    Raise RefusedManifests if any of them is missing or invalid.
    """
    genesis = world.resource.spec.genesis if isinstance(world.resource, World) else GenesisSpec()
    if not (genesis.modules or genesis.state):
        return ()
    # Imported lazily, so that the WebAssembly engine is loaded only if there is code to validate.
    from agentworld_sandbox import WasmSandbox

    sandbox = WasmSandbox.with_user_cache()
    modules, problems = find_modules(genesis, config_maps, Path(world.source).parent, sandbox=sandbox)
    if problems:
        raise RefusedManifests([Complaint(world.source, str(world), problem) for problem in problems])
    return modules


def find_modules(
    genesis: GenesisSpec, config_maps: Iterable[ConfigMap], folder: Path, *, sandbox: Sandbox
) -> tuple[tuple[GenesisModule, ...], tuple[InvalidField, ...]]:
    """Return the modules and the initial state that ``spec.genesis`` refers to, and all problems with them.

    ``folder`` is the directory of the World's manifest. Raise InvalidField if a file cannot be read.
    """
    provided = list(config_maps)
    sources = {item.name: item.source for item in provided}
    references = [artifact.config_map_key_ref for artifact in artifacts_of(genesis)]
    for reference in [item for item in references if item and item.name not in sources]:
        if (folder / reference.name).is_dir():
            sources[reference.name] = _read_source_dir(folder / reference.name, reference.key)
    blob_dirs = []
    if references_blobs(genesis):
        blob_dirs.append(_read_source_dir(folder))
        blob_dirs += [_read_source_dir(path) for path in sorted(folder.iterdir())[:MAX_CODE_FILES] if path.is_dir()]
    named = {name: sources[name] for name in referenced_config_maps(genesis) if name in sources}
    labeled = [item.source for item in provided if item.has_label and item.name not in named]
    resolved = resolve_modules(genesis, config_maps=named, other_sources=[*labeled, *blob_dirs], sandbox=sandbox)
    return resolved.modules, resolved.problems


def _read_source_dir(folder: Path, key: str = "") -> ArtifactSource:
    """Read the modules, module manifests and state files in a directory, plus the file named ``key``."""
    files: dict[str, bytes] = {}
    try:
        entries = sorted(folder.iterdir(), key=lambda path: (path.name != key, path.name))
        paths = [path for path in entries if (path.suffix in _SUFFIXES or path.name == key) and path.is_file()]
        for path in [path for path in paths if not is_system_file(path)][:MAX_CODE_FILES]:
            with path.open("rb") as file:
                # Reading one byte more than the limit is enough for the file to be rejected as too large.
                files[path.name] = file.read((GENESIS_LIMIT if path.suffix == STATE_SUFFIX else MAX_FILE_BYTES) + 1)
    except OSError as error:
        raise InvalidField(f"cannot be read: {error.strerror}", field="spec.genesis.modules", value=folder) from error
    return ArtifactSource(f"directory {folder}", files)
