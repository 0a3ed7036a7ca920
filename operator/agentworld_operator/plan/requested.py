"""Recall what the operator asked for when it created a pod or a Deployment.

Admission may point an image to a mirror, so the live spec does not tell. Every pod and pod template therefore has the
requested image in an annotation. Those of releases up to 0.4.0 lack it, but their template hash can confirm a guess.
"""

from __future__ import annotations

from collections.abc import Callable

from agentworld_core.manifests.resources import World
from agentworld_operator.plan.pod_base import Image
from agentworld_operator.plan.pods import image_of
from agentworld_operator.resources.objects import REQUESTED_IMAGE, Object, annotation

HashCheck = Callable[[Image], bool]
"""Tells whether the World's current spec with a given default image yields the template hash of a live object."""


def find_requested_image(pod: Object, *, desired: str, matches: HashCheck) -> str:
    """Return the image that was requested for a pod or pod template, or an empty string if that is unknown."""
    if recorded := annotation(pod, REQUESTED_IMAGE):
        return recorded
    live = image_of(pod)
    # A mirror adds a prefix or replaces the registry, and a signature check appends the digest.
    parts = live.partition("@")[0].split("/")
    guesses = [desired, live, *("/".join(parts[start:]) for start in range(len(parts)))]
    guesses.append("/".join([*desired.split("/")[:-1], parts[-1]]))
    return next((guess for guess in guesses if matches(Image(reference=guess))), "")


def has_only_former_default_image(world: World, pod: Object, *, default: Image, matches: HashCheck) -> bool:
    """Return whether a pod or pod template is outdated only because the operator's default image has changed."""
    if matches(default):
        return False
    desired = world.spec.image.reference(default.reference)
    if requested := find_requested_image(pod, desired=desired, matches=matches):
        return matches(Image(reference=requested))
    # In doubt, an edit had better wait for a rollout turn than a new image reach all Worlds at once.
    return desired == default.reference and image_of(pod) != desired
