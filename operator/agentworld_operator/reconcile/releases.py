"""Keep a World's pods as they are while any of them runs a release that cannot be upgraded by a rolling update.

The nodes of such a release must not run beside current ones, so the user has to hibernate the World once. A tag or a
digest does not tell the release of an image, and neither does the operator that has created the pod. Only the node
knows, and reports it in its status. An unsupported release is recorded on the pod, so that it stays known while the
node crashes or terminates, and when the operator restarts.

A node that has not answered could run any release. A new image is therefore not rolled out until the operator has
heard from each image that runs now. Pods that crash or cannot start do not count, because a new image may repair them.

Only the pods and their configuration are held. Changes of keys and members continue on the supported nodes, because a
compromised validator could otherwise prevent the revocation of its key by reporting another release.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

from agentworld_core.dataclass import dataclass
from agentworld_core.planning.rollout import RolloutStep
from agentworld_operator.plan.observation import NodeObservation
from agentworld_operator.plan.pod_state import PodState
from agentworld_operator.plan.pods import image_of
from agentworld_operator.reconcile.scope import WorldScope
from agentworld_operator.resources.objects import REQUESTED_IMAGE, UNSUPPORTED_RELEASE, Object, annotation
from agentworld_util.text import listing

OLDEST_SUPPORTED_RELEASE = "0.7.0"

TRANSITION_MS = 60_000
"""How long a pod may take to start or to terminate. After that it is stuck, and its node is assumed not to run."""

RECHECK_MS = 5_000

_RELEASE = re.compile(r"([0-9]{1,6})\.([0-9]{1,6})\.([0-9]{1,6})")


def is_supported(version: str) -> bool:
    """Return whether the operator can work with a node that reports this version."""
    return _parse_release(version) >= _parse_release(OLDEST_SUPPORTED_RELEASE)


def _parse_release(version: str) -> tuple[int, ...]:
    matched = _RELEASE.match(version)
    return tuple(map(int, matched.groups())) if matched else ()


@dataclass(frozen=True, kw_only=True)
class ReleaseHold:
    """The reason why no pod of a World may be replaced or created now."""

    pods: tuple[str, ...]
    """The pods that run an unsupported release, or else those whose release is unknown."""
    advice: str = ""
    """The message that asks for a hibernation. It is empty while the release is unknown."""
    wait: RolloutStep | None = None
    """The state of the rollout while the release is unknown."""


async def check_releases(scope: WorldScope, nodes: NodeObservation, *, acting: bool) -> ReleaseHold | None:
    """Record the unsupported releases on the pods, and return the hold if the World's pods must stay as they are."""
    states = {name: state for name, state in scope.backend.pods.items() if not state.finished}
    pods = {name: pod for name, pod in scope.applier.children.get("Pod", {}).items() if name in states}
    releases = {name: _find_unsupported_release(scope, nodes, pod, states[name]) for name, pod in pods.items()}
    if acting:
        for name, release in releases.items():
            await scope.applier.try_annotate(pods[name], {UNSUPPORTED_RELEASE: release})
    if scope.world.spec.hibernated:
        return None
    if unsupported := {name: release for name, release in sorted(releases.items()) if release}:
        return ReleaseHold(pods=tuple(unsupported), advice=_advise_hibernation(scope, unsupported, pods))
    if any(_has_desired_image(scope, pod) for pod in pods.values()):
        return None  # no rollout of an image is about to start
    known_images = {image_of(pod) for name, pod in pods.items() if name in (*nodes.statuses, *nodes.stale_pods)}
    unknown = [
        name
        for name, pod in sorted(pods.items())
        if image_of(pod) not in known_images and _may_run(states[name], now_ms=scope.now_ms)
    ]
    if not unknown:
        return None
    reason = (
        "their nodes have not reported their release yet. If they never answer, set spec.hibernated to true, wait until"
        " the pods have stopped, and set it back to false"
    )
    wait = RolloutStep(held=True, wait_reason=reason, until_ms=scope.now_ms + RECHECK_MS)
    return ReleaseHold(pods=tuple(unknown), wait=wait)


def _find_unsupported_release(scope: WorldScope, nodes: NodeObservation, pod: Object, state: PodState) -> str:
    """Return the unsupported release that a pod's node has reported last, or an empty string."""
    if state.name in nodes.statuses:
        return ""  # a restarted container may have pulled a newer image under the same tag
    status = scope.context.unsupported_nodes.get(state.uid)
    # The node of another world may have taken over the pod's address.
    if status is None or status.genesis_hash != nodes.genesis_hash:
        return annotation(pod, UNSUPPORTED_RELEASE)
    return ".".join(map(str, _parse_release(status.version))) or "unknown"


def _may_run(state: PodState, *, now_ms: int) -> bool:
    """Return whether the node of a pod may be running, or may be about to start."""
    if state.reason:
        return False
    return (state.exists and state.has_run) or now_ms - state.since_ms < TRANSITION_MS


def _has_desired_image(scope: WorldScope, pod: Object) -> bool:
    desired = scope.world.spec.image.reference(scope.context.settings.image.reference)
    return desired in (annotation(pod, REQUESTED_IMAGE), image_of(pod))


def _advise_hibernation(scope: WorldScope, releases: Mapping[str, str], pods: Mapping[str, Object]) -> str:
    message = (
        f"these pods run release {listing(sorted(set(releases.values())))}, which cannot be upgraded while it runs:"
        f" {listing([*releases])}. No pod is replaced or created. Set spec.hibernated to true, wait until the pods have"
        " stopped, and set it back to false. The World keeps its data"
    )
    default, required = scope.context.settings.image.reference, f"release {OLDEST_SUPPORTED_RELEASE} or later"
    if scope.world.spec.image.reference(default) != default:
        return f"{message}. Before that, change or remove spec.image, unless it names {required}"
    if any(_has_desired_image(scope, pods[name]) for name in releases):
        return f"{message}. Before that, make sure that the Helm value node.image names {required}"
    return message
