"""The change that an AgentKey requests, with the facts about its progress that the ledger cannot tell.

These facts are kept in the status of the resource. If they are lost, a change that is not in effect is made again.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any

from agentworld_control import conditions as reasons
from agentworld_control.proposals.status import Blocked
from agentworld_core.dataclass import dataclass
from agentworld_core.hashing import content_id
from agentworld_core.manifests.module_spec import REAPPLY_ANNOTATION
from agentworld_core.manifests.resources import AgentKey

_CHECKPOINT = re.compile(r"([0-9a-f]+)\.([0-9]+)")
_KEY_HASH_DIGITS = 16


@dataclass(frozen=True, kw_only=True)
class Request:
    """The key that governance should assign to an agent, or None for a ban."""

    agent_id: str
    public_key: bytes | None
    revision: str  #: identifies the change, and the value of the annotation that requests it again
    proposal: int = 0
    proposal_height: int = 0  #: distinguishes the proposal from another one with the same number after a restore
    since_height: int | None = None  #: None until the change has been seen in effect

    @property
    def checkpoint(self) -> str:
        """The facts that have no status field of their own."""
        return f"{self.revision}.{self.proposal_height}"

    def has_same_key(self, checkpoint: str) -> bool:
        """Return whether a checkpoint belongs to a request for this key, with any value of the reapply annotation."""
        return checkpoint.startswith(self.revision[:_KEY_HASH_DIGITS])


def build_request(resource: AgentKey, status: Mapping[str, Any]) -> Request:
    """Return the request of an AgentKey. The progress in ``status`` is dropped if it belongs to another revision."""
    spec = resource.spec
    public_key = None if spec.banned else bytes.fromhex(spec.public_key)
    revision = content_id(public_key or b"")[:_KEY_HASH_DIGITS]
    if annotation := resource.metadata.annotations.get(REAPPLY_ANNOTATION):
        revision += content_id(annotation.encode())[:8]
    stored = _CHECKPOINT.fullmatch(status.get("checkpoint", ""))
    # The removal of the annotation, for example by Flux, requests nothing.
    if stored is None or not stored[1].startswith(revision):
        return Request(agent_id=spec.agent_id, public_key=public_key, revision=revision)
    return Request(
        agent_id=spec.agent_id,
        public_key=public_key,
        revision=stored[1],
        proposal=status.get("proposal", 0),
        proposal_height=int(stored[2]),
        since_height=status.get("sinceHeight"),
    )


def find_duplicates(resources: Sequence[AgentKey]) -> dict[str, Blocked]:
    """Return the state of each AgentKey that yields to another one, by name. ``resources`` are sorted by age.

    A ban takes precedence, because it must not wait until an administrator finds the other resource.
    """
    owners: dict[str, str] = {}
    duplicates = {}
    for resource in sorted(resources, key=lambda item: not item.spec.banned):
        agent_id = resource.spec.agent_id
        owner = owners.setdefault(agent_id, resource.name)
        if owner != resource.name:
            message = f"AgentKey {owner} takes precedence for agent {agent_id}. Edit it, or delete one of the two"
            duplicates[resource.name] = Blocked(reasons.DUPLICATE_AGENT_KEY, message)
    return duplicates
