"""The facts about a deployment that the ledger cannot tell, which the control plane stores between passes."""

from __future__ import annotations

import dataclasses
import json

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.hashing import EMPTY_HASH
from agentworld_core.manifests.module_spec import REAPPLY_ANNOTATION
from agentworld_core.manifests.resources import WorldModule


@dataclass(frozen=True, kw_only=True)
class Checkpoint:
    """The progress of one revision of a module's source. Without it, the revision is simply deployed again."""

    revision: str = ""
    owns_module: bool = False  #: whether an earlier revision became active
    active_since: int | None = None  #: the height at which this revision became active
    proposal: int = 0
    proposal_height: int = 0  #: distinguishes the proposal from another one with the same number after a restore
    for_clients: tuple[str, ...] = ()
    compared_base: str = ""  #: the hash of the world's manifest for which ``for_clients`` was computed
    refused_attempt: str = ""  #: the fingerprint of the actions that the world refused
    refusal_code: str = ""
    refusal: str = ""
    inspected_version: str = ""  #: an active version other than the desired one, whose code has been read
    inspected_release: str = ""  #: the release that has built it

    def encode(self) -> str:
        """Return the checkpoint as JSON."""
        return json.dumps(dataclasses.asdict(self), sort_keys=True)


def revision_of(resource: WorldModule, source_hash: str) -> str:
    """Return the revision that a WorldModule asks for. A new revision overrides drift and a rejection."""
    return source_hash + resource.metadata.annotations.get(REAPPLY_ANNOTATION, "")


def requests_rebuild(resource: WorldModule, *, checkpoint: str, built_revision: str = "") -> bool:
    """Return whether the reapply annotation has a value that has been neither built nor deployed.

    ``built_revision`` is the revision of the stored build, if known. Releases up to 0.3.0 have kept the value only in
    the checkpoint. A value that they have served must not start a build after an upgrade.
    """
    value = resource.metadata.annotations.get(REAPPLY_ANNOTATION)
    if not value or value == built_revision[len(EMPTY_HASH) :]:
        return False
    try:
        deployed_revision = parse_checkpoint(checkpoint).revision.partition("/")[2]
    except InvalidField:
        return bool(built_revision)  # the deployment reports the damage
    return value != deployed_revision[len(EMPTY_HASH) :]


def is_same_revision(stored: str, requested: str) -> bool:
    """Return whether a revision equals the stored one, or only lacks its value of the reapply annotation.

    Both have the form ``CODE_HASH/`` followed by the result of ``revision_of``. The removal of the annotation, for
    example by Flux, requests nothing, so it must not override drift or a rejection.
    """
    lacks_annotation = len(requested.partition("/")[2]) == len(EMPTY_HASH)
    return stored.startswith(requested) if lacks_annotation else stored == requested


def parse_checkpoint(text: str) -> Checkpoint:
    """Return the stored checkpoint, or an empty one if the text is empty."""
    if not text:
        return Checkpoint()
    try:
        stored = json.loads(text)
        return Checkpoint(
            revision=str(stored["revision"]),
            owns_module=bool(stored["owns_module"]),
            active_since=None if stored["active_since"] is None else int(stored["active_since"]),
            proposal=int(stored["proposal"]),
            proposal_height=int(stored["proposal_height"]),
            for_clients=tuple(map(str, stored["for_clients"])),
            compared_base=str(stored["compared_base"]),
            refused_attempt=str(stored["refused_attempt"]),
            refusal_code=str(stored["refusal_code"]),
            refusal=str(stored["refusal"]),
            inspected_version=str(stored.get("inspected_version", "")),
            inspected_release=str(stored.get("inspected_release", "")),
        )
    except (ValueError, TypeError, KeyError, RecursionError) as error:
        remedy = "delete the record that contains it, which deploys the module again and overwrites drift"
        raise InvalidField("is damaged", field="deployment checkpoint", value=text, remedy=remedy) from error
