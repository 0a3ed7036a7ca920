"""Decide whether the operator may read a World's bucket with its own cloud identity.

The author of a World chooses the endpoint, bucket and prefix. Without a check, an author could restore another tenant's
backup with the operator's permissions, or receive its session token. The administrator therefore grants each location.
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Iterable

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.manifests.resources import World
from agentworld_core.manifests.world_spec import ObjectStoreSpec

GRANTS_VARIABLE = "WORKLOAD_IDENTITY_GRANTS"


@dataclass(frozen=True, kw_only=True)
class IdentityGrant:
    """A location that the operator may read for the Worlds of a namespace. ``path`` is the bucket and the prefix."""

    namespace: str
    endpoint: str
    path: tuple[str, ...]


def parse_grants(text: str) -> tuple[IdentityGrant, ...]:
    """Parse grants that are separated by commas or white space, or raise InvalidField."""
    grants = []
    for item in text.replace(",", " ").split():
        matched = re.fullmatch("([-a-z0-9]+)=(https?://[^/]+)/([^/].*)", item)
        if matched is None:
            remedy = "use NAMESPACE=https://HOST/BUCKET/PREFIX, and separate grants with commas"
            raise InvalidField("is not a valid grant", field=GRANTS_VARIABLE, value=item, remedy=remedy)
        grants.append(IdentityGrant(namespace=matched[1], endpoint=matched[2], path=_segments(matched[3])))
    return tuple(grants)


def check_grant(grants: Iterable[IdentityGrant], world: World, *, bucket: ObjectStoreSpec, field: str) -> None:
    """Raise InvalidField if the bucket uses workload identity, and no grant covers the World's objects in it."""
    if not bucket.uses_workload_identity:
        return
    namespace, endpoint = world.metadata.namespace, dataclasses.replace(bucket, path_style=True).url
    path = _segments(f"{bucket.bucket}/{bucket.prefix}/{world.spec.world_id}")
    granted_paths = [grant.path for grant in grants if (grant.namespace, grant.endpoint) == (namespace, endpoint)]
    if ".." in path or not any(path[: len(granted)] == granted for granted in granted_paths):
        raise InvalidField(
            "the operator is not allowed to use its own cloud identity for this bucket",
            field=f"{field}.credentials",
            remedy=f"ask the administrator to add {namespace}={endpoint}/{'/'.join(path)} to the operator's variable"
            f" {GRANTS_VARIABLE}, or restore with `kubectl agentworld restore` and your own credentials",
        )


def _segments(path: str) -> tuple[str, ...]:
    return tuple(filter(None, path.split("/")))
