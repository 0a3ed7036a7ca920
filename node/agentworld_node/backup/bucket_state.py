"""Keep the findings about a bucket apart from those about the buckets that were configured before it.

The status of a node pairs these findings with the revision of its settings, and users delete the former bucket once it
says that the new one is complete. Each change of the bucket's settings therefore starts a new ``BucketState``, even a
change back to an earlier bucket, which may have been emptied since. A task takes the state before its first request,
and records its results only there. A request to the former bucket that ends after the change then has no effect.
"""

from __future__ import annotations

import time

from agentworld_client.bucket.object_store import StoreTraits
from agentworld_core.dataclass import dataclass
from agentworld_core.manifests.world_spec import ObjectStoreSpec
from agentworld_node.backup.schedule import Backlog


def location_of(spec: ObjectStoreSpec) -> str:
    """Return a text that identifies the place of the objects, regardless of the credentials."""
    return f"{spec.url} {spec.bucket} {spec.prefix}"


@dataclass(eq=False, kw_only=True)
class BucketState:
    """A node's findings about a bucket since its settings have named it. Only ``complete_ms`` is a Unix time."""

    spec: ObjectStoreSpec | None
    has_seen_credentials: bool = False
    problem: str = ""
    retry_at: float = 0.0
    """The time until which reads are suspended."""
    other_worlds: tuple[str, ...] | None = None
    is_scanned: bool = False
    """Whether a scan has ended, and the bucket has not failed since."""
    listed_height: int = 0
    """The last height that the bucket's index lists without a gap."""
    uploaded_height: int = 0
    has_loss: bool = False
    """Whether segments before the last one are missing."""
    has_gap: bool = False
    """Whether the index ends below the ledger's first block, so that this node cannot append."""
    complete_ms: int = 0
    key_backup: str = ""
    """The name of the latest key backup that is known to be in the bucket."""
    has_pruned_blocks: bool = False
    lacks_old_blocks: bool = False
    """Whether a pruner has found that the blocks before the ledger's first one are absent, as in a new bucket."""
    has_damaged_page: bool = False
    """Whether the next page that the ledger lacks is damaged, so that it must come from a peer or a replica."""
    pruning_problem: str = ""
    backfill_damage: str = ""

    def __post_init__(self) -> None:
        self.configured_at = time.monotonic()
        self.backlog = Backlog(self.configured_at)
        self.traits = StoreTraits()

    def create_successor(self, spec: ObjectStoreSpec | None) -> BucketState:
        """Return the state for changed settings. If they name the same objects, it keeps the facts about those."""
        if spec is None or self.spec is None or location_of(spec) != location_of(self.spec):
            return BucketState(spec=spec)
        return BucketState(
            spec=spec,
            complete_ms=self.complete_ms,
            key_backup=self.key_backup,
            has_pruned_blocks=self.has_pruned_blocks,
            backfill_damage=self.backfill_damage,
        )

    def clear_problem(self) -> None:
        """Record that the bucket works again, which also resumes the reads."""
        if self.problem:
            self.problem, self.retry_at = "", 0.0
