"""Read the parts of a world's state on which the deployment of one module depends."""

from __future__ import annotations

from agentworld_client.gateway import GatewayClient
from agentworld_client.governance.client import build_changes, read_record, read_value
from agentworld_client.governance.module_versions import choose_version
from agentworld_control.modules.build import BuiltModule
from agentworld_control.proposals.ledger import GovernanceView, read_base, read_governance
from agentworld_core.codec import Value
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import NotFound
from agentworld_core.world.modules.apply import Payload, split_artifact
from agentworld_core.world.modules.manifest import parse_manifest
from agentworld_core.world.modules.state_records import (
    ActiveRecord,
    ArtifactRecord,
    CapabilityRecord,
    PreviousRecord,
    ProposalRecord,
    RegistryRecord,
)
from agentworld_core.world.state import RulesRecord


@dataclass(frozen=True, kw_only=True)
class Target:
    """The desired state of a module: ``module`` is active, or if that is None, no version is, for ``reason``."""

    module_id: str
    module: BuiltModule | None = None
    reason: str = ""
    only_if_owned: bool = False  #: whether to leave a module active that this deployment has never activated


@dataclass(frozen=True, kw_only=True)
class LedgerView(GovernanceView):
    """The state of one module in the ledger, compared with its target. An empty version means inactive."""

    active_version: str
    switch_height: int  #: the height of the module's last activation or deactivation; 0 for the genesis
    desired_version: str
    changes: dict[str, Value]  #: the change set that reaches the target; empty if it is reached
    missing_pieces: list[Payload]
    followed: ProposalRecord | None  #: the proposal that the checkpoint names, in any state
    preconditions: list[Value]  #: the records that can change the result of a dry run without changing ``base``


async def read_registry(client: GatewayClient, module_id: str, version: str) -> RegistryRecord:
    """Read the registration of a version. Raise NotFound if it has none."""
    record = await read_record(client, RegistryRecord, module_id, version)
    if record is None:
        raise NotFound(f"version {version} of module {module_id} is not registered")
    return record


async def read_module(client: GatewayClient, module_id: str, version: str, *, is_script: bool = False) -> BuiltModule:
    """Read the code and the manifest of a version that is active, or that is the target of a rollback."""
    record = await read_registry(client, module_id, version)
    return BuiltModule(await client.blob(str(record.manifest["wasm_hash"])), record.manifest, is_script)


async def read_ledger(client: GatewayClient, target: Target, *, followed: int) -> LedgerView | None:
    """Read the state of a module. Return None if a proposal was applied meanwhile, so that the parts may not match."""
    governance = await read_governance(client)
    active = await read_record(client, ActiveRecord, target.module_id)
    previous = await read_record(client, PreviousRecord, target.module_id)
    module, version = target.module, ""
    changes: dict[str, Value] = {}
    pieces: list[Payload] = []
    preconditions: list[Value] = []
    if module is not None:
        version = await choose_version(client, module.manifest, is_placeholder=module.is_script)
        if active is None or active.version != version:
            changes = await build_changes(client, {**module.manifest, "version": version}, activate=True)
            manifest = parse_manifest(module.manifest)
            artifact = await read_record(client, ArtifactRecord, manifest.wasm_hash)
            if artifact is None or not artifact.complete:
                pieces = split_artifact(module.code)[0 if artifact is None else artifact.received :]
            keys = [RulesRecord.key(), *map(CapabilityRecord.key, manifest.required_caps)]
            preconditions = [await read_value(client, key) for key in keys]
    elif active is not None:
        changes = {"deactivate": [{"module_id": target.module_id, "reason": target.reason}]}
    view = LedgerView(
        **vars(governance),
        active_version="" if active is None else active.version,
        switch_height=0 if previous is None else previous.tick,
        desired_version=version,
        changes=changes,
        missing_pieces=pieces,
        followed=await read_record(client, ProposalRecord, followed) if followed else None,
        preconditions=preconditions,
    )
    return view if await read_base(client) == view.base else None
