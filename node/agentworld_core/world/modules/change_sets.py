"""The change set of a proposal, and its dry run.

``parse_changes`` validates only the structure. ``DryRun`` checks whether the changes can be applied to a state.
Actions, events and commands call the dry run a "shadow".
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import field, fields, replace

from agentworld_core.codec import Value
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.world.modules.apply import MAX_ROLLBACK_ROWS, read_artifact
from agentworld_core.world.modules.capacity import LIMIT_KEY, MAX_STATE_LIMIT, MIN_STATE_LIMIT, is_valid_limit, limit_of
from agentworld_core.world.modules.fuel import DEFAULT_FUEL_LIMIT, MAX_FUEL_LIMIT, MIN_FUEL_LIMIT
from agentworld_core.world.modules.instantiation import MAX_ELEMENT_BYTES, element_bytes
from agentworld_core.world.modules.key_assignments import (
    Assignment,
    assignment_error,
    assignment_warning,
    parse_assignments,
)
from agentworld_core.world.modules.manifest import INTERFACE_VERSION, SYSTEM_LIMITS, ModuleManifest, parse_manifest
from agentworld_core.world.modules.parsing import (
    RESERVED_KEY,
    Content,
    Operation,
    apply_patch,
    expect_hash,
    expect_id,
    expect_int,
    expect_list,
    expect_map,
    expect_text,
    expect_version,
    parse_patch,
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
from agentworld_core.world.state import (
    AGENT_KEYS,
    BOUNDED_STATE,
    GOVERNED_FUEL,
    INSTRUMENTED_CODE,
    MAX_PROTOCOL_VERSION,
    METERED_WORK,
    ROWS,
    FuelRecord,
    StateDraft,
)
from agentworld_core.world.tree import Tree

MAX_MODULES = 16
MAX_REASON = 256
_LISTS = ("register", "upgrade", "activate", "deactivate", "rollback")
_AGENT_KEYS = "agent_keys"
FUEL_LIMIT = "fuel_limit"
_VERSIONED_CHANGES = {_AGENT_KEYS: AGENT_KEYS, FUEL_LIMIT: GOVERNED_FUEL}
"""The changes that old protocol versions do not support, each with the first version that does."""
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


@dataclass(frozen=True, kw_only=True, slots=True)
class ChangeSet:
    """The parsed changes of a proposal. Each list of modules is sorted by module id, and is applied in that order."""

    register: tuple[Registration, ...]
    upgrade: tuple[Registration, ...]
    activate: tuple[Activation, ...]
    deactivate: tuple[Withdrawal, ...]
    rollback: tuple[Withdrawal, ...]
    agent_keys: tuple[Assignment, ...]
    patch: tuple[Operation, ...]
    new_version: int | None
    fuel_limit: int | None = None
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
        """Return the hash that identifies the proposed result: the patched manifest together with the other changes.

        If the proposal has only a patch, this equals the hash of the manifest after the proposal is applied.
        """
        version, content = self.content_after(manifest)
        others = {name: self.document[name] for name in (*_LISTS, *_VERSIONED_CHANGES) if self.document.get(name)}
        return manifest_hash(version, {**content, RESERVED_KEY: others} if others else content)


def administrators(content: Content) -> list[Value]:
    """Return the parties that the world's manifest names as administrators.

    In a shared world, only these parties may take the governance actions that need no proposal. The result is empty if
    the manifest's entry is missing or is not a list. A world that was not always shared may have any value there.
    """
    parties = content.get(_ADMINISTRATORS)
    return parties if isinstance(parties, list) else []


def without_administrators(tree: Tree) -> Tree:
    """Return the state with the list of administrators removed from its manifest."""
    draft, manifest = StateDraft(tree), read_manifest(tree)
    if _ADMINISTRATORS in manifest.content:
        content = {name: value for name, value in manifest.content.items() if name != _ADMINISTRATORS}
        draft.put(replace(manifest, content=content))
    return draft.tree()


def parse_changes(value: Value, *, rules: int = MAX_PROTOCOL_VERSION) -> ChangeSet:
    """Parse a change set for the protocol version ``rules``. Raises InvalidField with the path of the invalid field.

    Module manifests only have to be maps with a module id and a version here. ``DryRun`` validates the rest.
    """
    known = [*_LISTS, "patch", "new_version"]
    known += [name for name, version in _VERSIONED_CHANGES.items() if rules >= version]
    try:
        document = expect_map(value, "changes", required=(), optional=known)
    except InvalidField as error:
        needed = _VERSIONED_CHANGES.get((error.field or "").removeprefix("changes."))
        if needed is None:
            raise
        raise InvalidField(
            error.message,
            field=error.field,
            remedy=f"it needs protocol version {needed}: raise spec.governance.rules in the World",
        ) from error
    if not document:
        raise InvalidField("must change something", field="changes")
    lists = {name: expect_list(document.get(name, []), f"changes.{name}", maximum=MAX_MODULES) for name in _LISTS}
    return ChangeSet(
        register=_parse_list("register", lists, _parse_registration),
        upgrade=_parse_list("upgrade", lists, _parse_upgrade),
        activate=_parse_list("activate", lists, _parse_activation),
        deactivate=_parse_list("deactivate", lists, _parse_withdrawal),
        rollback=_parse_list("rollback", lists, _parse_withdrawal),
        agent_keys=parse_assignments(document[_AGENT_KEYS], f"changes.{_AGENT_KEYS}")
        if _AGENT_KEYS in document
        else (),
        patch=parse_patch(document.get("patch", []), "changes.patch"),
        new_version=_parse_new_version(document.get("new_version")),
        fuel_limit=_parse_fuel_limit(document[FUEL_LIMIT]) if FUEL_LIMIT in document else None,
        document=document,
    )


def _parse_fuel_limit(value: Value) -> int:
    return expect_int(value, f"changes.{FUEL_LIMIT}", minimum=MIN_FUEL_LIMIT, maximum=MAX_FUEL_LIMIT)


def _parse_new_version(value: Value) -> int | None:
    return None if value is None else expect_int(value, "changes.new_version", minimum=1, maximum=2**63 - 1)


def _parse_list[T: (Registration, Activation, Withdrawal)](
    name: str, lists: dict[str, list[Value]], parse_item: Callable[[Value, str], T]
) -> tuple[T, ...]:
    """Parse one list of a change set and sort it by module id. Raises InvalidField if a module occurs twice."""
    items = [parse_item(value, f"changes.{name}[{index}]") for index, value in enumerate(lists[name])]
    ids = [item.module_id for item in items]
    for index, module_id in enumerate(ids):
        if module_id in ids[:index]:
            raise InvalidField("names a module twice", field=f"changes.{name}[{index}].module_id")
    return tuple(sorted(items, key=lambda item: item.module_id))


def _parse_registration(value: Value, field: str) -> Registration:
    if not isinstance(value, dict):
        raise InvalidField("must be a map", field=field)
    module_id = expect_id(value.get("module_id"), f"{field}.module_id")
    return Registration(module_id, expect_version(value.get("version"), f"{field}.version"), value)


def _parse_upgrade(value: Value, field: str) -> Registration:
    document = expect_map(value, field, required=("module_id", "from_version", "to_version", "wasm_hash", "manifest"))
    if not isinstance(document["manifest"], dict):
        raise InvalidField("must be a map", field=f"{field}.manifest")
    return Registration(
        expect_id(document["module_id"], f"{field}.module_id"),
        expect_version(document["to_version"], f"{field}.to_version"),
        document["manifest"],
        expect_version(document["from_version"], f"{field}.from_version"),
        expect_hash(document["wasm_hash"], f"{field}.wasm_hash"),
    )


def _parse_activation(value: Value, field: str) -> Activation:
    document = expect_map(value, field, required=("module_id", "version"))
    return Activation(
        expect_id(document["module_id"], f"{field}.module_id"), expect_version(document["version"], f"{field}.version")
    )


def _parse_withdrawal(value: Value, field: str) -> Withdrawal:
    document = expect_map(value, field, required=("module_id", "reason"))
    return Withdrawal(
        expect_id(document["module_id"], f"{field}.module_id"),
        expect_text(document["reason"], f"{field}.reason", maximum=MAX_REASON),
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
KEY_REFUSED = "KEY_REFUSED"
MAX_ACTIVE_MODULES = 64
MAX_FINDINGS = 32
OK = "ok"
FAILED = "failed"


@dataclass(kw_only=True)
class DryRun:
    """A dry run of a change set against a state. It collects errors, warnings and descriptions of the changes."""

    draft: StateDraft
    changes: ChangeSet
    sandbox: Sandbox | None
    tick: int
    parties: Sequence[str] = ()  #: the parties of a shared world
    governance_key_ids: Collection[str] = ()
    errors: list[Value] = field(default_factory=list)
    warnings: list[Value] = field(default_factory=list)
    effects: list[Value] = field(default_factory=list)

    def report(self) -> dict[str, Value]:
        """Run all checks and return the report, with its status, errors, warnings and a description of the changes.

        Without a sandbox, the code itself is not validated. That is enough for applying a proposal, whose code has
        passed an earlier dry run.
        """
        manifest = self.draft.record(ManifestRecord) or ManifestRecord()
        proposed_hash = ""
        try:
            proposed_hash = self.changes.hash_after(manifest)
            if self.changes.patch:
                self.effects.append(f"changes the world's manifest at {len(self.changes.patch)} places")
                if self.parties:
                    self._check_administrators(manifest)
                if self.draft.rules >= BOUNDED_STATE:
                    self._check_state_limit(manifest)
        except InvalidField as error:
            self.add_error(INVALID_MANIFEST, error.field or "changes", error.message)
        self._check_registrations()
        self._check_activations(manifest)
        self._check_agent_keys()
        self._check_fuel_limit()
        return {
            "status": FAILED if self.errors else OK,
            "manifest_hash": proposed_hash,
            "errors": self.errors[:MAX_FINDINGS],
            "warnings": self.warnings[:MAX_FINDINGS],
            "changes": self.effects[: 4 * MAX_FINDINGS],
        }

    def add_error(self, code: str, path: str, message: str) -> None:
        """Record an error that prevents the changes from being applied."""
        self.errors.append({"code": code, "path": path[:128], "message": message[:256]})

    def _check_administrators(self, manifest: ManifestRecord) -> None:
        proposed = self.changes.content_after(manifest)[1].get(_ADMINISTRATORS, [])
        if proposed == manifest.content.get(_ADMINISTRATORS, []):
            return
        if not isinstance(proposed, list) or any(name not in self.parties for name in proposed):
            message = f"{_ADMINISTRATORS} must be a list of parties: {', '.join(self.parties)}"
            self.add_error(INVALID_MANIFEST, "changes.patch", message)
            return
        names = ", ".join(party for party in self.parties if party in proposed) or "none"
        self.effects.append(f"administrators from then on: {names}; each alone grants, sets policies, settles effects")

    def _check_state_limit(self, manifest: ManifestRecord) -> None:
        _, content = self.changes.content_after(manifest)
        value = content.get(LIMIT_KEY)
        if value is not None and value != manifest.content.get(LIMIT_KEY) and not is_valid_limit(value):
            message = f"{LIMIT_KEY} must be a whole number from {MIN_STATE_LIMIT} to {MAX_STATE_LIMIT}"
            self.add_error(INVALID_MANIFEST, "changes.patch", message)
            return
        old_limit, new_limit = limit_of(manifest.content), limit_of(content)
        if new_limit != old_limit:
            self.effects.append(f"changes the maximum state size from {old_limit} to {new_limit} bytes")

    def _check_fuel_limit(self) -> None:
        new_limit = self.changes.fuel_limit
        if new_limit is None:
            return
        old_limit = (self.draft.record(FuelRecord) or FuelRecord(DEFAULT_FUEL_LIMIT)).limit
        self.effects.append(f"changes the fuel limit from {old_limit} to {new_limit}")
        if new_limit < old_limit:
            self._warn(f"changes.{FUEL_LIMIT}", "the limit falls, so calls that succeed now may fail")

    def _check_agent_keys(self) -> None:
        for item in self.changes.agent_keys:
            path = f"changes.{_AGENT_KEYS}.{item.agent_id}"
            if message := assignment_error(self.draft, item, governance_key_ids=self.governance_key_ids):
                self.add_error(KEY_REFUSED, path, message)
            elif warning := assignment_warning(self.draft, item):
                self._warn(path, warning)
            self.effects.append(item.describe())

    def _check_registrations(self) -> None:
        targets: list[tuple[str, str]] = []
        for name, items in (("register", self.changes.register), ("upgrade", self.changes.upgrade)):
            for item in items:
                path = f"changes.{name}.{item.module_id}"
                target = (item.module_id, item.version)
                if target in targets or self._is_registered(*target):
                    self.add_error(VERSION_CONFLICT, path, f"version {item.version} is registered already")
                targets.append(target)
                if name == "upgrade":
                    self._check_upgrade(item, path)
                self._check_manifest(item, path)
                self.effects.append(f"registers {item.module_id}@{item.version}")

    def _check_upgrade(self, item: Registration, path: str) -> None:
        if not self._is_registered(item.module_id, item.upgrade_from):
            self.add_error(VERSION_CONFLICT, path, f"version {item.upgrade_from} is not registered")
        active = self.draft.record(ActiveRecord, item.module_id)
        if active is not None and active.version != item.upgrade_from:
            self.add_error(VERSION_CONFLICT, path, f"the active version is {active.version}, not {item.upgrade_from}")
        activated = [other.version for other in self.changes.activate if other.module_id == item.module_id]
        if item.version not in activated:
            self._warn(path, f"version {item.version} is registered, and not put in force")

    def _check_manifest(self, item: Registration, path: str) -> None:
        document = item.manifest
        if isinstance(document.get("interface_version"), str) and document["interface_version"] != INTERFACE_VERSION:
            self.add_error(ABI_INCOMPATIBLE, f"{path}.interface_version", f"must be {INTERFACE_VERSION}")
            return
        try:
            manifest = parse_manifest(document, path, rules=self.draft.rules)
        except InvalidField as error:
            self.add_error(INVALID_MANIFEST, error.field or path, error.message)
            return
        if (manifest.module_id, manifest.version) != (item.module_id, item.version):
            self.add_error(VERSION_CONFLICT, path, "module and version are not those of its manifest")
        if item.wasm_hash and item.wasm_hash != manifest.wasm_hash:
            self.add_error(HASH_MISMATCH, f"{path}.wasm_hash", "is not that of the manifest")
        self._check_limits(manifest, path)
        self._check_caps(manifest, path)
        self._check_code(manifest, path)

    def _check_limits(self, manifest: ModuleManifest, path: str) -> None:
        limits = manifest.limits
        for name in [item.name for item in fields(limits)]:
            value, maximum = getattr(limits, name), getattr(SYSTEM_LIMITS, name)
            if value > maximum:
                self.add_error(LIMITS_EXCEEDED, f"{path}.limits.{name}", f"{value} is above the maximum of {maximum}")
        if not (limits.max_gas and limits.max_mem_bytes and limits.max_call_rate and limits.max_output_bytes):
            self._warn(path, "its limits allow no call: gas, memory, call rate and output must all be above 0")
        if not manifest.subscriptions:
            self._warn(path, "it subscribes to nothing, so it is never called")

    def _check_caps(self, manifest: ModuleManifest, path: str) -> None:
        for name in manifest.required_caps:
            grant = self.draft.record(CapabilityRecord, name)
            if grant is None:
                self.add_error(CAPS_DENIED, f"{path}.required_caps", f"there is no capability {name}")
            elif grant.expires_tick and self.tick > grant.expires_tick:
                self.add_error(CAPS_DENIED, f"{path}.required_caps", f"capability {name} has expired")

    def _check_code(self, manifest: ModuleManifest, path: str) -> None:
        code = read_artifact(self.draft, manifest.wasm_hash)
        if code is None:
            self.add_error(ARTIFACT_MISSING, f"{path}.wasm_hash", "the artifact is not in the state, or not whole")
            return
        if self.sandbox is None:
            return
        try:
            if self.draft.rules >= METERED_WORK and element_bytes(code) > MAX_ELEMENT_BYTES:
                message = f"the element section of the artifact has more than {MAX_ELEMENT_BYTES} bytes"
                self.add_error(LIMITS_EXCEEDED, f"{path}.wasm_hash", message)
                return
            self.sandbox.check(code, manifest.called_exports, instrumented=self.draft.rules >= INSTRUMENTED_CODE)
            if self.draft.rules < ROWS and reads_world(code):
                raise InvalidModule("the rules of this world give a module nothing", field="imports")
        except InvalidModule:
            # The sandbox's error text may differ between nodes. Only its verdict is deterministic, so we use our own
            # text.
            message = (
                "the artifact is no module that exports memory, alloc and what the manifest names, without imports"
            )
            self.add_error(ABI_INCOMPATIBLE, f"{path}.wasm_hash", message)

    def _check_activations(self, manifest: ManifestRecord) -> None:
        active_count = manifest.active
        new_versions = [(item.module_id, item.version) for item in (*self.changes.register, *self.changes.upgrade)]
        activated: list[str] = []
        for item in self.changes.activate:
            path = f"changes.activate.{item.module_id}"
            if (item.module_id, item.version) not in new_versions:
                self._check_available(item.module_id, item.version, path)
            current = self.draft.record(ActiveRecord, item.module_id)
            if current is None:
                active_count += 1
            activated.append(item.module_id)
            self.effects.append(_activation_text(item, current))
        for withdrawal in self.changes.deactivate:
            path = f"changes.deactivate.{withdrawal.module_id}"
            if withdrawal.module_id not in activated and self.draft.record(ActiveRecord, withdrawal.module_id) is None:
                self.add_error(VERSION_CONFLICT, path, "the module is not active")
            active_count -= 1
            self.effects.append(f"deactivates {withdrawal.module_id}")
        active_count += sum([self._check_rollback(item) for item in self.changes.rollback])
        if active_count > MAX_ACTIVE_MODULES:
            message = f"{active_count} modules would be active, at most {MAX_ACTIVE_MODULES} may"
            self.add_error(LIMITS_EXCEEDED, "changes.activate", message)

    def _check_rollback(self, item: Withdrawal) -> int:
        """Check a rollback, and return the resulting change in the number of active modules: -1, 0 or 1."""
        path = f"changes.rollback.{item.module_id}"
        activated = [other.module_id for other in self.changes.activate]
        if item.module_id in [*activated, *(other.module_id for other in self.changes.deactivate)]:
            self.add_error(VERSION_CONFLICT, path, "the same proposal puts another version in force, or none")
        previous = self.draft.record(PreviousRecord, item.module_id)
        if previous is None:
            self.add_error(VERSION_CONFLICT, path, "the module has never been another one")
            return 0
        if previous.version:
            self._check_available(item.module_id, previous.version, path)
        active = self.draft.record(ActiveRecord, item.module_id)
        current_version = "none" if active is None else active.version
        changed = (self.draft.record(RowTotals, item.module_id) or RowTotals()).changed
        if changed > MAX_ROLLBACK_ROWS:
            message = (
                f"more than {MAX_ROLLBACK_ROWS} rows have changed since: publish the earlier code as a new version"
            )
            self.add_error(LIMITS_EXCEEDED, path, f"{message}, which goes on with state and rows as they are")
        state = f"its state of before height {previous.tick}" if previous.state else "no state"
        state += f", and {changed} rows as they were then" if changed else ""
        self.effects.append(
            f"rolls {item.module_id} back from {current_version} to {previous.version or 'none'}, with {state}"
        )
        if previous.version and active is None:
            return 1
        if not previous.version and active is not None:
            return -1
        return 0

    def _check_available(self, module_id: str, version: str, path: str) -> None:
        """Record an error if an earlier version of a module is not registered, or if its code has been evicted."""
        registration = self.draft.record(RegistryRecord, module_id, version)
        if registration is None:
            self.add_error(VERSION_CONFLICT, path, f"version {version} is not registered")
            return
        artifact = self.draft.record(ArtifactRecord, str(registration.manifest["wasm_hash"]))
        if artifact is None or not artifact.complete:
            message = f"the code of version {version} has made room for that of others: publish it again"
            self.add_error(ARTIFACT_MISSING, path, message)

    def _is_registered(self, module_id: str, version: str) -> bool:
        return self.draft.record(RegistryRecord, module_id, version) is not None

    def _warn(self, path: str, message: str) -> None:
        self.warnings.append({"path": path[:128], "message": message[:256]})


def _activation_text(item: Activation, current: ActiveRecord | None) -> str:
    if current is None:
        return f"activates {item.module_id}@{item.version}"
    return f"activates {item.module_id}@{item.version} instead of {current.version}"
