"""Governance client: publishes module code and takes proposals through their steps.

Every step is an action of one agent, signed with a governance key, and therefore part of the ledger. Nothing here is
trusted: the world checks each action when its turn comes.
"""

from __future__ import annotations

import difflib
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any, TypeVar

from agentworld_client.agent import ConnectedAgent, commit
from agentworld_client.errors import ActionNotTaken
from agentworld_client.gateway import GatewayClient
from agentworld_client.submit import Agent, submit_all
from agentworld_core.codec import Value
from agentworld_core.errors import InvalidField, NotFound, TimedOut
from agentworld_core.hashing import content_id
from agentworld_core.messages import ActionEnvelope
from agentworld_core.world.events import EVENT_KINDS, is_unknown_kernel_event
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
    ProposalCount,
    ProposalRecord,
    RegistryRecord,
)
from agentworld_core.world.state import Record

PUBLISH_ROUNDS = 5
SHADOW_FAILED = "shadow_failed"

_R = TypeVar("_R", bound=Record)


class Governor:
    """One agent of governance in one world."""

    def __init__(self, client: GatewayClient, agent: Agent):
        self._client = client
        self._agent = agent

    async def register(self) -> None:
        """Makes the agent known to the world, unless it is."""
        await ConnectedAgent(self._client, self._agent).register()

    async def publish(self, code: bytes) -> str:
        """Brings code onto the ledger and returns its content id; what is there already is not sent again."""
        artifact = content_id(code)
        pieces = split_artifact(code)
        refused: ActionNotTaken | None = None
        # A piece that overtakes another is refused; then the rest is sent again.
        for _ in range(PUBLISH_ROUNDS):
            record = await read_record(self._client, ArtifactRecord, artifact)
            if record is not None and record.complete:
                return artifact
            missing = pieces[0 if record is None else record.received :]
            try:
                await self._commit([self._agent.act(ARTIFACT_PUT, piece) for piece in missing])
            except ActionNotTaken as error:
                refused = error
        record = await read_record(self._client, ArtifactRecord, artifact)
        if record is not None and record.complete:
            return artifact
        raise refused or TimedOut("the artifact is not whole yet", field="artifact", value=artifact)

    async def changes_for(self, manifest: dict[str, Value], *, activate: bool) -> dict[str, Value]:
        """Returns the change set that registers a module, or upgrades the one that is active under its id.

        A version that is registered already is only activated; InvalidField when that was with another manifest, or
        without ``activate``.
        """
        found = parse_manifest(manifest)
        known = await read_record(self._client, RegistryRecord, found.module_id, found.version)
        if known is not None:
            if known.manifest != manifest:
                raise InvalidField(
                    "is registered with another manifest",
                    field="manifest.version",
                    value=found.version,
                    remedy="give the module a new version, in its manifest or with --version",
                )
            if not activate:
                remedy = "to activate it, leave out --register-only"
                raise InvalidField(f"{found.module_id} {found.version} is already registered", remedy=remedy)
            return {"activate": [{"module_id": found.module_id, "version": found.version}]}
        active = await read_record(self._client, ActiveRecord, found.module_id)
        changes: dict[str, Value] = {"register": [manifest]}
        if active is not None:
            upgrade: dict[str, Value] = {
                "module_id": found.module_id,
                "from_version": active.version,
                "to_version": found.version,
                "wasm_hash": found.wasm_hash,
                "manifest": manifest,
            }
            changes = {"upgrade": [upgrade]}
        if activate:
            changes["activate"] = [{"module_id": found.module_id, "version": found.version}]
        return changes

    async def enact(self, code: bytes, manifest: dict[str, Value], *, approver: Agent) -> int:
        """Puts a module into force in two or three blocks; returns the height of the last, after which it counts.

        This is for a world that one key governs: ``approver`` signs with it, too. Raises ActionNotTaken when a step is
        refused, and then the rules are those from before.
        """
        artifact = await read_record(self._client, ArtifactRecord, content_id(code))
        pieces = split_artifact(code)[0 if artifact is None else artifact.received :]
        changes = await self.changes_for(manifest, activate=True)
        uploads = [self._agent.act(ARTIFACT_PUT, piece) for piece in pieces]
        return await self._enact_changes(changes, approver, uploads)

    async def deactivate(self, module_id: str, *, reason: str, approver: Agent) -> int:
        """Deactivate a module immediately, in the same way as ``enact``. Its state and rows stay in the world."""
        return await self._enact_changes({"deactivate": [{"module_id": module_id, "reason": reason}]}, approver, [])

    async def _enact_changes(self, changes: dict[str, Value], approver: Agent, uploads: list[ActionEnvelope]) -> int:
        await self._commit([*uploads, await self._creation(changes)])
        # Only now is it known which proposal is ours: another one may have come before it.
        number = await self._newest()
        step = {"proposal": number}
        steps = [
            self._agent.act(PROPOSAL_SHADOW, step),
            approver.act(PROPOSAL_APPROVE, step),
            self._agent.act(PROPOSAL_APPLY, step),
        ]
        try:
            return await self._commit(steps)
        except ActionNotTaken as refused:
            await self.reject(number, str(refused.message)[:MAX_REASON])
            raise

    async def propose(self, changes: Mapping[str, Value]) -> int:
        """Makes a proposal on top of the world's present manifest and returns its number."""
        await commit(self._client, await self._creation(dict(changes)))
        return await self._newest()

    async def _creation(self, changes: dict[str, Value]) -> ActionEnvelope:
        """Returns the action that makes a proposal; InvalidField for changes that are none."""
        parse_changes(changes)
        manifest = await read_record(self._client, ManifestRecord) or ManifestRecord()
        return self._agent.act(PROPOSAL_CREATE, {"base": manifest.hash, "changes": changes})

    async def _newest(self) -> int:
        """Returns the number of this agent's last proposal."""
        count = await read_record(self._client, ProposalCount) or ProposalCount()
        for number in range(count.next - 1, 0, -1):
            record = await read_record(self._client, ProposalRecord, number)
            if record is not None and record.author == self._agent.actor_id:
                return number
        raise NotFound("the proposal is committed, but the node does not show it yet", remedy="list the proposals")

    async def shadow(self, number: int) -> dict[str, Any]:
        """Has the world check a proposal without applying it, and returns its report; ``status`` is ok or failed."""
        try:
            await self._take(PROPOSAL_SHADOW, {"proposal": number})
        except ActionNotTaken as error:
            if error.code != SHADOW_FAILED:
                raise
        return (await self.proposal(number)).report

    async def approve(self, number: int) -> None:
        """Approves a proposal of another governance key."""
        await self._take(PROPOSAL_APPROVE, {"proposal": number})

    async def apply(self, number: int) -> None:
        """Puts an approved proposal into force."""
        await self._take(PROPOSAL_APPLY, {"proposal": number})

    async def reject(self, number: int, reason: str) -> None:
        """Closes a proposal for good."""
        await self._take(PROPOSAL_REJECT, {"proposal": number, "reason": reason})

    async def proposal(self, number: int) -> ProposalRecord:
        """Returns a proposal as it is now; raises NotFound."""
        return await read_proposal(self._client, number)

    async def changes(self, number: int) -> dict[str, Value]:
        """Returns what an open proposal would change, nothing for a closed one."""
        return await read_changes(self._client, number)

    async def _take(self, kind: str, payload: Mapping[str, Value]) -> None:
        await commit(self._client, self._agent.act(kind, payload))

    async def _commit(self, actions: list[ActionEnvelope]) -> int:
        """Returns the height of the last action when all are committed; ActionNotTaken for the first one refused."""
        height = 0
        for action, answer in zip(actions, await submit_all(self._client, actions, wait=True), strict=True):
            if "error" in answer:
                raise ActionNotTaken(answer["error"]["code"], str(answer["error"]["message"]))
            # A block that brings code takes its time.
            receipt = answer if answer["status"] == "committed" else await commit(self._client, action)
            if not receipt["ok"]:
                raise ActionNotTaken(receipt["code"], receipt["message"])
            height = int(receipt["height"])
        return height


def manifest_for(code: bytes, given: Mapping[str, Value]) -> dict[str, Value]:
    """Returns the manifest of this code, with its ``wasm_hash`` filled in where it was left out.

    Raises InvalidField for a manifest that no world would take, or for other code, and for code of a wrong size.
    """
    if not 0 < len(code) <= MAX_ARTIFACT_BYTES:
        raise InvalidField(f"must have 1 to {MAX_ARTIFACT_BYTES} bytes", field="code", value=len(code))
    artifact = content_id(code)
    whole: dict[str, Value] = {"wasm_hash": artifact, **given}
    if parse_manifest(whole).wasm_hash != artifact:
        raise InvalidField(f"the code has {artifact}", field="manifest.wasm_hash", value=given["wasm_hash"])
    return whole


def new_manifests(changes: dict[str, Value]) -> list[dict[str, Value]]:
    """Returns the manifests that a change set registers, whether they are right or not."""
    found = parse_changes(changes) if changes else None
    return [] if found is None else [item.manifest for item in (*found.register, *found.upgrade)]


def doubtful_kinds(manifests: Iterable[dict[str, Value]]) -> list[dict[str, str]]:
    """Returns a warning, as path and message, for each subscription of modules that is probably a mistake.

    A shadow report is part of the ledger and says the same for ever, so it cannot say this.
    """
    given = list(manifests)
    families = [
        _warning(manifest, f"{kind} takes mistyped actions, too; name each kind that the module has a rule for")
        for manifest, stage, kind in _subscribed_kinds(given)
        if stage != POST_EVENT and kind.endswith(".*")
    ]
    return families + unheard_kinds(given)


def unheard_kinds(manifests: Iterable[dict[str, Value]]) -> list[dict[str, str]]:
    """Returns a warning, as path and message, for each subscription of modules to events that no world has."""
    found = []
    for manifest, stage, kind in _subscribed_kinds(manifests):
        if stage == POST_EVENT and is_unknown_kernel_event(kind):
            near = difflib.get_close_matches(kind, EVENT_KINDS, 1)
            message = f"there is no event {kind}" + (f"; perhaps {near[0]} is meant" if near else "")
            found.append(_warning(manifest, message))
    return found


def _subscribed_kinds(manifests: Iterable[dict[str, Value]]) -> Iterator[tuple[ModuleManifest, str, str]]:
    """Yields each kind that modules subscribe to, with its manifest and stage."""
    for document in manifests:
        with suppress(InvalidField):  # the shadow names what is wrong with a manifest
            manifest = parse_manifest(document)
            yield from ((manifest, item.stage, kind) for item in manifest.subscriptions for kind in item.kinds)


def _warning(manifest: ModuleManifest, message: str) -> dict[str, str]:
    return {"path": f"{manifest.module_id}.subscriptions", "message": message}


async def read_value(client: GatewayClient, key: bytes) -> Value:
    """Returns what the head's state holds under a key, as the node says it; None when that is nothing."""
    return await client.value(key.decode())


async def read_record(client: GatewayClient, kind: type[_R], *names: str | int) -> _R | None:
    """Returns a record of the head's state, as the node says it; None when there is none with these names."""
    value = await read_value(client, kind.key(*names))
    return None if value is None else kind.from_value(value)


async def read_proposal(client: GatewayClient, number: int) -> ProposalRecord:
    """Returns a proposal as the node has it; raises NotFound."""
    proposal = await read_record(client, ProposalRecord, number)
    if proposal is None:
        raise NotFound("there is no such proposal", field="proposal", value=number)
    return proposal


async def read_changes(client: GatewayClient, number: int) -> dict[str, Value]:
    """Returns what an open proposal would change, as the node has it; nothing for a closed one."""
    record = await read_record(client, ChangesRecord, number)
    return {} if record is None else record.changes
