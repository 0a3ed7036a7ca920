"""Governance client: upload module code, and take proposals from creation to activation.

A proposal is created, checked in a dry run (the "shadow" step), approved with another governance key, and applied. Each
step is an action that is signed with a governance key, and is therefore recorded in the ledger. The world does not
trust this client: it validates each action when it executes it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any

from agentworld_client.agent import ConnectedAgent, commit, refusal_error
from agentworld_client.errors import ActionNotTaken
from agentworld_client.gateway import GatewayClient
from agentworld_client.governance.disclosure import check_disclosure, describe_module, has_rows, private_tables
from agentworld_client.scripts.event_names import suggest_event
from agentworld_client.submit import Agent, submit_all
from agentworld_core.codec import Value
from agentworld_core.errors import InvalidField, NotFound, TimedOut
from agentworld_core.hashing import content_id
from agentworld_core.messages import ActionEnvelope
from agentworld_core.world.events import is_unknown_kernel_event
from agentworld_core.world.modules.apply import MAX_ARTIFACT_BYTES, split_artifact
from agentworld_core.world.modules.change_sets import parse_changes
from agentworld_core.world.modules.governance import (
    ARTIFACT_PUT,
    MAX_REASON,
    PROPOSAL_APPLY,
    PROPOSAL_APPROVE,
    PROPOSAL_CREATE,
    PROPOSAL_REJECT,
    PROPOSAL_SHADOW,
)
from agentworld_core.world.modules.manifest import POST_EVENT, ModuleManifest, parse_manifest
from agentworld_core.world.modules.state_records import (
    ActiveRecord,
    ArtifactRecord,
    ChangesRecord,
    ManifestRecord,
    PreviousRecord,
    ProposalCount,
    ProposalRecord,
    RegistryRecord,
    RowCount,
)
from agentworld_core.world.state import Record

# The maximum number of attempts to upload the missing pieces of a module's code.
PUBLISH_ROUNDS = 5
SHADOW_FAILED = "shadow_failed"


class Governor:
    """Submits governance actions as one agent, which must sign with a governance key.

    Methods raise ActionNotTaken if the world refuses a step.
    """

    def __init__(self, client: GatewayClient, agent: Agent):
        self._client = client
        self._agent = agent

    async def register(self) -> None:
        """Register the agent in the world. Do nothing if it is already registered."""
        await ConnectedAgent(self._client, self._agent).register()

    async def publish(self, code: bytes) -> str:
        """Upload module code to the ledger in pieces, and return its content hash.

        Pieces that the world already has are skipped. Raises ActionNotTaken or TimedOut if the upload is still
        incomplete after several attempts.
        """
        artifact = content_id(code)
        pieces = split_artifact(code)
        refused: ActionNotTaken | None = None
        # The world refuses a piece that arrives out of order. The next round then resends the remaining pieces.
        for _ in range(PUBLISH_ROUNDS):
            record = await read_record(self._client, ArtifactRecord, artifact)
            if record is not None and record.complete:
                return artifact
            missing = pieces[0 if record is None else record.received :]
            try:
                await commit_all(self._client, [self._agent.act(ARTIFACT_PUT, piece) for piece in missing])
            except ActionNotTaken as error:
                refused = error
        record = await read_record(self._client, ArtifactRecord, artifact)
        if record is not None and record.complete:
            return artifact
        raise refused or TimedOut("the upload is not complete yet", field="artifact", value=artifact)

    async def changes_for(self, manifest: dict[str, Value], *, activate: bool) -> dict[str, Value]:
        """Return the change set that registers, upgrades or activates a module. See ``build_changes``."""
        return await build_changes(self._client, manifest, activate=activate)

    async def enact(self, code: bytes, manifest: dict[str, Value], *, approver: Agent) -> int:
        """Upload, propose, approve and activate a module, which takes two or three blocks.

        Returns the height of the last of these blocks; the module is active after it. This is meant for a world with a
        single governance key, with which ``approver`` also signs. Raises ActionNotTaken if a step is refused, in which
        case the active modules are unchanged.
        """
        artifact = await read_record(self._client, ArtifactRecord, content_id(code))
        pieces = split_artifact(code)[0 if artifact is None else artifact.received :]
        changes = await self.changes_for(manifest, activate=True)
        await check_secrets(self._client, changes, code=code)
        uploads = [self._agent.act(ARTIFACT_PUT, piece) for piece in pieces]
        await commit_all(self._client, [*uploads, await self._sign_creation(changes)])
        # The proposal's number is known only after the commit, because another proposal may have come first.
        number = await self._latest_own_proposal()
        step = {"proposal": number}
        steps = [
            self._agent.act(PROPOSAL_SHADOW, step),
            approver.act(PROPOSAL_APPROVE, step),
            self._agent.act(PROPOSAL_APPLY, step),
        ]
        try:
            return await commit_all(self._client, steps)
        except ActionNotTaken as refused:
            await self.reject(number, str(refused.message)[:MAX_REASON])
            raise

    async def propose(self, changes: Mapping[str, Value]) -> int:
        """Create a governance proposal for a set of changes, such as a module upgrade, and return its number.

        The proposal records the hash of the world's current configuration (its manifest) as the base of the changes.
        Raises SecretsDisclosed if the changes would publish secrets.
        """
        await check_secrets(self._client, dict(changes))
        await commit(self._client, await self._sign_creation(dict(changes)))
        return await self._latest_own_proposal()

    async def _sign_creation(self, changes: dict[str, Value]) -> ActionEnvelope:
        """Sign the action that creates a proposal. Raise InvalidField if the change set is invalid."""
        parse_changes(changes)
        manifest = await read_record(self._client, ManifestRecord) or ManifestRecord()
        return self._agent.act(PROPOSAL_CREATE, {"base": manifest.hash, "changes": changes})

    async def _latest_own_proposal(self) -> int:
        """Return the number of this agent's latest proposal. Raise NotFound if the node shows none."""
        count = await read_record(self._client, ProposalCount) or ProposalCount()
        for number in range(count.next - 1, 0, -1):
            record = await read_record(self._client, ProposalRecord, number)
            if record is not None and record.author == self._agent.actor_id:
                return number
        raise NotFound(
            "the proposal is committed, but the node does not show it yet",
            remedy="list the proposals to find its number",
        )

    async def shadow(self, number: int) -> dict[str, Any]:
        """Run a proposal as a dry run, and return the report, whose ``status`` is ``ok`` or ``failed``.

        Raises SecretsDisclosed if the proposal would publish secrets. It then stays without a dry run.
        """
        await check_secrets(self._client, await self.changes(number))
        try:
            await self._act(PROPOSAL_SHADOW, {"proposal": number})
        except ActionNotTaken as error:
            if error.code != SHADOW_FAILED:
                raise
        return (await self.proposal(number)).report

    async def approve(self, number: int) -> None:
        """Approve a proposal that was created with another governance key."""
        await self._act(PROPOSAL_APPROVE, {"proposal": number})

    async def apply(self, number: int) -> None:
        """Apply an approved proposal, which activates its changes. Raises SecretsDisclosed as ``shadow`` does."""
        await check_secrets(self._client, await self.changes(number))
        await self._act(PROPOSAL_APPLY, {"proposal": number})

    async def reject(self, number: int, reason: str) -> None:
        """Reject a proposal, which closes it permanently."""
        await self._act(PROPOSAL_REJECT, {"proposal": number, "reason": reason})

    async def proposal(self, number: int) -> ProposalRecord:
        """Return the current record of a proposal. Raise NotFound if it does not exist."""
        return await read_proposal(self._client, number)

    async def changes(self, number: int) -> dict[str, Value]:
        """Return the change set of an open proposal, or an empty dict for a closed one."""
        return await read_changes(self._client, number)

    async def _act(self, kind: str, payload: Mapping[str, Value]) -> None:
        await commit(self._client, self._agent.act(kind, payload))


async def build_changes(client: GatewayClient, manifest: dict[str, Value], *, activate: bool) -> dict[str, Value]:
    """Return the change set that registers a module, or upgrades the active module with the same id.

    With ``activate``, the change set also activates the module. A version that is already registered is only
    activated. In that case, InvalidField is raised if it has a different manifest or ``activate`` is false.
    """
    module = parse_manifest(manifest)
    registered = await read_record(client, RegistryRecord, module.module_id, module.version)
    if registered is not None:
        if registered.manifest != manifest:
            raise InvalidField(
                "is already registered with a different manifest",
                field="manifest.version",
                value=module.version,
                remedy="give the module a new version, in its manifest or with --version",
            )
        if not activate:
            remedy = "to activate it, omit --register-only"
            raise InvalidField(f"{module.module_id} {module.version} is already registered", remedy=remedy)
        return {"activate": [{"module_id": module.module_id, "version": module.version}]}
    active = await read_record(client, ActiveRecord, module.module_id)
    changes: dict[str, Value] = {"register": [manifest]}
    if active is not None:
        upgrade: dict[str, Value] = {
            "module_id": module.module_id,
            "from_version": active.version,
            "to_version": module.version,
            "wasm_hash": module.wasm_hash,
            "manifest": manifest,
        }
        changes = {"upgrade": [upgrade]}
    if activate:
        changes["activate"] = [{"module_id": module.module_id, "version": module.version}]
    return changes


async def check_secrets(client: GatewayClient, changes: dict[str, Value], *, code: bytes = b"") -> None:
    """Raise SecretsDisclosed if a change set would show players the private data of a module.

    ``code`` is the code of a new version, which need not be in the ledger yet.
    """
    if not changes:
        return
    change_set = parse_changes(changes)
    proposed = {(item.module_id, item.version): item.manifest for item in (*change_set.register, *change_set.upgrade)}
    rollbacks = [item.module_id for item in change_set.rollback]

    async def describe(module_id: str, version: str) -> Mapping[str, Any] | None:
        """Return None for a version with a missing or invalid part, which the world's dry run reports."""
        registered = await read_record(client, RegistryRecord, module_id, version) if version else None
        try:
            manifest = parse_manifest(registered.manifest if registered else proposed[module_id, version])
        except KeyError, InvalidField:
            return None
        if content_id(code) == manifest.wasm_hash:
            return describe_module(manifest, code)
        artifact = await read_record(client, ArtifactRecord, manifest.wasm_hash)
        if artifact is None or not artifact.complete:
            return None
        return describe_module(manifest, await client.blob(manifest.wasm_hash))

    activations = {item.module_id: item.version for item in change_set.activate}
    for module_id in (*activations, *rollbacks):
        previous = await read_record(client, PreviousRecord, module_id)
        previous_version = previous.version if previous else ""
        # A deactivated module keeps its data, which its last version has described.
        active = await read_record(client, ActiveRecord, module_id)
        old = await describe(module_id, active.version if active else previous_version)
        if old is None or not (old.get("view") or private_tables(old)):
            continue
        new = await describe(module_id, activations.get(module_id, previous_version))
        if new is None:
            continue
        if module_id in rollbacks:
            old = {**old, "view": False}  # a rollback restores the state that its version had, but keeps the rows
        sizes = {name: await read_record(client, RowCount, module_id, name) for name in private_tables(old)}
        check_disclosure(module_id, old, new, filled=[name for name, size in sizes.items() if has_rows(size)])


async def commit_all(client: GatewayClient, actions: list[ActionEnvelope]) -> int:
    """Submit actions, wait until all are committed, and return the height of the last one.

    Raises ActionNotTaken for the first action that is refused.
    """
    height = 0
    for action, result in zip(actions, await submit_all(client, actions, wait=True), strict=True):
        if "error" in result and not result["error"].get("retryable"):
            raise refusal_error(result["error"])
        # A block that contains module code can take longer than the gateway waits, and a gateway can be busy.
        receipt = result if result.get("status") == "committed" else await commit(client, action)
        if not receipt["ok"]:
            raise ActionNotTaken(receipt["code"], receipt["message"])
        height = int(receipt["height"])
    return height


def manifest_for(code: bytes, given: Mapping[str, Value]) -> dict[str, Value]:
    """Validate a module's manifest against its code, and return it with ``wasm_hash`` filled in.

    Raises InvalidField if the manifest is invalid or names a different hash, or if the code is empty or too large.
    """
    if not 0 < len(code) <= MAX_ARTIFACT_BYTES:
        raise InvalidField(f"must be 1 to {MAX_ARTIFACT_BYTES} bytes long", field="code", value=len(code))
    artifact = content_id(code)
    manifest: dict[str, Value] = {"wasm_hash": artifact, **given}
    if parse_manifest(manifest).wasm_hash != artifact:
        raise InvalidField(
            f"does not match the hash of the code, {artifact}",
            field="manifest.wasm_hash",
            value=given["wasm_hash"],
            remedy="if you have rebuilt the code, remove wasm_hash from the manifest",
        )
    return manifest


def new_manifests(changes: dict[str, Value]) -> list[dict[str, Value]]:
    """Return the manifests that a change set registers or upgrades to, without validating them."""
    change_set = parse_changes(changes) if changes else None
    return [] if change_set is None else [item.manifest for item in (*change_set.register, *change_set.upgrade)]


def subscription_warnings(manifests: Iterable[dict[str, Value]]) -> list[dict[str, str]]:
    """Return a warning, with ``path`` and ``message``, for each module subscription that is probably a mistake.

    These are wildcard subscriptions to actions, and subscriptions to built-in events that do not exist. The client
    checks them because the world's own dry run of a proposal cannot: its report is stored in the ledger, so a new
    warning in it would break the replay of old blocks.
    """
    documents = list(manifests)
    wildcard_warnings = [
        _warning(manifest, f"{kind} also accepts misspelled action kinds; list each kind that the module handles")
        for manifest, stage, kind in _subscribed_kinds(documents)
        if stage != POST_EVENT and kind.endswith(".*")
    ]
    return wildcard_warnings + unknown_event_warnings(documents)


def unknown_event_warnings(manifests: Iterable[dict[str, Value]]) -> list[dict[str, str]]:
    """Return a warning, with ``path`` and ``message``, for each subscription to a nonexistent built-in event."""
    warnings = []
    for manifest, stage, kind in _subscribed_kinds(manifests):
        if stage == POST_EVENT and is_unknown_kernel_event(kind):
            message = f"unknown event {kind}; did you mean {suggest_event(kind)}?"
            warnings.append(_warning(manifest, message))
    return warnings


def _subscribed_kinds(manifests: Iterable[dict[str, Value]]) -> Iterator[tuple[ModuleManifest, str, str]]:
    """Yield the manifest, stage and kind of each subscription. Invalid manifests are skipped."""
    for document in manifests:
        with suppress(InvalidField):  # the dry run reports an invalid manifest
            manifest = parse_manifest(document)
            yield from ((manifest, item.stage, kind) for item in manifest.subscriptions for kind in item.kinds)


def _warning(manifest: ModuleManifest, message: str) -> dict[str, str]:
    return {"path": f"{manifest.module_id}.subscriptions", "message": message}


async def read_value(client: GatewayClient, key: bytes) -> Value:
    """Return the decoded value of a key in the node's latest state, or None if the key does not exist."""
    value: Value = await client.value(key.decode())
    return value


async def read_record[R: Record](client: GatewayClient, kind: type[R], *names: str | int) -> R | None:
    """Read a record of type ``kind`` from the node's latest state, or return None if it does not exist.

    ``names`` are the parts of the record's key, such as a module id and a version.
    """
    value = await read_value(client, kind.key(*names))
    return None if value is None else kind.from_value(value)


async def read_proposal(client: GatewayClient, number: int) -> ProposalRecord:
    """Read the record of a proposal from the node. Raise NotFound if it does not exist."""
    proposal = await read_record(client, ProposalRecord, number)
    if proposal is None:
        raise NotFound("does not exist", field="proposal", value=number)
    return proposal


async def read_changes(client: GatewayClient, number: int) -> dict[str, Value]:
    """Read the change set of an open proposal from the node. Return an empty dict for a closed one."""
    record = await read_record(client, ChangesRecord, number)
    return {} if record is None else record.changes
