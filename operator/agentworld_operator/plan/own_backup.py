"""Tell the blocks of a hibernated World from those that another instance has written to the same bucket."""

from __future__ import annotations

from agentworld_client.bucket.owners import OWNER, Owners, Standing, find_successor, standing_of
from agentworld_core.dataclass import dataclass
from agentworld_core.planning.node_config import Instance

_GUIDE = "See docs/operations/backup-and-restore.md"


@dataclass(frozen=True)
class OwnBackup:
    """The height up to which a bucket has an instance's blocks, and the reason if the backup is another instance's."""

    height: int
    problem: str = ""


def find_own_backup(owners: Owners, instance: Instance, *, bucket_height: int) -> OwnBackup | None:
    """Return an instance's part of a backup, or None if it is restored and its nodes have not used the bucket yet."""
    standing = standing_of(owners, instance)
    if standing is Standing.OWNER:
        return OwnBackup(bucket_height)
    if standing is Standing.REFUSED:
        return OwnBackup(0, f"the original world is alive and owns the bucket, so this copy has no backup. {_GUIDE}")
    if successor := find_successor(owners, instance):
        if bucket_height <= successor.height:  # the nodes take the backup back when they run again
            return OwnBackup(bucket_height)
        problem = (
            f"a restored copy has taken over the backup after height {successor.height}, so a restore would not return"
            f" this world. Keep the validators' volumes. {_GUIDE}"
        )
        return OwnBackup(successor.height, problem)
    if (claimed := owners.claimed_height(instance)) is not None:
        return OwnBackup(min(bucket_height, claimed))
    # A bucket that was written before 0.5.0 has no record of its owner.
    return None if owners.select(OWNER, instance.party) else OwnBackup(bucket_height)
