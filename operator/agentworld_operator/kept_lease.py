"""A Kubernetes Lease that this operator competes for.

The algorithm is that of a world's leader. It measures expiry on the local clock only, and so does not depend on
synchronized clocks.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections.abc import AsyncIterator, Callable, Mapping

from agentworld_core.ordering.lease import LeaseKeeper, LeaseTimings, LeaseWrite, lease_spec, parse_lease_record
from agentworld_operator.errors import Conflict, KubernetesError
from agentworld_operator.kube import KubernetesApi
from agentworld_operator.resources.given_metadata import GivenMetadata
from agentworld_operator.resources.objects import MANAGER, Object, annotation
from agentworld_util.clock import lease_time

TIMINGS = LeaseTimings(duration_ms=20_000, renew_deadline_ms=14_000, retry_period_ms=4_000)
RETRY_SECONDS = TIMINGS.retry_period_ms / 1000
REQUEST_SECONDS = 9.0
"""The timeout of a request. A slow renewal still counts, and one that hangs leaves time for another attempt."""


class KeptLease:
    """The requests for one Lease, and its ``keeper``, which decides on them. A failure raises KubernetesError."""

    def __init__(
        self,
        kube: KubernetesApi,
        namespace: str,
        name: str,
        *,
        identity: str,
        clock: Callable[[], float],
        given: GivenMetadata,
    ):
        self._kube = kube
        self._given = given
        self.namespace = namespace
        self.name = name
        self._clock = clock
        self.keeper = LeaseKeeper(identity, TIMINGS)
        self.live: Object | None = None
        """The Lease as last read or written."""
        self.is_known = False
        """Whether ``live`` is believed to be current. Each write checks that, so the holder renews without a read."""

    def __str__(self) -> str:
        return f"{self.namespace}/{self.name}"

    @property
    def holder(self) -> str:
        """The holder that the Lease names, even if it has expired, or an empty string."""
        return str(((self.live or {}).get("spec") or {}).get("holderIdentity") or "")

    @property
    def is_held(self) -> bool:
        """Whether this operator has renewed the Lease so recently that no other one can have taken it."""
        return self.keeper.is_held(self.now_ms())

    def annotation(self, key: str) -> str:
        """Return an annotation of the Lease, or an empty string."""
        return "" if self.live is None else annotation(self.live, key)

    def now_ms(self) -> int:
        """Return the monotonic time in milliseconds."""
        return int(self._clock() * 1000)

    async def read(self) -> None:
        """Fetch the Lease."""
        async with self._request():
            self._observe(await self._kube.get("Lease", self.namespace, self.name))

    def regard_as_released(self) -> None:
        """Let the keeper acquire the Lease at once, because its holder is known to have stopped."""
        if self.live is not None:
            self.keeper.observe(self.now_ms(), dataclasses.replace(parse_lease_record(self.live), holder=None))

    async def advance(self, *, wanted: bool, annotations: Mapping[str, str | None] | None = None) -> None:
        """Acquire, renew or release the Lease if that is due.

        Raise Conflict or AlreadyExists if another operator was faster.
        """
        started_ms = self.now_ms()
        decision = self.keeper.decide(started_ms, wanted=wanted)
        if isinstance(decision, int):
            return
        async with self._request():
            self.live = await self._write(decision, annotations or {})
        self.keeper.note_written(started_ms, parse_lease_record(self.live))

    async def release(self) -> None:
        """Release the Lease if this operator is still its holder."""
        await self.read()
        await self.advance(wanted=False)

    async def annotate(self, annotations: Mapping[str, str]) -> None:
        """Set annotations on the Lease of another holder. Raise Conflict if it has changed since it was read."""
        assert self.live is not None
        metadata = {"resourceVersion": self.live["metadata"]["resourceVersion"], "annotations": annotations}
        async with self._request():
            self._observe(await self._patch({"metadata": metadata}))

    def _observe(self, live: Object | None) -> None:
        self.live = live
        self.keeper.observe(self.now_ms(), None if live is None else parse_lease_record(live))

    async def _write(self, wanted: LeaseWrite, annotations: Mapping[str, str | None]) -> Object:
        """Create the Lease, or patch it on condition that its resourceVersion is unchanged, and return the result."""
        spec = lease_spec((self.live or {}).get("spec") or {}, wanted, now=lease_time())
        if self.live is not None:
            metadata = {"resourceVersion": wanted.expected_version, **self._given.patch_for(self.live)}
            metadata["annotations"] = {**metadata.get("annotations", {}), **annotations}
            return await self._patch({"metadata": metadata, "spec": spec})
        metadata = {
            "name": self.name,
            "namespace": self.namespace,
            "labels": {"app.kubernetes.io/part-of": "agent-world", "app.kubernetes.io/managed-by": MANAGER},
            "annotations": {key: value for key, value in annotations.items() if value},
        }
        lease = {"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": metadata, "spec": spec}
        return await self._kube.create(self._given.stamp(lease))

    async def _patch(self, patch: Object) -> Object:
        try:
            return await self._kube.patch("Lease", self.namespace, self.name, patch)
        except KubernetesError as error:
            if error.status == 404:
                raise Conflict(f"Lease {self} has been deleted", status=409) from error
            raise

    @contextlib.asynccontextmanager
    async def _request(self) -> AsyncIterator[None]:
        """Limit the time of a request. If it fails, the state of the Lease is unknown."""
        self.is_known = False
        try:
            async with asyncio.timeout(REQUEST_SECONDS):
                yield
        except TimeoutError:
            message = f"the request for Lease {self.name} timed out after {REQUEST_SECONDS:.0f} s"
            raise KubernetesError(message, status=0) from None
        self.is_known = True
