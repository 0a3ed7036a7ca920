"""Bring a module to its desired state through governance: upload, propose, dry-run, approve and apply.

The deployment is level-based. Each round reads the ledger, plans, stores the checkpoint and submits actions. A call can
therefore be cancelled at any point, and the next call continues. A call that has nothing to do writes nothing.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace

from agentworld_client.gateway import GatewayClient
from agentworld_client.governance.client import SHADOW_FAILED, check_secrets, read_record
from agentworld_client.governance.disclosure import SecretsDisclosed
from agentworld_client.governance.proposal_diff import changes_for_clients
from agentworld_control.conditions import DRIFTED, DRY_RUN_FAILED
from agentworld_control.modules.build import BuiltModule
from agentworld_control.modules.checkpoint import Checkpoint, is_same_revision, parse_checkpoint
from agentworld_control.modules.ledger import LedgerView, Target, read_ledger, read_module, read_registry
from agentworld_control.modules.plan import Deployment, plan_deployment
from agentworld_control.proposals.plan import Action, attempt_fingerprint
from agentworld_control.proposals.submit import Submitter
from agentworld_core.errors import Busy
from agentworld_core.signing import Ed25519Signer
from agentworld_core.world.modules.provenance import have_same_source
from agentworld_core.world.modules.state_records import APPLIED, ActiveRecord, PreviousRecord, ProposalRecord

AGENT_PREFIX = "deploy-"
DELETED = "its WorldModule was deleted"
MAX_ROUNDS = 12
MAX_CLIENT_CHANGES = 32
_MAX_LINE_LENGTH = 256

Save = Callable[[str], Awaitable[object]]


async def deploy_module(
    client: GatewayClient,
    module: BuiltModule,
    *,
    signers: Sequence[Ed25519Signer],
    manual: bool = False,
    revision: str = "",
    checkpoint: str = "",
    save: Save | None = None,
    prefix: str = AGENT_PREFIX,
    save_build: Callable[[BuiltModule], Awaitable[object]] | None = None,
    known_version: str = "",
) -> Deployment:
    """Activate a module, or get as close as the governance keys in ``signers`` allow. With ``manual``, never approve.

    ``checkpoint`` is the text that was last passed to ``save``, which must store it durably. Drift and a rejection stop
    the deployment until ``revision`` changes. Errors of the gateway are raised, and refusals are part of the result.

    With ``save_build``, an earlier build of the same revision takes the place of ``module``, and is passed to that
    function. See ``find_lost_build``, which also explains ``known_version``.
    """
    if save_build is not None:
        lost = await find_lost_build(
            client, module, revision=revision, checkpoint=parse_checkpoint(checkpoint), known_version=known_version
        )
        if lost is not None:
            module = replace(lost, warnings=module.warnings)
            await save_build(module)
    target = Target(module_id=module.module_id, module=module)
    revision = f"{module.manifest['wasm_hash']!s}/{revision}"
    state = await _converge(
        client, target, signers=signers, manual=manual, revision=revision, stored=checkpoint, save=save, prefix=prefix
    )
    return replace(state, build_warnings=module.warnings)


async def deactivate_module(
    client: GatewayClient,
    module_id: str,
    *,
    signers: Sequence[Ed25519Signer],
    reason: str = DELETED,
    only_if_owned: bool = True,
    checkpoint: str = "",
    save: Save | None = None,
    prefix: str = AGENT_PREFIX,
) -> Deployment:
    """Deactivate a module, and reject the open proposals that ``signers`` have made for it. Its data is kept.

    With ``only_if_owned``, the module stays active unless ``checkpoint`` shows that the caller's code has been active.
    ``checkpoint`` and ``save`` work as in ``deploy_module``.
    """
    target = Target(module_id=module_id, reason=reason, only_if_owned=only_if_owned)
    return await _converge(
        client, target, signers=signers, manual=False, revision="inactive", stored=checkpoint, save=save, prefix=prefix
    )


async def _converge(
    client: GatewayClient,
    target: Target,
    *,
    signers: Sequence[Ed25519Signer],
    manual: bool,
    revision: str,
    stored: str,
    save: Save | None,
    prefix: str,
) -> Deployment:
    submitter = Submitter(client, signers, prefix=prefix)
    helpers = submitter.helpers
    checkpoint = await _load_checkpoint(client, stored, revision=revision)
    submitted: list[Sequence[Action]] = []
    for _ in range(MAX_ROUNDS):
        view = await read_ledger(client, target, followed=checkpoint.proposal)
        if view is None:
            continue
        plan = plan_deployment(target, view, checkpoint=checkpoint, helpers=helpers, prefix=prefix, manual=manual)
        checkpoint = plan.checkpoint
        if view.changes and checkpoint.compared_base != view.base and plan.deployment.reason != DRIFTED:
            lines = await changes_for_clients(client, view.changes, code=target.module.code if target.module else b"")
            checkpoint = replace(checkpoint, for_clients=_shorten(lines), compared_base=view.base)
        built_by, checkpoint = await _find_release(client, target, view, checkpoint)
        if checkpoint.encode() != stored:
            stored = checkpoint.encode()
            if save is not None:
                await save(stored)
        if plan.actions and target.module and (disclosure := await _find_disclosure(client, view, target.module)):
            failed = replace(plan.deployment, reason=DRY_RUN_FAILED, code=SHADOW_FAILED, detail=disclosure)
            plan = replace(plan, deployment=failed, actions=())
        # The same plan comes up again if the node that answered has not yet seen the block with these actions.
        if not plan.actions or plan.actions in submitted:
            for_clients = () if plan.deployment.reason == DRIFTED else checkpoint.for_clients
            state = replace(plan.deployment, built_by=built_by, proposal=checkpoint.proposal)
            return replace(state, for_clients=for_clients, checkpoint=stored)
        submitted.append(plan.actions)
        checkpoint = replace(checkpoint, refused_attempt="", refusal_code="", refusal="")
        if refusal := await submitter.submit(plan.actions, world_id=view.world_id):
            attempt = attempt_fingerprint(view, plan.actions, view.preconditions)
            checkpoint = replace(checkpoint, refused_attempt=attempt, refusal_code=refusal.code, refusal=str(refusal))
    raise Busy(f"other proposals kept interrupting the deployment of {target.module_id}", remedy="try again later")


async def _find_disclosure(client: GatewayClient, view: LedgerView, module: BuiltModule) -> str:
    """Return the error and its remedy if the module would publish stored secrets, or else an empty string."""
    try:
        await check_secrets(client, view.changes, code=module.code)
    except SecretsDisclosed as error:
        return str(error)
    return ""


async def _find_release(
    client: GatewayClient, target: Target, view: LedgerView, checkpoint: Checkpoint
) -> tuple[str, Checkpoint]:
    """Return the release that has built the active code, and a checkpoint that saves reading the code again."""
    if target.module is None or not view.active_version:
        return "", checkpoint
    if not view.changes:
        return target.module.built_by, checkpoint
    if checkpoint.inspected_version != view.active_version:
        active = await read_module(client, target.module_id, view.active_version)
        checkpoint = replace(checkpoint, inspected_version=view.active_version, inspected_release=active.built_by)
    return checkpoint.inspected_release, checkpoint


async def _load_checkpoint(client: GatewayClient, stored: str, *, revision: str) -> Checkpoint:
    """Return the stored checkpoint of ``revision``, or a new one that keeps only the ownership of the module."""
    previous = parse_checkpoint(stored)
    if is_same_revision(previous.revision, revision):
        return previous
    # The proposal may have been applied after the checkpoint was stored.
    proposal = await read_record(client, ProposalRecord, previous.proposal) if previous.proposal else None
    was_applied = proposal is not None and (proposal.tick, proposal.state) == (previous.proposal_height, APPLIED)
    was_active = previous.active_since is not None or was_applied
    return Checkpoint(revision=revision, owns_module=previous.owns_module or was_active)


def _shorten(lines: list[str]) -> tuple[str, ...]:
    if len(lines) > MAX_CLIENT_CHANGES:
        lines = [*lines[: MAX_CLIENT_CHANGES - 1], f"and {len(lines) - MAX_CLIENT_CHANGES + 1} more changes"]
    return tuple(line[:_MAX_LINE_LENGTH] for line in lines)


async def find_lost_build(
    client: GatewayClient, module: BuiltModule, *, revision: str, checkpoint: Checkpoint, known_version: str
) -> BuiltModule | None:
    """Return the earlier build of this revision of the source, or None if ``module`` is the one to deploy.

    ``known_version`` is the version that the status of the resource attributes to this source, if any.

    Another release builds the same source to other code. A control plane that has lost its stored build, for example
    in a restore, must build again. Deploying the result would change the rules although no user has asked for that.
    """
    code_hash = checkpoint.revision.partition("/")[0]
    is_new_revision = code_hash and not is_same_revision(checkpoint.revision, f"{code_hash}/{revision}")
    if is_new_revision or code_hash == module.manifest["wasm_hash"]:
        return None
    active = await read_record(client, ActiveRecord, module.module_id)
    if code_hash:
        # After a change by hand, the build is the target of a rollback.
        for record in (active, await read_record(client, PreviousRecord, module.module_id)):
            if record is not None and record.version and await _read_hash(client, module, record.version) == code_hash:
                return await read_module(client, module.module_id, record.version, is_script=module.is_script)
    elif active is not None and await _read_hash(client, module, active.version) != module.manifest["wasm_hash"]:
        found = await read_module(client, module.module_id, active.version, is_script=module.is_script)
        if active.version == known_version or (module.is_script and have_same_source(found.code, module.code)):
            return found
    return None


async def _read_hash(client: GatewayClient, module: BuiltModule, version: str) -> str:
    """Return the hash of a version's code, which saves the download of code that cannot be the lost build."""
    return str((await read_registry(client, module.module_id, version)).manifest["wasm_hash"])
