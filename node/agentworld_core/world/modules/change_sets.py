"""The change set of a proposal, and its dry run.

``parse_changes`` validates only the structure. ``DryRun`` checks whether the changes can be applied to a state.
Actions, events and commands call the dry run a "shadow".
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import field, fields, replace
from typing import TypeVar

from agentworld_core.codec import Value
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.world.modules.apply import MAX_EARLIER_ROWS, read_artifact
from agentworld_core.world.modules.capacity import LIMIT_KEY, MAX_STATE_LIMIT, MIN_STATE_LIMIT, is_valid_limit, limit_of
from agentworld_core.world.modules.instantiation import MAX_ELEMENT_BYTES, element_bytes
from agentworld_core.world.modules.manifest import INTERFACE_VERSION, SYSTEM_LIMITS, ModuleManifest, parse_manifest
from agentworld_core.world.modules.parsing import (
    RESERVED_KEY,
    Content,
    Operation,
    apply_patch,
    parse_patch,
    take_hash,
    take_id,
    take_list,
    take_map,
    take_number,
    take_text,
    take_version,
)
from agentworld_core.world.modules.sandbox import InvalidModule, Sandbox, reads_world
from agentworld_core.world.modules.state_records import (
    ActiveRecord,
    ArtifactRecord,
    CapabilityRecord,
    ManifestRecord,
    PreviousRecord,
    RegistryRecord,
    RowTotals,
    manifest_hash,
    read_manifest,
)
from agentworld_core.world.state import BOUNDED_STATE, METERED_WORK, ROWS, StateDraft
from agentworld_core.world.tree import Tree

MAX_MODULES = 16
MAX_REASON = 256
_LISTS = ("register", "upgrade", "activate", "deactivate", "rollback")
_ADMINISTRATORS = "administrators"


@dataclass(frozen=True, slots=True)
class Registration:
    """A module version to register, with its unvalidated manifest.

    ``upgrade_from`` and ``wasm_hash`` are set only for an upgrade.
    """

    module_id: str
    version: str
    manifest: dict[str, Value]
    upgrade_from: str = ""
    wasm_hash: str = ""


@dataclass(frozen=True, slots=True)
class Activation:
    """A module version to activate."""

    module_id: str
    version: str


@dataclass(frozen=True, slots=True)
class Withdrawal:
    """A module to deactivate, or to roll back to its previous version, with the reason."""

    module_id: str
    reason: str


_T = TypeVar("_T", Registration, Activation, Withdrawal)


@dataclass(frozen=True, kw_only=True, slots=True)
class ChangeSet:
    """The parsed changes of a proposal. Each list of modules is sorted by module id, and is applied in that order."""

    register: tuple[Registration, ...]
    upgrade: tuple[Registration, ...]
    activate: tuple[Activation, ...]
    deactivate: tuple[Withdrawal, ...]
    rollback: tuple[Withdrawal, ...]
    patch: tuple[Operation, ...]
    new_version: int | None
    document: dict[str, Value]  #: the document that was parsed

    def content_after(self, manifest: ManifestRecord) -> tuple[int, Content]:
        """Return the version and the content of the world's manifest after the patch.

        Raises InvalidField if the new version is not higher, or if the patch cannot be applied.
        """
        version = manifest.version + 1 if self.new_version is None else self.new_version
        if version <= manifest.version:
            raise InvalidField(f"must be above {manifest.version}", field="changes.new_version")
        return version, apply_patch(manifest.content, self.patch, "changes.patch")

    def hash_after(self, manifest: ManifestRecord) -> str:
        """Return the hash that identifies the proposed result: the patched manifest together with the module changes.

        If the proposal changes no modules, this equals the hash of the manifest after the proposal is applied.
        """
        version, content = self.content_after(manifest)
        modules = {name: self.document[name] for name in _LISTS if self.document.get(name)}
        return manifest_hash(version, {**content, RESERVED_KEY: modules} if modules else content)


def administrators(content: Content) -> list[Value]:
    """Return the administrator parties that the content of a world's manifest names.

    The list is empty if the key holds any other value, which is possible in a world that was not always shared.
    """
    named = content.get(_ADMINISTRATORS)
    return named if isinstance(named, list) else []


def without_administrators(tree: Tree) -> Tree:
    """Return the state with the list of administrators removed from its manifest."""
    draft, manifest = StateDraft(tree), read_manifest(tree)
    if _ADMINISTRATORS in manifest.content:
        content = {name: value for name, value in manifest.content.items() if name != _ADMINISTRATORS}
        draft.put(replace(manifest, content=content))
    return draft.tree()


def parse_changes(value: Value) -> ChangeSet:
    """Parse a change set. Raises InvalidField with the path of the invalid field.

    Module manifests only have to be maps with a module id and a version here. ``DryRun`` validates the rest.
    """
    given = take_map(value, "changes", needed=(), optional=(*_LISTS, "patch", "new_version"))
    if not given:
        raise InvalidField("must change something", field="changes")
    lists = {name: take_list(given.get(name, []), f"changes.{name}", most=MAX_MODULES) for name in _LISTS}
    return ChangeSet(
        register=_in_order("register", lists, _registration),
        upgrade=_in_order("upgrade", lists, _upgrade),
        activate=_in_order("activate", lists, _activation),
        deactivate=_in_order("deactivate", lists, _withdrawal),
        rollback=_in_order("rollback", lists, _withdrawal),
        patch=parse_patch(given.get("patch", []), "changes.patch"),
        new_version=_new_version(given.get("new_version")),
        document=given,
    )


def _new_version(value: Value) -> int | None:
    return None if value is None else take_number(value, "changes.new_version", least=1, most=2**63 - 1)


def _in_order(name: str, lists: dict[str, list[Value]], read: Callable[[Value, str], _T]) -> tuple[_T, ...]:
    """Parse one list of a change set and sort it by module id. Raises InvalidField if a module occurs twice."""
    items = [read(value, f"changes.{name}[{index}]") for index, value in enumerate(lists[name])]
    ids = [item.module_id for item in items]
    for index, module_id in enumerate(ids):
        if module_id in ids[:index]:
            raise InvalidField("names a module twice", field=f"changes.{name}[{index}].module_id")
    return tuple(sorted(items, key=lambda item: item.module_id))


def _registration(value: Value, field: str) -> Registration:
    if not isinstance(value, dict):
        raise InvalidField("must be a map", field=field)
    module_id = take_id(value.get("module_id"), f"{field}.module_id")
    return Registration(module_id, take_version(value.get("version"), f"{field}.version"), value)


def _upgrade(value: Value, field: str) -> Registration:
    given = take_map(value, field, needed=("module_id", "from_version", "to_version", "wasm_hash", "manifest"))
    if not isinstance(given["manifest"], dict):
        raise InvalidField("must be a map", field=f"{field}.manifest")
    return Registration(
        take_id(given["module_id"], f"{field}.module_id"),
        take_version(given["to_version"], f"{field}.to_version"),
        given["manifest"],
        take_version(given["from_version"], f"{field}.from_version"),
        take_hash(given["wasm_hash"], f"{field}.wasm_hash"),
    )


def _activation(value: Value, field: str) -> Activation:
    given = take_map(value, field, needed=("module_id", "version"))
    return Activation(
        take_id(given["module_id"], f"{field}.module_id"), take_version(given["version"], f"{field}.version")
    )


def _withdrawal(value: Value, field: str) -> Withdrawal:
    given = take_map(value, field, needed=("module_id", "reason"))
    return Withdrawal(
        take_id(given["module_id"], f"{field}.module_id"),
        take_text(given["reason"], f"{field}.reason", most=MAX_REASON),
    )


# The dry run of a proposal reports the errors that prevent its changes, and describes what the changes would do.
#
# The report is hashed into a block, so it must depend only on the proposal, the state, and whether the sandbox accepts
# the code. Each error has one of the codes below, a path in the change set, and a message that never comes from a
# library.

HASH_MISMATCH = "HASH_MISMATCH"
ARTIFACT_MISSING = "ARTIFACT_MISSING"
ABI_INCOMPATIBLE = "ABI_INCOMPATIBLE"
CAPS_DENIED = "CAPS_DENIED"
LIMITS_EXCEEDED = "LIMITS_EXCEEDED"
VERSION_CONFLICT = "VERSION_CONFLICT"
INVALID_MANIFEST = "INVALID_MANIFEST"
MAX_ACTIVE_MODULES = 64
MAX_FINDINGS = 32
OK = "ok"
FAILED = "failed"


@dataclass(kw_only=True)
class Shadow:
    """One dry run of a change set against a state, with the errors, warnings and change descriptions that it
    collects.
    """

    draft: StateDraft
    changes: ChangeSet
    sandbox: Sandbox | None
    tick: int
    parties: Sequence[str] = ()  #: the parties of a shared world
    errors: list[Value] = field(default_factory=list)
    warnings: list[Value] = field(default_factory=list)
    effects: list[Value] = field(default_factory=list)

    def report(self) -> dict[str, Value]:
        """Run all checks and return the report, with its status, errors, warnings and a description of the changes.

        Without a sandbox, the code itself is not validated. That is enough for applying a proposal, whose code has
        passed an earlier dry run.
        """
        manifest = self.draft.record(ManifestRecord) or ManifestRecord()
        found = ""
        try:
            found = self.changes.hash_after(manifest)
            if self.changes.patch:
                self.effects.append(f"changes the world's manifest at {len(self.changes.patch)} places")
                if self.parties:
                    self._check_administrators(manifest)
                if self.draft.rules >= BOUNDED_STATE:
                    self._check_state_limit(manifest)
        except InvalidField as error:
            self.refuse(INVALID_MANIFEST, error.field or "changes", error.message)
        self._check_registrations()
        self._check_activations(manifest)
        return {
            "status": FAILED if self.errors else OK,
            "manifest_hash": found,
            "errors": self.errors[:MAX_FINDINGS],
            "warnings": self.warnings[:MAX_FINDINGS],
            "changes": self.effects[: 4 * MAX_FINDINGS],
        }

    def refuse(self, code: str, path: str, message: str) -> None:
        """Record an error that prevents the changes from being applied."""
        self.errors.append({"code": code, "path": path[:128], "message": message[:256]})

    def _check_administrators(self, manifest: ManifestRecord) -> None:
        named = self.changes.content_after(manifest)[1].get(_ADMINISTRATORS, [])
        if named == manifest.content.get(_ADMINISTRATORS, []):
            return
        if not isinstance(named, list) or any(name not in self.parties for name in named):
            says = f"{_ADMINISTRATORS} must be a list of parties: {', '.join(self.parties)}"
            self.refuse(INVALID_MANIFEST, "changes.patch", says)
            return
        names = ", ".join(party for party in self.parties if party in named) or "none"
        self.effects.append(f"administrators from then on: {names}; each alone grants, sets policies, settles effects")

    def _check_state_limit(self, manifest: ManifestRecord) -> None:
        _, content = self.changes.content_after(manifest)
        value = content.get(LIMIT_KEY)
        if value is not None and value != manifest.content.get(LIMIT_KEY) and not is_valid_limit(value):
            message = f"{LIMIT_KEY} must be a whole number from {MIN_STATE_LIMIT} to {MAX_STATE_LIMIT}"
            self.refuse(INVALID_MANIFEST, "changes.patch", message)
            return
        old_limit, new_limit = limit_of(manifest.content), limit_of(content)
        if new_limit != old_limit:
            self.effects.append(f"changes the maximum state size from {old_limit} to {new_limit} bytes")

    def _check_registrations(self) -> None:
        targets: list[tuple[str, str]] = []
        for name, items in (("register", self.changes.register), ("upgrade", self.changes.upgrade)):
            for item in items:
                place = f"changes.{name}.{item.module_id}"
                target = (item.module_id, item.version)
                if target in targets or self._registered(*target):
                    self.refuse(VERSION_CONFLICT, place, f"version {item.version} is registered already")
                targets.append(target)
                if name == "upgrade":
                    self._check_upgrade(item, place)
                self._check_manifest(item, place)
                self.effects.append(f"registers {item.module_id}@{item.version}")

    def _check_upgrade(self, item: Registration, place: str) -> None:
        if not self._registered(item.module_id, item.upgrade_from):
            self.refuse(VERSION_CONFLICT, place, f"version {item.upgrade_from} is not registered")
        active = self.draft.record(ActiveRecord, item.module_id)
        if active is not None and active.version != item.upgrade_from:
            self.refuse(VERSION_CONFLICT, place, f"the active version is {active.version}, not {item.upgrade_from}")
        activated = [other.version for other in self.changes.activate if other.module_id == item.module_id]
        if item.version not in activated:
            self._warn(place, f"version {item.version} is registered, and not put in force")

    def _check_manifest(self, item: Registration, place: str) -> None:
        given = item.manifest
        if isinstance(given.get("interface_version"), str) and given["interface_version"] != INTERFACE_VERSION:
            self.refuse(ABI_INCOMPATIBLE, f"{place}.interface_version", f"must be {INTERFACE_VERSION}")
            return
        try:
            manifest = parse_manifest(given, place, rules=self.draft.rules)
        except InvalidField as error:
            self.refuse(INVALID_MANIFEST, error.field or place, error.message)
            return
        if (manifest.module_id, manifest.version) != (item.module_id, item.version):
            self.refuse(VERSION_CONFLICT, place, "module and version are not those of its manifest")
        if item.wasm_hash and item.wasm_hash != manifest.wasm_hash:
            self.refuse(HASH_MISMATCH, f"{place}.wasm_hash", "is not that of the manifest")
        self._check_limits(manifest, place)
        self._check_caps(manifest, place)
        self._check_code(manifest, place)

    def _check_limits(self, manifest: ModuleManifest, place: str) -> None:
        limits = manifest.limits
        for name in [item.name for item in fields(limits)]:
            value, most = getattr(limits, name), getattr(SYSTEM_LIMITS, name)
            if value > most:
                self.refuse(LIMITS_EXCEEDED, f"{place}.limits.{name}", f"{value} is above the maximum of {most}")
        if not (limits.max_gas and limits.max_mem_bytes and limits.max_call_rate and limits.max_output_bytes):
            self._warn(place, "its limits allow no call: gas, memory, call rate and output must all be above 0")
        if not manifest.subscriptions:
            self._warn(place, "it subscribes to nothing, so it is never called")

    def _check_caps(self, manifest: ModuleManifest, place: str) -> None:
        for name in manifest.required_caps:
            grant = self.draft.record(CapabilityRecord, name)
            if grant is None:
                self.refuse(CAPS_DENIED, f"{place}.required_caps", f"there is no capability {name}")
            elif grant.expires_tick and self.tick > grant.expires_tick:
                self.refuse(CAPS_DENIED, f"{place}.required_caps", f"capability {name} has expired")

    def _check_code(self, manifest: ModuleManifest, place: str) -> None:
        code = read_artifact(self.draft, manifest.wasm_hash)
        if code is None:
            self.refuse(ARTIFACT_MISSING, f"{place}.wasm_hash", "the artifact is not in the state, or not whole")
            return
        if self.sandbox is None:
            return
        try:
            if self.draft.rules >= METERED_WORK and element_bytes(code) > MAX_ELEMENT_BYTES:
                says = f"the element section of the artifact has more than {MAX_ELEMENT_BYTES} bytes"
                self.refuse(LIMITS_EXCEEDED, f"{place}.wasm_hash", says)
                return
            self.sandbox.check(code, manifest.called_exports)
            if self.draft.rules < ROWS and reads_world(code):
                raise InvalidModule("the rules of this world give a module nothing", field="imports")
        except InvalidModule:
            # The sandbox's error text may differ between nodes. Only its verdict is deterministic, so we use our own
            # text.
            says = "the artifact is no module that exports memory, alloc and what the manifest names, without imports"
            self.refuse(ABI_INCOMPATIBLE, f"{place}.wasm_hash", says)

    def _check_activations(self, manifest: ManifestRecord) -> None:
        active = manifest.active
        new = [(item.module_id, item.version) for item in (*self.changes.register, *self.changes.upgrade)]
        started: list[str] = []
        for item in self.changes.activate:
            place = f"changes.activate.{item.module_id}"
            if (item.module_id, item.version) not in new:
                self._check_known(item.module_id, item.version, place)
            before = self.draft.record(ActiveRecord, item.module_id)
            if before is None:
                active += 1
            started.append(item.module_id)
            self.effects.append(_activation_text(item, before))
        for gone in self.changes.deactivate:
            place = f"changes.deactivate.{gone.module_id}"
            if gone.module_id not in started and self.draft.record(ActiveRecord, gone.module_id) is None:
                self.refuse(VERSION_CONFLICT, place, "the module is not active")
            active -= 1
            self.effects.append(f"deactivates {gone.module_id}")
        active += sum([self._check_rollback(item) for item in self.changes.rollback])
        if active > MAX_ACTIVE_MODULES:
            says = f"{active} modules would be active, at most {MAX_ACTIVE_MODULES} may"
            self.refuse(LIMITS_EXCEEDED, "changes.activate", says)

    def _check_rollback(self, item: Withdrawal) -> int:
        """Check a rollback, and return the resulting change in the number of active modules: -1, 0 or 1."""
        place = f"changes.rollback.{item.module_id}"
        activated = [other.module_id for other in self.changes.activate]
        if item.module_id in [*activated, *(other.module_id for other in self.changes.deactivate)]:
            self.refuse(VERSION_CONFLICT, place, "the same proposal puts another version in force, or none")
        before = self.draft.record(PreviousRecord, item.module_id)
        if before is None:
            self.refuse(VERSION_CONFLICT, place, "the module has never been another one")
            return 0
        if before.version:
            self._check_known(item.module_id, before.version, place)
        active = self.draft.record(ActiveRecord, item.module_id)
        now = "none" if active is None else active.version
        changed = (self.draft.record(RowTotals, item.module_id) or RowTotals()).changed
        if changed > MAX_EARLIER_ROWS:
            says = f"more than {MAX_EARLIER_ROWS} rows have changed since: publish the earlier code as a new version"
            self.refuse(LIMITS_EXCEEDED, place, f"{says}, which goes on with state and rows as they are")
        state = f"its state of before height {before.tick}" if before.state else "no state"
        state += f", and {changed} rows as they were then" if changed else ""
        self.effects.append(f"rolls {item.module_id} back from {now} to {before.version or 'none'}, with {state}")
        if before.version and active is None:
            return 1
        if not before.version and active is not None:
            return -1
        return 0

    def _check_known(self, module_id: str, version: str, place: str) -> None:
        """Record an error if an earlier version of a module is not registered, or if its code has been evicted."""
        known = self.draft.record(RegistryRecord, module_id, version)
        if known is None:
            self.refuse(VERSION_CONFLICT, place, f"version {version} is not registered")
            return
        artifact = self.draft.record(ArtifactRecord, str(known.manifest["wasm_hash"]))
        if artifact is None or not artifact.complete:
            says = f"the code of version {version} has made room for that of others: publish it again"
            self.refuse(ARTIFACT_MISSING, place, says)

    def _registered(self, module_id: str, version: str) -> bool:
        return self.draft.record(RegistryRecord, module_id, version) is not None

    def _warn(self, path: str, message: str) -> None:
        self.warnings.append({"path": path[:128], "message": message[:256]})


def _activation_text(item: Activation, before: ActiveRecord | None) -> str:
    if before is None:
        return f"activates {item.module_id}@{item.version}"
    return f"activates {item.module_id}@{item.version} instead of {before.version}"
