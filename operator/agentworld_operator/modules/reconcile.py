"""Reconcile of all WorldModules of one World.

Each module goes through three steps: read the source, build it (``build``), and deploy the result with
``agentworld_control.modules``. Like the World's reconcile, this one is level-triggered and may be killed at any write.
The modules take turns, because they sign as the same agents. The failure of one does not stop the others.
"""

from __future__ import annotations

import asyncio
import dataclasses
import functools
import gzip
import logging
import textwrap
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

from agentworld_control import conditions as reasons
from agentworld_control.modules.build import BuiltModule, download_files, source_hash
from agentworld_control.modules.deploy import deactivate_module, deploy_module
from agentworld_control.modules.naming import choose_module_id
from agentworld_control.modules.observed import ObservedModules
from agentworld_control.modules.plan import Deployment
from agentworld_control.modules.status import (
    degraded_conditions,
    describe_deployment,
    module_fields,
    ready_condition,
    security_conditions,
    version_of_source,
)
from agentworld_control.proposals.serving import GatewayWait, wait_for_gateways, was_served
from agentworld_control.proposals.status import SUSPENDED_REASONS, Blocked
from agentworld_control.proposals.step import run_step, waiting_for_quorum
from agentworld_core.errors import AgentWorldError
from agentworld_core.manifests.fields import InvalidManifest
from agentworld_core.manifests.module_spec import MANUAL
from agentworld_core.manifests.resources import World, WorldModule, parse_manifest
from agentworld_core.manifests.statuses import WorldModuleStatus
from agentworld_operator.errors import KubernetesError, WriteBlocked, describe_error
from agentworld_operator.modules.build import ModuleBuild
from agentworld_operator.modules.store import ModuleStore, files_config_map, module_metadata
from agentworld_operator.plan.defaults import world_with_defaults
from agentworld_operator.reconcile.context import Context
from agentworld_operator.reconcile.events import WARNING, EventRecord, condition_of, post_event, proposal_events
from agentworld_operator.reconcile.governed import (
    FOLLOW_UP_SECONDS,
    RETRY_SECONDS,
    describe_failure,
    is_in_grace,
    list_resources,
    needs_help,
    parse_running_world,
    wait_seconds,
    warning_events,
)
from agentworld_operator.reconcile.last_valid import read_active_world
from agentworld_operator.reconcile.ledger_access import LedgerAccess, connect_to_ledger, poll_gateways
from agentworld_operator.reconcile.report import degraded_reason_of, write_status
from agentworld_operator.resources.objects import Object, digest_of, files_of, metadata_of, name_of
from agentworld_operator.resources.status import fit_to_schema, without_empty
from agentworld_operator.status.kstatus import status_with_progress
from agentworld_operator.status.proposals import progress_of
from agentworld_util.text import listing

log = logging.getLogger(__name__)

MAX_CONFIG_MAP_BYTES = 1024 * 1024
"""The API server's limit for the total size of a ConfigMap's entries."""


async def reconcile_modules(
    context: Context, namespace: str, *, world_name: str, access: LedgerAccess | None
) -> float | None:
    """Bring the modules of one World as close to their WorldModules as is possible now, and write their statuses.

    Return the delay in seconds until the next run, or None if the modules can wait for a change.
    """
    resources = await list_resources(context.kube, "WorldModule", namespace=namespace, world_name=world_name)
    if resources is None:
        return None
    raw_world = await read_active_world(context, namespace, world_name)
    world = parse_running_world(raw_world, world_name)
    if isinstance(world, Blocked):
        for raw in resources:
            module = _parse_module(raw)
            await report_module(context, raw, module if isinstance(module, Blocked) else world)
        return RETRY_SECONDS if resources and is_in_grace(world) else None
    assert raw_world is not None
    if access is not None and access.world_uid != world.metadata.uid:
        access = None
    return await _Reconcile(context, raw_world, world=world, access=access).run(resources)


class _Reconcile:
    """One reconcile of the modules of a World that is neither paused, hibernated nor invalid."""

    def __init__(self, context: Context, raw_world: Object, *, world: World, access: LedgerAccess | None):
        self._context = context
        self._raw_world = raw_world
        defaults = context.settings.world_defaults
        self._world = world_with_defaults(world, defaults, raw_world)
        self._access = access
        self._store = ModuleStore(context.kube, metadata_of(raw_world), given=defaults.metadata_for(raw_world))
        self._module_ids: dict[str, str] = {}  # by the name of the WorldModule

    async def run(self, resources: Sequence[Object]) -> float | None:
        """Deactivate the modules whose resource is gone, deploy the others, and clean up."""
        await self._store.load(has_resources=bool(resources))
        owners: dict[str, str] = {}
        for raw in sorted(resources, key=self._rank):
            module_id = choose_module_id(raw, deployed=self._store.deployed_by(name_of(raw)))
            self._module_ids[name_of(raw)] = module_id
            owners.setdefault(module_id, name_of(raw))
        deleted_ids = [module_id for module_id in self._store.recorded_ids if module_id not in owners]
        delays = [await self._isolate(self._remove(module_id)) for module_id in deleted_ids]
        for raw in resources:
            owner = owners[self._module_ids[name_of(raw)]]
            delays.append(await self._isolate(self._reconcile(raw, owner), raw))
        await self._store.delete_unused()
        return min(filter(None, delays), default=None)

    def _rank(self, raw: Object) -> tuple[bool, str, str]:
        """Return the sort key for duplicates: the resource that has deployed the module wins, or else the oldest."""
        return not self._store.deployed_by(name_of(raw)), raw["metadata"]["creationTimestamp"], name_of(raw)

    async def _isolate(self, work: Awaitable[float | None], raw: Object | None = None) -> float | None:
        """Run the work for one module and return its requeue delay. Report a failure in the status of ``raw``."""
        try:
            return await work
        except WriteBlocked:
            raise
        except Exception as error:
            is_internal = not isinstance(error, AgentWorldError)
            log.warning("%s: failed to reconcile a module: %s", self, describe_error(error), exc_info=is_internal)
            failure = describe_failure(error)
        if raw is not None:
            try:
                await self._report(raw, failure)
            except KubernetesError as error:
                log.warning("%s: failed to write the status of WorldModule %s: %s", self, name_of(raw), error)
        return RETRY_SECONDS

    def __str__(self) -> str:
        return f"world {self._world.metadata.namespace}/{self._world.name}"

    async def _report(
        self,
        raw: Object,
        outcome: Deployment | Blocked,
        *,
        source_hash: str = "",
        download: str = "",
        wait: GatewayWait | None = None,
    ) -> None:
        await report_module(
            self._context,
            raw,
            outcome,
            source_hash=source_hash,
            download=download,
            module_id=self._module_ids[name_of(raw)],
            observed=None if self._access is None else self._access.modules,
            wait=wait,
        )

    async def _reconcile(self, raw: Object, owner: str) -> float | None:
        """Build and deploy one WorldModule, write its status, and return its requeue delay."""
        build = await self._prepare_build(raw, owner)
        if isinstance(build, Blocked):
            await self._report(raw, build)
            return None if build.stalled else RETRY_SECONDS
        built = await build.advance()
        if isinstance(built, Blocked):
            if self._store.record(build.module.spec.module_id).retry_time:
                built = dataclasses.replace(built, stalled=False)  # the pod has failed, and the next one may succeed
            await self._report(raw, built)
            return _requeue_seconds(built)
        previous = raw.get("status") or {}
        deploy = functools.partial(
            deploy_module,
            module=built,
            manual=build.module.spec.approval == MANUAL,
            revision=build.revision,
            save_build=build.replace_result,
            known_version=version_of_source(previous, build.source_hash),
        )
        await self._store.adopt_record(built.module_id, resource=name_of(raw))
        outcome = await self._run_on_ledger(built.module_id, deploy)
        download = ""
        if isinstance(outcome, Deployment) and outcome.needs_download:
            download = await self._offer_download(built)
        wait = None
        if isinstance(outcome, Deployment) and outcome.is_done and not was_served(outcome.since_height, previous):
            gateways = await poll_gateways(self._context, self._access)
            wait = wait_for_gateways(outcome.since_height, gateways, previous=previous, now_ms=self._context.now_ms())
        await self._report(raw, outcome, source_hash=build.source_hash, download=download, wait=wait)
        return _requeue_seconds(outcome) if wait is None else wait_seconds(wait)

    async def _prepare_build(self, raw: Object, owner: str) -> ModuleBuild | Blocked:
        """Validate a WorldModule and read its source. ``owner`` names the resource that manages its module."""
        module = _parse_module(raw)
        if isinstance(module, Blocked):
            return module
        spec = dataclasses.replace(module.spec, module_id=self._module_ids[module.name])
        module = dataclasses.replace(module, spec=spec)
        if owner != module.name:
            message = f"WorldModule {owner} already manages module {module.spec.module_id}. Delete one of the two"
            return Blocked(reason=reasons.DUPLICATE_MODULE, message=message)
        name, entry = module.spec.source.config_map_ref.name, module.spec.source.entry
        config_map = await self._context.kube.get("ConfigMap", module.metadata.namespace, name)
        if config_map is None:
            message = (
                f"ConfigMap {name} does not exist. Create it, or correct spec.source.configMapRef.name. If kustomize"
                " adds a hash to its name, declare this field in a nameReference configuration"
            )
            return Blocked(reason=reasons.SOURCE_MISSING, message=message)
        files = files_of(config_map)
        if entry not in files:
            keys = listing(sorted(files)) if files else "none"
            message = f"ConfigMap {name} has no key {entry} (its keys: {keys}). Add it, or correct spec.source.entry"
            return Blocked(reason=reasons.SOURCE_MISSING, message=message)
        return ModuleBuild(
            context=self._context,
            store=self._store,
            world=self._world,
            module=module,
            files=files,
            source_hash=source_hash(files, entry, module.spec.parameters),
        )

    async def _run_on_ledger(self, module_id: str, step: Callable[..., Awaitable[Deployment]]) -> Deployment | Blocked:
        """Call a deployment step with a node client, the governance keys and the module's checkpoint."""
        access = self._access
        client = None if access is None else await connect_to_ledger(self._context, access)
        if access is None or client is None:
            return waiting_for_quorum(self._world)

        async def save(checkpoint: str) -> None:
            await self._store.update_record(module_id, genesis_hash=access.genesis_hash, checkpoint=checkpoint)

        record = self._store.record(module_id)
        checkpoint = record.checkpoint if record.genesis_hash == access.genesis_hash else ""
        return await run_step(step(client, signers=access.signers, checkpoint=checkpoint, save=save), self._world)

    async def _offer_download(self, built: BuiltModule) -> str:
        """Store a built module for the holders of offline keys, and return the command that fetches it."""
        world, files = self._world.metadata, download_files(built)
        name = f"{world.name}.built.{built.module_id}.{digest_of(self._store.record(built.module_id).build)}"
        entries, suffix, decode = files, "", "base64 -d"
        if sum(map(len, files.values())) > MAX_CONFIG_MAP_BYTES:
            # Compressed, the files always fit: the record holds them in a smaller space, compressed and in base64.
            suffix, decode = ".gz", "base64 -d | gunzip"
            entries = {file + suffix: await asyncio.to_thread(gzip.compress, data, 6) for file, data in files.items()}
        await self._store.ensure(files_config_map(module_metadata(world, name, built.module_id), entries))
        get = f"kubectl get configmap {name} -n {world.namespace}"
        paths = {file: (file + suffix).replace(".", r"\.") for file in files}
        return " && ".join(f"{get} -o 'jsonpath={{.binaryData.{paths[file]}}}' | {decode} > {file}" for file in files)

    async def _remove(self, module_id: str) -> float | None:
        """Deactivate a module whose WorldModule has been deleted, and then delete its record."""
        record, access = self._store.record(module_id), self._access
        is_other_world = access is not None and access.genesis_hash not in ("", record.genesis_hash)
        if not record.genesis_hash or is_other_world:
            await self._store.delete_record(module_id)  # the resource has deployed nothing to this world
            return None
        outcome = await self._run_on_ledger(module_id, functools.partial(deactivate_module, module_id=module_id))
        state = outcome.message if isinstance(outcome, Blocked) else describe_deployment(outcome)
        notice = f"the WorldModule of module {module_id} was deleted: {state}"
        if isinstance(outcome, Deployment) and outcome.is_done:
            await post_event(self._context, self._raw_world, EventRecord(outcome.reason, notice))
            await self._store.delete_record(module_id)
        elif notice != record.notice and outcome.reason != reasons.DEPLOYING:
            event = EventRecord(reasons.DEACTIVATION_PENDING, notice, type=WARNING)
            await post_event(self._context, self._raw_world, event)
            await self._store.update_record(module_id, notice=notice)
        return _requeue_seconds(outcome)


def _parse_module(raw: Object) -> WorldModule | Blocked:
    try:
        module = parse_manifest(raw)
    except InvalidManifest as error:
        return Blocked(reason=reasons.INVALID_SPEC, message=str(error), stalled=True)
    assert isinstance(module, WorldModule)
    return module


def _requeue_seconds(outcome: Deployment | Blocked) -> float | None:
    """Return the delay until a module's next turn. A finished one needs none, because the nodes report drift."""
    if isinstance(outcome, Deployment) and outcome.is_done:
        return None
    return FOLLOW_UP_SECONDS if outcome.reason in (reasons.BUILDING, reasons.DEPLOYING) else RETRY_SECONDS


async def report_module(
    context: Context,
    stored: Object,
    outcome: Deployment | Blocked,
    *,
    source_hash: str = "",
    download: str = "",
    module_id: str = "",
    observed: ObservedModules | None = None,
    wait: GatewayWait | None = None,
) -> None:
    """Write the status of a WorldModule if it has changed. ``download`` is the command that fetches its build."""
    previous = stored.get("status") or {}
    status = module_fields(
        outcome, previous, source_hash=source_hash, module_id=module_id, observed=observed, wait=wait
    )
    ready = ready_condition(outcome, download=download, wait=wait)
    conditions = [ready, *degraded_conditions(status, previous, module_id=module_id, observed=observed)]
    conditions += security_conditions(status)
    progress = progress_of(ready, is_stopped=ready.reason in SUSPENDED_REASONS, is_stalled=needs_help(outcome, wait))
    status |= status_with_progress(stored, conditions, progress, now_ms=context.now_ms())
    status["summary"] = _summarize(status)
    events = [*proposal_events(previous, status), *_failure_events(previous, status), *warning_events(previous, status)]
    await write_status(context, stored, fit_to_schema(WorldModuleStatus, status), events)


def _failure_events(previous: Mapping[str, Any], status: Mapping[str, Any]) -> list[EventRecord]:
    """Return an Event if the rules of a version have started to fail. Further failures only change the condition."""
    was_failing = degraded_reason_of(previous) and previous.get("version") == status.get("version")
    if was_failing or not degraded_reason_of(status):
        return []
    return [EventRecord(reasons.RULES_FAILING, str(condition_of(status, reasons.DEGRADED)["message"]), type=WARNING)]


def _summarize(status: Mapping[str, Any]) -> dict[str, str]:
    """Return the values for the columns of ``kubectl get``, which cannot shorten a field itself."""
    first, *others = status.get("forClients") or [""]
    changes = textwrap.shorten(first, 48, placeholder="...")
    if others:
        changes += f" (+{len(others)} more)"
    return without_empty({"sourceHash": status.get("sourceHash", "")[:12], "forClients": changes})
