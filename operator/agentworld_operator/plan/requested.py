"""Recall what the operator asked for when it created a pod or a Deployment.

Admission may point an image to a mirror, so the live spec does not tell. Every pod and pod template therefore has the
requested image in an annotation.
"""

from __future__ import annotations

from typing import Protocol

from agentworld_operator.plan.pod_base import Image
from agentworld_operator.plan.pod_state import has_access_file
from agentworld_operator.resources.objects import REQUESTED_IMAGE, Object, annotation


class HashFunction(Protocol):
    """Computes the template hash of the World's current spec with the given defaults of an operator."""

    def __call__(self, image: Image, *, has_access_file: bool) -> str: ...


def has_only_former_defaults(pod: Object, live_hash: str, *, default: Image, compute_hash: HashFunction) -> bool:
    """Return whether a pod or pod template is outdated only because of an upgrade of the chart.

    Such a pod has the former default image, or no access file. Either affects all Worlds of the cluster at once.
    """
    if live_hash == compute_hash(default, has_access_file=True):
        return False
    former = Image(reference=annotation(pod, REQUESTED_IMAGE))
    return live_hash == compute_hash(former, has_access_file=has_access_file(pod))
