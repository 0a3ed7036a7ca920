"""Recall what the operator asked for when it created a pod or a Deployment.

Admission may point an image to a mirror, so the live spec does not tell. Every pod and pod template therefore has the
requested image in an annotation.
"""

from __future__ import annotations

from collections.abc import Callable

from agentworld_operator.plan.pod_base import Image
from agentworld_operator.resources.objects import REQUESTED_IMAGE, Object, annotation


def has_only_former_default_image(pod: Object, *, default: Image, matches: Callable[[Image], bool]) -> bool:
    """Return whether a pod or pod template is outdated only because the operator's default image has changed.

    ``matches`` tells whether the World's current spec with a given default image yields the object's template hash.
    """
    return not matches(default) and matches(Image(reference=annotation(pod, REQUESTED_IMAGE)))
