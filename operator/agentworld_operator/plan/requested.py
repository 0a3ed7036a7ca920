"""Recall what the operator asked for when it created a pod or a Deployment.

Admission may point an image to a mirror, so the live spec does not tell. Every pod and pod template therefore has the
requested image in an annotation.
"""

from __future__ import annotations

from collections.abc import Callable

from agentworld_operator.plan.pod_base import Image
from agentworld_operator.resources.objects import REQUESTED_IMAGE, Object, annotation


def has_only_former_defaults(
    pod: Object, live_hash: str, *, default: Image, compute_hash: Callable[[Image], str]
) -> bool:
    """Return whether a pod or pod template is outdated only because the chart has a new default image.

    That affects all Worlds of the cluster at once. ``compute_hash`` returns the template hash of the World's current
    spec with a given default image.
    """
    former = Image(reference=annotation(pod, REQUESTED_IMAGE))
    return live_hash != compute_hash(default) and live_hash == compute_hash(former)
