"""Build, deploy and deactivate the WorldModules of a local world.

A build takes seconds, and a deployment waits for blocks. Both run in a background task, so that the supervisor keeps
restarting nodes and answering commands. Each reconcile starts one pass over all modules, unless a pass is still
running. The modules take turns, because the same agents sign for all of them.

A status belongs to the manifest for which it was computed. Otherwise, ``apply --wait`` would report the success or the
build error of the previous source.
"""

from __future__ import annotations

import asyncio
import dataclasses
import functools
import logging
import shlex
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import cast

from agentworld_control import conditions as reasons
from agentworld_control.modules.build import BuildFailed, BuiltModule, NoBuildOutput, check_module_id, source_hash
from agentworld_control.modules.checkpoint import requests_rebuild, revision_of
from agentworld_control.modules.deploy import deactivate_module, deploy_module
from agentworld_control.modules.naming import choose_module_id
from agentworld_control.modules.observed import ObservedModules, find_undeclared, observe_modules
from agentworld_control.modules.plan import Deployment
from agentworld_control.modules.status import module_status, version_of_source
from agentworld_control.observed import ObservedWorld
from agentworld_control.proposals.serving import GatewayWait, wait_for_gateways
from agentworld_control.proposals.status import Blocked
from agentworld_control.proposals.step import find_suspension
from agentworld_core.manifests.module_spec import MANUAL
from agentworld_core.manifests.resources import WorldModule
from agentworld_supervisor.desired import DesiredState
from agentworld_supervisor.ledger_step import gateway_heights, run_on_ledger
from agentworld_supervisor.manifests import LoadedManifest
from agentworld_supervisor.module_store import ModuleStore
from agentworld_supervisor.status import ModuleState, WorldState, build_module_state
from agentworld_supervisor.world_dir import DEV_ORIGINS, WorldDir
from agentworld_util.clock import unix_ms
from agentworld_util.os_errors import as_agentworld_error

log = logging.getLogger(__name__)


class ModuleDeployer:
    """Keeps the modules of a world in line with the WorldModules in the state that ``declared`` returns."""

    def __init__(self, world_dir: WorldDir, declared: Callable[[], DesiredState]):
        self._world_dir = world_dir
        self._store = ModuleStore(world_dir)
        self._declared = declared
        self._task: asyncio.Task[None] | None = None
        # By module ID: the latest build with its revision, and the latest status with its manifest, if it has one.
        self._builds: dict[str, tuple[str, BuiltModule | Blocked]] = {}
        self._states: dict[str, tuple[LoadedManifest | None, ModuleState]] = {}
        self._assigned: tuple[DesiredState, dict[str, LoadedManifest]] | None = None
        self._observed: ObservedModules | None = None
        self._undeclared: tuple[str, ...] = ()

    def observe(self, world: ObservedWorld) -> None:
        """Take note of the modules that the nodes report as active."""
        self._observed = observe_modules(world.statuses)
        if self._observed is not None:
            managed = self._module_ids()
            found = find_undeclared(self._observed, world.topology.world, genesis=world.genesis, managed=managed)
            is_for_dev = not managed and (self._world_dir.folder / DEV_ORIGINS).exists()  # `dev` needs no manifests
            self._undeclared = () if is_for_dev else tuple(found)

    def start_pass(self, world: WorldState) -> None:
        """Start ``run_pass`` in the background, unless it is already running."""
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self.run_pass(world))

    async def close(self) -> None:
        """Cancel the running pass. The next supervisor resumes its work."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    def forget_undeclared(self) -> None:
        """Stop managing the modules that have no manifest, without deactivating them."""
        for module_id in self._store.module_ids():
            if module_id not in self._manifests():
                self._store.delete(module_id)

    def with_modules(self, world: WorldState) -> WorldState:
        """Add the statuses of the modules to the status of the world, which is settled only if they are too."""
        modules = tuple(self._current_state(module_id) for module_id in self._module_ids())
        are_settled = all(module.phase in ("Active", "Waiting") for module in modules)
        return dataclasses.replace(
            world,
            modules=modules,
            undeclared_modules=self._undeclared,
            may_have_secrets=self._may_have_secrets(modules),
            settled=world.settled and are_settled,
        )

    def _may_have_secrets(self, modules: Sequence[ModuleState]) -> bool:
        if self._observed is None:
            return True
        active = self._observed.active
        versions = {module_id: module.version for module_id, module in active.items()}
        is_pending = any(item.phase != "Active" or versions.get(item.module_id) != item.version for item in modules)
        return is_pending or any(module.hides for module in active.values())

    async def run_pass(self, world: WorldState) -> None:
        """Bring each module as close to its manifest as possible. An error becomes the status of that module."""
        for module_id in self._module_ids():
            item, before = self._manifests().get(module_id), self._current_state(module_id)
            try:
                await self._reconcile(module_id, item, world)
            except Exception as error:
                message = str(as_agentworld_error(error, "the deployment failed", path=self._world_dir.folder))
                if message != before.message:
                    log.exception("failed to deploy the module %s", module_id)
                failed = dataclasses.replace(before, phase="Stalled", reason=reasons.SUPERVISOR_FAILED, message=message)
                self._states[module_id] = item, failed

    def _manifests(self) -> dict[str, LoadedManifest]:
        """Return the manifests of the WorldModules by module ID. The IDs are chosen once for each desired state."""
        declared = self._declared()
        if self._assigned is None or self._assigned[0] is not declared:
            self._assigned = declared, self._assign_ids(declared.modules)
        return self._assigned[1]

    def _assign_ids(self, items: Sequence[LoadedManifest]) -> dict[str, LoadedManifest]:
        # A WorldModule keeps the module that it has deployed, unless another one now names that module.
        named = {choose_module_id(item.manifest): item.resource.name for item in items}
        records = {module_id: self._store.record(module_id) for module_id in self._store.module_ids()}
        owners = {module_id: named.get(module_id, item.name) for module_id, item in records.items() if item.checkpoint}
        manifests = {}
        for item in items:
            deployed = [module_id for module_id, owner in owners.items() if owner == item.resource.name]
            manifests[choose_module_id(item.manifest, deployed=deployed)] = item
        return manifests

    def _module_ids(self) -> list[str]:
        """Return the IDs of all managed modules. Deleted ones come first, so that they free their action kinds."""
        declared = self._manifests()
        return [*(module_id for module_id in self._store.module_ids() if module_id not in declared), *declared]

    def _current_state(self, module_id: str) -> ModuleState:
        item = self._manifests().get(module_id)
        state = ModuleState(name=item.resource.name if item else module_id, module_id=module_id)
        if module_id in self._states:
            computed_for, state = self._states[module_id]
            was_suspended = state.reason in (reasons.HIBERNATED, reasons.PAUSED)
            has_resumed = was_suspended and find_suspension(self._declared().world) is None
            if computed_for == item and not has_resumed:
                return state
        message = "the module is being built and deployed" if item else "the module is being deactivated"
        return dataclasses.replace(state, phase="Progressing", reason=reasons.DEPLOYING, message=message)

    async def _reconcile(self, module_id: str, item: LoadedManifest | None, world: WorldState) -> None:
        if item is None:
            deactivate = functools.partial(deactivate_module, module_id=module_id)
            outcome, wait = await self._step(module_id, world, step=deactivate)
            if isinstance(outcome, Deployment) and outcome.is_done and wait is None:
                self._store.delete(module_id)
                self._builds.pop(module_id, None)
                self._states.pop(module_id, None)
            else:
                self._report(module_id, None, outcome, wait=wait)
            return
        resource = cast("WorldModule", item.resource)
        resource = dataclasses.replace(resource, spec=dataclasses.replace(resource.spec, module_id=module_id))
        desired_hash = source_hash(item.files, resource.spec.source.entry, resource.spec.parameters)
        self._store.update(module_id, name=resource.name)
        built = await self._build(resource, item.files, desired_hash)
        if self._manifests().get(module_id) != item:
            return  # The user has replaced this source during its build, so it must not become active.
        if isinstance(built, Blocked):
            self._report(module_id, item, built)
            return

        async def save_build(module: BuiltModule) -> None:
            self._store.save_build(module, desired_hash)
            self._builds[module_id] = self._builds[module_id][0], module

        deploy = functools.partial(
            deploy_module,
            module=built,
            manual=resource.spec.approval == MANUAL,
            revision=revision_of(resource, desired_hash),
            save_build=save_build,
            known_version=version_of_source(self._store.record(module_id).status, desired_hash),
        )
        outcome, wait = await self._step(module_id, world, step=deploy)
        if isinstance(outcome, Deployment) and outcome.needs_download:
            self._store.save_download(built)
        self._report(module_id, item, outcome, desired_hash=desired_hash, wait=wait)

    async def _build(
        self, resource: WorldModule, files: Mapping[str, bytes], desired_hash: str
    ) -> BuiltModule | Blocked:
        """Return the built module or its build error. A stored build is replaced only on request."""
        # Imported lazily, so that a world without WorldModules does not load the WebAssembly engine.
        from agentworld_supervisor.module_build import build_source

        spec = resource.spec
        is_requested = requests_rebuild(resource, checkpoint=self._store.record(spec.module_id).checkpoint)
        revision = revision_of(resource, desired_hash) if is_requested else desired_hash
        built_revision, result = self._builds.get(spec.module_id, ("", None))
        if built_revision != revision:
            result = None if is_requested else self._store.load_build(spec.module_id, desired_hash)
        if result is None:
            try:
                result = await asyncio.to_thread(build_source, files, spec.source.entry, spec.parameters)
                self._store.save_build(check_module_id(result, spec.module_id), desired_hash)
            except NoBuildOutput:
                raise  # The source is not the cause, so the next pass tries again.
            except BuildFailed as error:
                result = Blocked(reasons.BUILD_FAILED, str(error), stalled=True)
        self._builds[spec.module_id] = revision, result
        return result

    async def _step(
        self, module_id: str, world: WorldState, *, step: Callable[..., Awaitable[Deployment]]
    ) -> tuple[Deployment | Blocked, GatewayWait | None]:
        """Call a deployment step with the module's checkpoint. Return its result, and the wait for the gateways."""

        async def save(checkpoint: str) -> None:
            self._store.update(module_id, checkpoint=checkpoint)

        record = self._store.record(module_id)
        step = functools.partial(step, checkpoint=record.checkpoint, save=save)
        outcome = await run_on_ledger(step, world, world_dir=self._world_dir, declared=self._declared())
        height = outcome.done_height if isinstance(outcome, Deployment) else None
        return outcome, wait_for_gateways(height, gateway_heights(world), previous=record.status, now_ms=unix_ms())

    def _report(
        self,
        module_id: str,
        item: LoadedManifest | None,
        outcome: Deployment | Blocked,
        *,
        desired_hash: str = "",
        wait: GatewayWait | None = None,
    ) -> None:
        record = self._store.record(module_id)
        download = f"cp {shlex.quote(str(self._store.download_dir(module_id)))}/* ."
        status = module_status(
            outcome,
            source_hash=desired_hash,
            generation=0,
            previous=record.status,
            now_ms=unix_ms(),
            download=download,
            module_id=module_id,
            observed=self._observed,
            wait=wait,
        )
        self._store.update(module_id, status=status)
        self._states[module_id] = item, build_module_state(record.name, module_id, status=status)
