"""The records from which the instances of a world learn which of them owns the backup.

A record is complete in its name, so one listing reads them all, and no writer replaces the record of another. Each
writer lists the records again after it has written one. Of two that write at once, at least one thus sees the other.

An instance that has lost the backup may claim it again. Each such claim has the instance's ID with a number appended,
so that an owner treats it as that of a new copy. Owners of release 0.5.0 object to no other claim of a former owner.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Iterable

from agentworld_client.bucket.object_store import ObjectStore
from agentworld_core.dataclass import dataclass
from agentworld_core.planning.node_config import Instance

CLAIM, OBJECTION, OWNER = "claim", "objection", "owner"
MAX_RECORDS = 100_000
_ID_LENGTH = 32
_RECORD = re.compile(
    rf"({CLAIM}|{OBJECTION}|{OWNER})_([a-z0-9-]*)_([0-9a-f]+)_([0-9]{{1,9}})_([0-9]{{1,12}})_([0-9]{{1,15}})"
)
_SIGNAL = re.compile(r"signal_([0-9]{1,9})")


@dataclass(frozen=True, kw_only=True)
class Record:
    """States that an instance claims the backup, that the owner has objected to it, or that it has become the owner.

    ``term`` numbers the successive owners, and in a claim the successive claims. ``height`` is that of the bucket's
    last block at the time.
    """

    kind: str
    party: str
    instance_id: str
    term: int = 0
    height: int = 0
    time_ms: int = 0

    @property
    def subject(self) -> str:
        """The ID of the instance that the record is about, without the number of a repeated claim."""
        return self.instance_id[:_ID_LENGTH]

    def path(self, genesis_hash: str) -> str:
        """Return the object name."""
        fields = (self.kind, self.party, self.instance_id, self.term, self.height, self.time_ms)
        return f"{genesis_hash}/owners/{'_'.join(map(str, fields))}"


@dataclass(frozen=True)
class Owners:
    """All records of a bucket, and the number of its last signal."""

    records: tuple[Record, ...] = ()
    last_signal: int = 0

    def select(self, kind: str, party: str) -> list[Record]:
        """Return a party's records of one kind, the oldest first."""
        selected = (record for record in self.records if (record.kind, record.party) == (kind, party))
        return sorted(selected, key=lambda record: (record.term, record.time_ms))

    def instance_ids(self, kind: str, party: str) -> set[str]:
        """Return the instances of a party that have a record of one kind."""
        return {record.instance_id for record in self.select(kind, party)}

    def about(self, instance: Instance, kind: str) -> list[Record]:
        """Return the records of one kind about an instance, the oldest first."""
        return [record for record in self.select(kind, instance.party) if record.subject == instance.id]

    def rank(self, instance_id: str, party: str) -> int:
        """Return the term of an instance's first claim, or 0 for an original. Earlier instances have lower ranks."""
        return min((item.term for item in self.select(CLAIM, party) if item.instance_id == instance_id), default=0)

    def next_term(self, kind: str, party: str) -> int:
        """Return the term for a new record."""
        earlier = [*self.select(OWNER, party), *(self.select(CLAIM, party) if kind == CLAIM else ())]
        return 1 + max((record.term for record in earlier), default=0)

    def claimed_height(self, instance: Instance) -> int | None:
        """Return the last block that an instance has inherited with its claims, or None if it has made no claim."""
        return max((record.height for record in self.about(instance, CLAIM)), default=None)

    def next_signal_name(self, genesis_hash: str) -> str:
        """Return the object that follows the next claim. The owner polls it, because a listing costs much more."""
        return f"{genesis_hash}/owners/signal_{self.last_signal + 1}"


def parse_owners(paths: Iterable[str]) -> Owners:
    """Parse the names of a listing. Other objects are ignored."""
    records, last_signal = [], 0
    for name in (path.rpartition("/")[2] for path in paths):
        if match := _RECORD.fullmatch(name):
            term, height, time_ms = map(int, match.groups()[3:])
            records.append(
                Record(kind=match[1], party=match[2], instance_id=match[3], term=term, height=height, time_ms=time_ms)
            )
        elif match := _SIGNAL.fullmatch(name):
            last_signal = max(last_signal, int(match[1]))
    return Owners(tuple(records), last_signal)


async def read_owners(store: ObjectStore, genesis_hash: str) -> Owners:
    """List the records of the world with this genesis hash."""
    folder = f"{genesis_hash}/owners"
    paths = await store.sizes(folder, limit=MAX_RECORDS)
    return parse_owners(path for path in paths if path.rpartition("/")[0] == folder)


class Standing(enum.Enum):
    """The relation of an instance to a backup. Only the owner may write to it, and a refusal is final."""

    OWNER = "owner"
    CANDIDATE = "candidate"
    REFUSED = "refused"


def standing_of(owners: Owners, instance: Instance, *, was_owner: bool = False) -> Standing:
    """Return the standing of an instance. With ``was_owner``, it has owned a backup before, perhaps elsewhere.

    If a takeover and the objection to it cross, neither instance is the owner, because both may have seen only theirs.
    """
    if _is_refused(owners, instance):
        return Standing.REFUSED
    if not owners.select(OWNER, instance.party):
        return Standing.OWNER if was_owner or not instance.is_restored else Standing.CANDIDATE
    own = owners.about(instance, OWNER)
    is_disputed = not own or own[-1].instance_id in owners.instance_ids(OBJECTION, instance.party)
    return Standing.CANDIDATE if is_disputed or find_successor(owners, instance) else Standing.OWNER


def _is_refused(owners: Owners, instance: Instance) -> bool:
    """Return whether an instance has an objection from one that did not come after it, and so may be its original."""
    records, own_rank = owners.select(OWNER, instance.party), owners.rank(instance.id, instance.party)
    for objection in owners.about(instance, OBJECTION):
        objector = next((record.subject for record in reversed(records) if record.term < objection.term), "")
        if owners.rank(objector, instance.party) <= own_rank:
            return True
        if instance.is_restored and not own_rank and not owners.about(instance, OWNER):
            return True  # a party that has met its original has objected to itself, before any claim
    return False


def is_former_owner(owners: Owners, instance: Instance) -> bool:
    """Return whether a candidate has had the backup before, or has been overtaken by a later one while it waited."""
    return bool(owners.about(instance, OWNER)) or find_successor(owners, instance) is not None


def next_claim_id(owners: Owners, instance: Instance) -> str:
    """Return the ID for a candidate's records. It changes when the candidate takes over, or gets an objection."""
    if not is_former_owner(owners, instance):
        return instance.id
    ended = {record.instance_id for kind in (OWNER, OBJECTION) for record in owners.about(instance, kind)}
    return f"{instance.id}{len(ended | {instance.id}):x}"


def find_successor(owners: Owners, instance: Instance) -> Record | None:
    """Return the record with which another instance has taken the backup from this one, if there is one."""
    records = owners.select(OWNER, instance.party)
    if own := owners.about(instance, OWNER):
        return next((item for item in records if item.term >= own[-1].term and item.subject != instance.id), None)
    if _is_refused(owners, instance):
        return None
    if own_rank := owners.rank(instance.id, instance.party):
        return next((item for item in records if owners.rank(item.subject, instance.party) > own_rank), None)
    # An original that last ran with a release before 0.5.0 has no record. The first owner is then one that has claimed.
    if records and not instance.is_restored and owners.rank(records[0].subject, instance.party):
        return records[0]
    return None


def open_claims(owners: Owners, instance: Instance) -> list[str]:
    """Return the IDs in the claims of other instances to which the owner has yet to object."""
    answered = owners.instance_ids(OBJECTION, instance.party) | owners.instance_ids(OWNER, instance.party)
    own = {record.instance_id for record in owners.about(instance, CLAIM)}
    return sorted(owners.instance_ids(CLAIM, instance.party) - answered - own)
