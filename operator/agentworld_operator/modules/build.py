"""Run the build of a module in a pod, and store its result. The pod's output is untrusted data."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from functools import partial

from agentworld_control import conditions as reasons
from agentworld_control.modules.build import (
    MAX_OUTPUT_BYTES,
    BuildFailed,
    BuiltModule,
    NoBuildOutput,
    decode_build_output,
    encode_build_output,
)
from agentworld_control.modules.checkpoint import requests_rebuild, revision_of
from agentworld_control.proposals.status import Blocked
from agentworld_core.dataclass import dataclass
from agentworld_core.manifests.module_spec import REAPPLY_ANNOTATION
from agentworld_core.manifests.resources import World, WorldModule
from agentworld_operator.errors import KubernetesError
from agentworld_operator.modules import build_pod
from agentworld_operator.modules.store import ModuleStore, files_config_map, module_metadata
from agentworld_operator.plan.pod_state import BUILD_CONTAINER, phase_of
from agentworld_operator.reconcile.context import Context
from agentworld_operator.resources.module_records import MODULE_WORLD_LABEL
from agentworld_operator.resources.objects import Object, digest_of, is_deleting, label, name_of
from agentworld_operator.resources.status import milliseconds_of
from agentworld_util.clock import timestamp

log = logging.getLogger(__name__)

MAX_BUILDS = 2
"""The number of build pods that one World may run at a time."""

MAX_STORED_BYTES = 1_000_000
"""The size limit of an encoded build. It leaves room for the rest of the record in a Secret of 1 MiB."""

RETRY_MS = 120_000
"""The delay before a build is repeated whose pod failed, for example because it was evicted."""


@dataclass(frozen=True, kw_only=True)
class ModuleBuild:
    """The build of one source of a WorldModule."""

    context: Context
    store: ModuleStore
    world: World
    module: WorldModule
    files: Mapping[str, bytes]
    source_hash: str

    @property
    def _module_id(self) -> str:
        return self.module.spec.module_id

    @property
    def revision(self) -> str:
        """The revision to deploy. A request outlasts its annotation, which Flux may remove during the build."""
        requested, stored = revision_of(self.module, self.source_hash), self.store.record(self._module_id).revision
        return stored if requested == self.source_hash and stored.startswith(requested) else requested

    async def advance(self) -> BuiltModule | Blocked:
        """Return the built module, or else start or check its build and return the state of that."""
        record = self.store.record(self._module_id)
        is_built = record.source_hash == self.source_hash
        if is_built and requests_rebuild(self.module, checkpoint=record.checkpoint, built_revision=record.revision):
            await self.store.update_record(self._module_id, revision=self.revision, rebuild="true")
        elif is_built and not record.rebuild:
            try:
                return decode_build_output(record.build, self._module_id)
            except BuildFailed as error:
                log.warning("rebuilding the corrupt Secret %s: %s", self.store.record_name(self._module_id), error)
        desired = self._create_pod(record.failed_build)
        if record.failed_build != name_of(desired):
            return await self._run(desired)
        if record.retry_time and milliseconds_of(record.retry_time) <= self.context.now_ms():
            result = await self._run(desired)
            # The failure stays in the status during a retry, which is likely to fail in the same way.
            if isinstance(result, BuiltModule) or result.stalled:
                return result
        return _failed(record.failure)

    async def replace_result(self, module: BuiltModule) -> None:
        """Store an earlier build of the same source in place of this one."""
        await self.store.update_record(self._module_id, build=encode_build_output(module))

    def _create_pod(self, failed_build: str) -> Object:
        """Return the desired build pod. A new value of the reapply annotation gives it a new name.

        The removal of the annotation requests nothing, so a running or failed build of the same inputs stays current.
        """
        image = self.context.settings.image
        create = partial(build_pod.create_build_pod, self.world, self.module, source_hash=self.source_hash, image=image)
        if value := self.module.metadata.annotations.get(REAPPLY_ANNOTATION):
            return create(request=f"-{digest_of(value)[:8]}")
        prefix = name_of(create())
        names = [*(name for name, pod in self.store.pods.items() if not is_deleting(pod)), failed_build]
        return create(request=next((name.removeprefix(prefix) for name in names if name.startswith(prefix)), ""))

    async def _run(self, desired: Object) -> BuiltModule | Blocked:
        pod = self.store.pods.get(name_of(desired))
        if pod is None:
            return await self._start(desired)
        if is_deleting(pod):
            return build_pod.describe_deletion(pod, now_ms=self.context.now_ms())
        phase = phase_of(pod)
        try:
            if phase == "Succeeded":
                return await self._collect(pod)
            if phase == "Failed" or self._is_overdue(pod):
                return await self._record_failure(pod, build_pod.describe_failure(self.world, pod), retry=True)
        except KubernetesError:
            # The pod has the only copy of the result. Without it, the build would repeat while a policy refuses writes.
            self.store.keep(name_of(pod))
            raise
        self.store.keep(name_of(pod))
        return build_pod.describe_progress(self.world, pod)

    def _is_overdue(self, pod: Object) -> bool:
        """Return whether a pod has passed its deadline, which Kubernetes enforces only once the pod is scheduled."""
        age_ms = self.context.now_ms() - milliseconds_of(pod["metadata"].get("creationTimestamp"))
        return age_ms > build_pod.DEADLINE_SECONDS * 1000

    async def _start(self, desired: Object) -> Blocked:
        if len([pod for pod in self.store.pods.values() if not is_deleting(pod)]) >= MAX_BUILDS:
            return Blocked(reason=reasons.BUILDING, message="waiting for other builds of this World to finish")
        # If a quota has no room for the record, fail now. Otherwise each result would be lost and built again.
        await self.store.update_record(self._module_id)
        shared_objects = [build_pod.create_build_account(self.world)]
        if self.world.spec.network.network_policy:
            shared_objects.append(build_pod.create_build_policy(self.world))
        for shared in shared_objects:
            live = await self.context.kube.get(shared["kind"], self.world.metadata.namespace, name_of(shared))
            if live is not None and label(live, MODULE_WORLD_LABEL) != self.world.name:
                message = f"the build needs the name of the foreign {live['kind']} {name_of(live)}. Rename that object"
                return Blocked(reason=reasons.RECONCILE_FAILED, message=message)
            await self.context.kube.apply(self.store.given.stamp(shared))
        metadata = module_metadata(self.world.metadata, name_of(desired), self._module_id)
        await self.store.ensure(self.store.given.stamp(files_config_map(metadata, self.files)))
        try:
            await self.store.ensure(desired)
        except KubernetesError as error:
            if not error.is_rejection:
                raise
            log.info("retrying pod %s with the resources of a node: %s", name_of(desired), error)
            await self.store.ensure(build_pod.with_node_resources(self.world, desired))
        return build_pod.describe_progress(self.world, desired)

    async def _collect(self, pod: Object) -> BuiltModule | Blocked:
        """Read the result from the log of a finished pod, and store it."""
        try:
            output = await self.context.kube.read_log(
                self.world.metadata.namespace, name_of(pod), container=BUILD_CONTAINER, limit=MAX_OUTPUT_BYTES
            )
        except KubernetesError as error:
            message = f"failed to read the log of the build pod: {error}"
            if error.is_rejection or self._is_overdue(pod):
                return await self._record_failure(pod, message, retry=True)
            self.store.keep(name_of(pod))
            return Blocked(reason=reasons.BUILDING, message=message)
        try:
            built = decode_build_output(output, self._module_id)
        except BuildFailed as error:
            return await self._record_failure(pod, str(error), retry=isinstance(error, NoBuildOutput))
        encoded = encode_build_output(built)
        if len(encoded) > MAX_STORED_BYTES:
            message = (
                f"the built module needs {len(encoded)} bytes of storage, but the limit is {MAX_STORED_BYTES}. Make it"
                " smaller, or publish it with `agentworld module publish`"
            )
            return await self._record_failure(pod, message, retry=False)
        await self.store.update_record(
            self._module_id,
            source_hash=self.source_hash,
            build=encoded,
            revision=self.revision,
            rebuild="",
            failed_build="",
            failure="",
            retry_time="",
        )
        return built

    async def _record_failure(self, pod: Object, message: str, *, retry: bool) -> Blocked:
        failure, retry_time = message[: reasons.MAX_MESSAGE_LENGTH], ""
        if retry:
            failure = f"{failure.rstrip('.')}. The build is retried every {RETRY_MS // 1000} s"
            retry_time = timestamp(self.context.now_ms() + RETRY_MS)
        await self.store.update_record(
            self._module_id, failed_build=name_of(pod), failure=failure, retry_time=retry_time
        )
        return _failed(failure)


def _failed(message: str) -> Blocked:
    return Blocked(reason=reasons.BUILD_FAILED, message=message, stalled=True)
