"""Validate the modules of a genesis, and install them in the state before the first block.

They are validated and recorded as if a proposal had added them, so later proposals can upgrade and deactivate them like
any other module. Their registration has tick 0 and proposal number 0, which no real proposal has.
"""

from __future__ import annotations

from collections.abc import Sequence

from agentworld_core.codec import Value
from agentworld_core.errors import InvalidField
from agentworld_core.hashing import content_id
from agentworld_core.messages import (
    MAX_GENESIS_MODULE_BYTES,
    MAX_GENESIS_MODULES,
    GenesisModule,
    WorldEvent,
    manifest_of,
)
from agentworld_core.world.modules.apply import (
    ARTIFACT_PUT,
    MODULE_ACTIVATED,
    MODULE_EVENTS,
    MODULE_REGISTERED,
    Payload,
    get_field,
    initialize_module_state,
    retain_code,
    split_artifact,
)
from agentworld_core.world.modules.change_sets import CAPS_DENIED, VERSION_CONFLICT, DryRun, parse_changes
from agentworld_core.world.modules.manifest import ModuleManifest, parse_manifest
from agentworld_core.world.modules.sandbox import InvalidModule, Sandbox, check_exports
from agentworld_core.world.modules.state_records import (
    ActiveRecord,
    ArtifactRecord,
    ManifestRecord,
    RegistryRecord,
)
from agentworld_core.world.state import MAX_PROTOCOL_VERSION, RulesRecord, StateDraft
from agentworld_core.world.tree import Tree

AT_GENESIS = 0
"""The tick and the proposal number that are recorded for the modules of the genesis."""


def check_modules(modules: Sequence[GenesisModule], field: str = "modules", *, inherited: Tree | None = None) -> None:
    """Raise InvalidField unless the modules of a genesis are valid, sorted by id, and not too many.

    ``inherited`` is the state that a forked world starts from.
    """
    if len(modules) > MAX_GENESIS_MODULES:
        raise InvalidField(f"must be at most {MAX_GENESIS_MODULES}", field=field, value=len(modules))
    previous_id = ""
    for index, module in enumerate(modules):
        manifest = check_module(module, f"{field}[{index}]", inherited=inherited)
        if manifest.module_id <= previous_id:
            message = f"must come after {previous_id}: modules must be unique and sorted by id"
            raise InvalidField(message, field=f"{field}[{index}].module_id", value=manifest.module_id)
        previous_id = manifest.module_id


def check_size(modules: Sequence[GenesisModule], field: str) -> None:
    """Raise InvalidField if the total size of the modules exceeds the limit of a genesis in a ConfigMap."""
    size = sum(len(module.code) + len(module.manifest_cbor) for module in modules)
    if size > MAX_GENESIS_MODULE_BYTES:
        raise InvalidField(
            f"the modules of a genesis may have {MAX_GENESIS_MODULE_BYTES} bytes together",
            field=field,
            value=f"{size} bytes",
            remedy="strip debug sections, or add the largest module later with `agentworld module publish`",
        )


def check_module(
    module: GenesisModule, field: str, *, inherited: Tree | None = None, sandbox: Sandbox | None = None
) -> ModuleManifest:
    """Validate one module for a genesis, and return its parsed manifest. Raises InvalidField.

    ``inherited`` is the state that a forked world starts from. With a ``sandbox``, the engine validates the code as
    well. Without one, only its structure and exports are checked.
    """
    document = manifest_of(module, field)
    manifest = parse_manifest(document, field)
    actual = content_id(module.code)
    if manifest.wasm_hash != actual:
        raise InvalidField(
            f"the code has {actual}",
            field=f"{field}.wasm_hash",
            value=manifest.wasm_hash,
            remedy="use a manifest and a .wasm file from the same build",
        )
    _check_code(module.code, manifest, field, sandbox)
    _check_with_dry_run(module, manifest, field, inherited or Tree.empty())
    return manifest


def install_modules(draft: StateDraft, modules: Sequence[GenesisModule]) -> None:
    """Register and activate validated modules in the initial state of a world.

    If the state is inherited and has another version of a module, the new version replaces it and keeps its state.
    """
    has_manifest = draft.record(ManifestRecord) is not None
    _put_artifacts(draft, modules)
    for module in modules:
        document = manifest_of(module, "modules")
        _apply_event(draft, MODULE_REGISTERED, {"manifest": document, "proposal": AT_GENESIS})
        module_id, version = get_field(document, "module_id", str), get_field(document, "version", str)
        if has_manifest:
            _apply_event(draft, MODULE_ACTIVATED, {"module_id": module_id, "version": version})
            continue
        draft.put(ActiveRecord(version), module_id)
        retain_code(draft, module_id)
        initialize_module_state(draft, module_id)
    if not has_manifest:
        draft.put(ManifestRecord(active=len(modules)))


def with_new_version(manifest: dict[str, Value], state: Tree) -> dict[str, Value] | None:
    """Return a copy of a module manifest with a version number that is not yet registered in the state.

    Returns None if the active version has the same manifest, apart from the version number.
    """
    module_id, version = get_field(manifest, "module_id", str), get_field(manifest, "version", str)
    active = ActiveRecord.read(state, module_id)
    if active is not None:
        registration = RegistryRecord.read(state, module_id, active.version)
        if registration is not None and registration.manifest == {**manifest, "version": active.version}:
            return None
        if RegistryRecord.read(state, module_id, version) is not None:
            version = next_version(active.version)
    while RegistryRecord.read(state, module_id, version) is not None:
        version = next_version(version)
    return {**manifest, "version": version}


def next_version(version: str) -> str:
    """Return the next version string: 1.0.4 after 1.0.3. If it does not end in ``.NUMBER``, append ``.1``."""
    prefix, _, last = version.rpartition(".")
    return f"{prefix}.{int(last) + 1}" if prefix and last.isdecimal() else f"{version}.1"


def _put_artifacts(draft: StateDraft, modules: Sequence[GenesisModule]) -> None:
    # modules may share code
    for artifact, code in {content_id(module.code): module.code for module in modules}.items():
        record = draft.record(ArtifactRecord, artifact)
        received = 0 if record is None else record.received
        for piece in split_artifact(code)[received:]:
            _apply_event(draft, ARTIFACT_PUT, piece)


def _apply_event(draft: StateDraft, kind: str, payload: Payload) -> None:
    MODULE_EVENTS[kind](draft, WorldEvent(0, AT_GENESIS, "", kind, payload), payload)


def _check_code(code: bytes, manifest: ModuleManifest, field: str, sandbox: Sandbox | None) -> None:
    try:
        check_exports(code, manifest.called_exports)
        if sandbox is not None:
            sandbox.check(code, manifest.called_exports)
    except InvalidModule as error:
        raise InvalidField(
            f"is no module that a world takes: {error.message}",
            field=f"{field}.code" + (f".{error.field}" if error.field else ""),
            value=error.value,
            remedy=error.remedy or "see docs/reference/modules.md, and run `agentworld module check`",
        ) from error


def _check_with_dry_run(module: GenesisModule, manifest: ModuleManifest, field: str, inherited: Tree) -> None:
    """Dry-run a proposal that would register and activate the module, and raise InvalidField for its first error."""
    document, draft = manifest_of(module, field), StateDraft(inherited)
    draft.put(RulesRecord(MAX_PROTOCOL_VERSION))  # the check of the genesis reports features that its version lacks
    _put_artifacts(draft, (module,))
    activation: dict[str, Value] = {"module_id": manifest.module_id, "version": manifest.version}
    changes = parse_changes({"register": [document], "activate": [activation]})
    dry_run = DryRun(draft=draft, changes=changes, sandbox=None, tick=AT_GENESIS)
    dry_run.report()
    for error in dry_run.errors:
        match error:
            case {"code": str(code), "path": str(path), "message": str(message)}:
                subpath = path.removeprefix(f"changes.register.{manifest.module_id}")
                raise InvalidField(message, field=f"{field}{subpath}", remedy=_REMEDIES.get(code))


_REMEDIES = {
    CAPS_DENIED: "grant the capability in the running world first, then add the module with a proposal",
    VERSION_CONFLICT: "change the module's version",
}
