"""Read the Kubernetes nodes on which a World's pods run.

Nodes are read one at a time and not watched. A large cluster has thousands of them, and an operator that watches only
some namespaces usually has no permission for any.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable

from agentworld_core.bounded_dict import BoundedDict
from agentworld_operator.decoding import decode_json
from agentworld_operator.errors import KubernetesError
from agentworld_operator.kube import KubernetesApi
from agentworld_operator.plan.kube_nodes import KubeNode, kube_node_of, parse_kube_node
from agentworld_operator.plan.pod_state import read_pod_state
from agentworld_operator.resources.objects import Object, is_name, name_of

log = logging.getLogger(__name__)

MAX_CACHED_NODES = 4096

MAX_AGE_MS = 60_000
"""How long the state of a ready node is reused while its pods are ready."""

SUSPECT_MAX_AGE_MS = 2_000
"""The same limit for any other node. The pods of a dead node become unready, which causes a reconcile."""

READ_TIMEOUT_SECONDS = 5


class KubeNodes:
    """A cache of Kubernetes nodes, which all Worlds share."""

    def __init__(self) -> None:
        self._entries: BoundedDict[str, tuple[int, KubeNode | None]] = BoundedDict(max_size=MAX_CACHED_NODES)

    async def read(self, kube: KubernetesApi, pods: Iterable[Object], *, now_ms: int) -> dict[str, KubeNode]:
        """Return the nodes of these pods by name. A node that cannot be read is left out."""
        scheduled = [pod for pod in pods if is_name(kube_node_of(pod))]
        suspects = {kube_node_of(pod) for pod in scheduled if not read_pod_state(name_of(pod), pod).ready}
        names = sorted({kube_node_of(pod) for pod in scheduled})
        nodes = await asyncio.gather(
            *(self.read_one(kube, name, is_suspect=name in suspects, now_ms=now_ms) for name in names)
        )
        return {name: node for name, node in zip(names, nodes, strict=True) if node is not None and node.exists}

    async def read_one(self, kube: KubernetesApi, name: str, *, is_suspect: bool, now_ms: int) -> KubeNode | None:
        """Return a node, which may no longer exist, or None if it cannot be read."""
        read_at_ms, node = self._entries.get(name, (None, None))
        may_change = node is not None and (is_suspect or not node.is_ready)
        if read_at_ms is not None and 0 <= now_ms - read_at_ms < (SUSPECT_MAX_AGE_MS if may_change else MAX_AGE_MS):
            return node
        try:
            async with asyncio.timeout(READ_TIMEOUT_SECONDS):
                node = parse_kube_node(decode_json(await kube.read_path(f"/api/v1/nodes/{name}")))
        except (KubernetesError, TimeoutError, ValueError, LookupError, TypeError) as error:
            is_rejection = isinstance(error, KubernetesError) and error.is_rejection
            # The status reports a missing permission, which is normal for an operator with watchNamespaces.
            log.log(logging.DEBUG if is_rejection else logging.WARNING, "failed to read Node %s: %r", name, error)
            if isinstance(error, KubernetesError) and error.status == 404:
                node = KubeNode(zone="", is_ready=False, exists=False)
            elif is_rejection or may_change:
                # One failed request must not change the status of all Worlds, but a node may have recovered since.
                node = None
        self._entries[name] = (now_ms, node)
        return node
