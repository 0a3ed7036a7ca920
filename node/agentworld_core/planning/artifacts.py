"""Resolve the artifacts that ``spec.genesis`` refers to: the modules, and the initial state of a fork.

The operator and the local supervisor collect *sources* and pass them to ``resolve_modules``. A source is a ConfigMap
or, on one machine, a directory that stands in for one. An artifact is identified by a source and a key in it, or by its
content id. A module's manifest is stored next to its code: for the key ``counter.wasm``, under ``counter.json`` or,
failing that, under ``manifest.json``.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Mapping, Sequence

from agentworld_core.codec import decode
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, InvalidField
from agentworld_core.hashing import content_id
from agentworld_core.ledger.fork_state import MAX_PACKED_BYTES, FirstState, import_fork_state
from agentworld_core.manifests.fields import InvalidManifest, read_spec
from agentworld_core.manifests.genesis_spec import ArtifactSpec, GenesisSpec, ModuleSpec
from agentworld_core.messages import (
    GENESIS_LIMIT,
    MAX_CODE_BYTES,
    MAX_GENESIS_MODULE_BYTES,
    GenesisModule,
    genesis_module,
    pieces_of,
    split_modules,
)
from agentworld_core.world.modules.genesis_modules import check_module, check_size
from agentworld_core.world.modules.manifest import parse_manifest
from agentworld_core.world.modules.parsing import read_json
from agentworld_core.world.modules.sandbox import Sandbox
from agentworld_core.world.tree import Tree

ARTIFACT_LABEL = "agentworld.dev/artifact"
"""The label, set to ``true``, of the ConfigMaps that are searched for files that a World refers to by hash."""

MANIFEST_KEY = "manifest.json"
MAX_MANIFEST_BYTES = 64 * 1024
_MAX_FORK_BYTES = MAX_PACKED_BYTES + MAX_GENESIS_MODULE_BYTES
_MODULES_FIELD = "spec.genesis.modules"
_STATE_FIELD = "spec.genesis.state"


@dataclass(frozen=True)
class ArtifactSource:
    """A set of named files in which artifacts are looked up: a ConfigMap, or a local directory that stands in for one.

    ``description`` identifies the source in error messages, such as ``ConfigMap counter``.
    """

    description: str
    files: Mapping[str, bytes]


@dataclass(frozen=True)
class ResolvedModules:
    """The result of ``resolve_modules``.

    ``modules`` holds the genesis entries: the modules sorted by id, followed by the chunks of a fork's initial state.
    It is incomplete if there are ``problems``.
    """

    modules: tuple[GenesisModule, ...] = ()
    problems: tuple[InvalidField, ...] = ()


def referenced_config_maps(genesis: GenesisSpec) -> tuple[str, ...]:
    """Return the names of the ConfigMaps that the genesis spec refers to, without duplicates."""
    references = [artifact.config_map_key_ref for artifact in artifacts_of(genesis)]
    return tuple(dict.fromkeys(reference.name for reference in references if reference))


def references_blobs(genesis: GenesisSpec) -> bool:
    """Return whether the genesis spec refers to a module or to the initial state by content id only."""
    return any(artifact.blob for artifact in artifacts_of(genesis))


def artifacts_of(genesis: GenesisSpec) -> list[ArtifactSpec]:
    """Return the artifact references of the modules and of the initial state. An invalid state reference is skipped."""
    artifacts = [item.artifact for item in genesis.modules]
    if genesis.state:
        with contextlib.suppress(InvalidManifest):
            artifacts.append(read_spec(ArtifactSpec, genesis.state))
    return artifacts


def resolve_modules(
    genesis: GenesisSpec,
    *,
    config_maps: Mapping[str, ArtifactSource],
    other_sources: Iterable[ArtifactSource] = (),
    sandbox: Sandbox | None = None,
) -> ResolvedModules:
    """Load and validate the modules and the initial state that the genesis spec refers to.

    ConfigMap references are looked up in ``config_maps`` by name. Content ids are searched for in ``config_maps`` and
    in ``other_sources``. Each module gets the checks that a running world would apply, and its code is validated too if
    a ``sandbox`` is given. Errors are collected in the result instead of being raised.
    """
    sources = [*config_maps.values(), *other_sources]
    loaded: list[tuple[str, GenesisModule]] = []
    problems: list[InvalidField] = []
    state, inherited = b"", None
    try:
        state, inherited = _load_initial_state(genesis, config_maps, sources)
    except InvalidField as error:
        problems.append(error)
    for index, spec in enumerate(genesis.modules):
        try:
            module = _load_module(spec, f"{_MODULES_FIELD}[{index}]", config_maps, sources)
            check_module(module, f"{_MODULES_FIELD}[{index}] ({spec.module_id})", inherited=inherited, sandbox=sandbox)
        except InvalidField as error:
            problems.append(error)
            continue
        loaded.append((spec.module_id, module))
    modules = tuple([module for _, module in sorted(loaded, key=lambda item: item[0])])
    if not problems:
        try:
            _check_room(modules, state)
        except InvalidField as error:
            problems.append(error)
    return ResolvedModules((*modules, *pieces_of(state)), tuple(problems))


def _check_room(modules: Sequence[GenesisModule], state: bytes) -> None:
    """Raise InvalidField if the modules are too large. A fork may exceed a ConfigMap, as its state does anyway."""
    size = len(state) + sum(len(module.code) + len(module.manifest_cbor) for module in modules)
    if not state:
        check_size(modules, _MODULES_FIELD)
    elif size > _MAX_FORK_BYTES:
        raise InvalidField(
            f"the state and the modules of a fork on nodes may have {_MAX_FORK_BYTES} bytes together",
            field=_MODULES_FIELD,
            value=f"{size} bytes",
            remedy="fork with fewer modules, and add the others with `agentworld module publish`",
        )


def find_changed_artifacts(
    genesis: GenesisSpec, entries: Sequence[GenesisModule], *, config_maps: Mapping[str, ArtifactSource]
) -> tuple[str, ...]:
    """Return a description of each file in ``config_maps`` that differs from ``entries``, those of an existing genesis.

    A deleted file is not a change, because the genesis has its own copy. A file that is referred to by its content id
    cannot change.
    """
    modules, state = split_modules(entries)
    changed = []
    for artifact in artifacts_of(genesis):
        reference = artifact.config_map_key_ref
        source = config_maps.get(reference.name) if reference else None
        if reference is None or source is None or reference.key not in source.files:
            continue
        spec = next((item for item in genesis.modules if item.artifact == artifact), None)
        if spec is None:
            if source.files[reference.key] != state:
                changed.append(f"{reference.key} in {source.description}")
        elif not _is_module_among(spec, modules, config_maps):
            changed.append(f"{reference.key} or its manifest in {source.description}")
    return tuple(changed)


def _is_module_among(
    spec: ModuleSpec, modules: Sequence[GenesisModule], config_maps: Mapping[str, ArtifactSource]
) -> bool:
    try:
        return _load_module(spec, _MODULES_FIELD, config_maps, ()) in modules
    except InvalidField:
        return False  # the files were valid when the genesis was created


def _load_initial_state(
    genesis: GenesisSpec, config_maps: Mapping[str, ArtifactSource], sources: Sequence[ArtifactSource]
) -> tuple[bytes, Tree | None]:
    """Load the initial state of a fork, which is a world that starts from the state of another world.

    Returns the content of the state file and the state tree built from it, or ``(b"", None)`` if the world is not a
    fork. Raises InvalidField if the file is missing or invalid.
    """
    if not genesis.state:
        return b"", None
    source, key = _locate_artifact(read_spec(ArtifactSpec, genesis.state), _STATE_FIELD, config_maps, sources)
    try:
        return source.files[key], import_fork_state(decode(FirstState, source.files[key], limit=GENESIS_LIMIT))
    except AgentWorldError as error:
        raise InvalidField(
            f"is not a valid initial state for a fork: {error}",
            field=f"{_STATE_FIELD}: {source.description}, {key}",
            remedy="use the file that `agentworld fork` created",
        ) from error


def _load_module(
    spec: ModuleSpec, field: str, config_maps: Mapping[str, ArtifactSource], sources: Sequence[ArtifactSource]
) -> GenesisModule:
    """Load the code and the manifest of one module, and raise InvalidField unless they match each other and ``spec``.

    ``field`` is the path of ``spec`` in the World, for error messages.
    """
    source, key = _locate_artifact(spec.artifact, f"{field}.artifact", config_maps, sources)
    manifest_key = _find_manifest_key(source, key, f"{field}.artifact")
    code, manifest_field = source.files[key], f"{field}.artifact: {source.description}, {manifest_key}"
    if len(code) > MAX_CODE_BYTES:
        raise InvalidField(
            f"exceeds the size limit of {MAX_CODE_BYTES} bytes for a module",
            field=f"{field}.artifact: {source.description}, {key}",
            remedy="strip debug sections",
        )
    if len(source.files[manifest_key]) > MAX_MANIFEST_BYTES:
        raise InvalidField(f"exceeds the size limit of {MAX_MANIFEST_BYTES} bytes for a manifest", field=manifest_field)
    document = read_json(source.files[manifest_key], manifest_field)
    if not isinstance(document, dict):
        raise InvalidField("must be a JSON object", field=manifest_field, value=type(document).__name__)
    document = {"wasm_hash": content_id(code), **document}
    manifest = parse_manifest(document, manifest_field)
    for path, expected, actual in (
        ("moduleId", spec.module_id, manifest.module_id),
        ("version", spec.version, manifest.version),
    ):
        if expected != actual:
            message = f"does not match the module's manifest ({source.description}, {manifest_key}), which has {actual}"
            raise InvalidField(
                message, field=f"{field}.{path}", value=expected, remedy=f"use {actual}, or correct the manifest"
            )
    if manifest.wasm_hash != content_id(code):
        raise InvalidField(
            f"does not match the code in {key}, whose hash is {content_id(code)}",
            field=f"{manifest_field}: wasm_hash",
            value=manifest.wasm_hash,
            remedy="supply the code that matches the manifest, or remove wasm_hash",
        )
    return genesis_module(document, code)


def _locate_artifact(
    artifact: ArtifactSpec, field: str, config_maps: Mapping[str, ArtifactSource], sources: Sequence[ArtifactSource]
) -> tuple[ArtifactSource, str]:
    """Return the source that holds an artifact and the artifact's key in it, or raise InvalidField if there is none."""
    reference = artifact.config_map_key_ref
    if reference is None:
        return _find_blob(artifact.blob, f"{field}.blob", sources)
    name, key = reference.name, reference.key
    source = config_maps.get(name)
    if source is None:
        files = [key] if field == _STATE_FIELD else [key, MANIFEST_KEY]
        raise InvalidField(
            "refers to a ConfigMap that does not exist",
            field=f"{field}.configMapKeyRef.name",
            value=name,
            remedy=f"create it: kubectl create configmap {name} {' '.join(f'--from-file={file}' for file in files)}"
            f" (for a local world, create a directory named {name} next to the World's manifest)",
        )
    if key not in source.files:
        keys = ", ".join(sorted(source.files)[:8]) or "nothing"
        raise InvalidField(
            f"was not found in {source.description}, which contains {keys}",
            field=f"{field}.configMapKeyRef.key",
            value=key,
            remedy="use the key that holds the code, or add the missing key",
        )
    return source, key


def _find_blob(blob: str, field: str, sources: Sequence[ArtifactSource]) -> tuple[ArtifactSource, str]:
    """Return the source and the key of the first file with the content id ``blob``, or raise InvalidField."""
    for source in sources:
        for key, data in source.files.items():
            if content_id(data) == blob:
                return source, key
    raise InvalidField(
        f"no file with this content id was found (locations searched: {len(sources)})",
        field=field,
        value=blob,
        remedy=f"add the label {ARTIFACT_LABEL}=true to the ConfigMap that holds the code (for a local world, put the"
        " file next to the World's manifest), or use configMapKeyRef",
    )


def _find_manifest_key(source: ArtifactSource, key: str, field: str) -> str:
    """Return the key of the manifest for the code under ``key``: ``<name>.json``, or else ``manifest.json``.

    Raises InvalidField if the source has neither.
    """
    specific_key = f"{key.removesuffix('.wasm')}.json"
    for name in (specific_key, MANIFEST_KEY):
        if name in source.files and name != key:
            return name
    raise InvalidField(
        f"has no module manifest in {source.description}",
        field=field,
        value=key,
        remedy=f"add the module's manifest as {MANIFEST_KEY} or {specific_key}",
    )
