"""Writer lease: acquisition, renewal, release, transfer, and its form as a Kubernetes Lease.

The store needs only compare-and-swap on one record. No node reads the clock of another machine. Two rules keep two
nodes from holding it at the same time:

* The holder counts from before it sent its last successful write, and stops ``renew_deadline`` later.
* All other nodes count from when they first saw that write, and wait the whole, longer ``duration`` of the record.

As in Raft, a term has at most one leader: every acquisition and every transfer raises the term, and compare-and-swap
lets one of them win. After a transfer, the new holder holds the lease from its own first renewal on, as after a
restart. Both rules also hold after a manual edit of the record. The holder leaves a term that was lowered, or that had
another holder, for a higher one. No node waits for a record longer than ``PATIENCE`` durations. All times are
milliseconds of the caller's own monotonic clock.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Annotated, Any

from agentworld_core.codec import I64, U64, Id, items_up_to, message
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField, NotFound, StateMismatch, Unsupported, WrongWorld
from agentworld_core.membership.directory import check_threshold, find_member
from agentworld_core.messages import Directory, KeySignature, Parameters

PATIENCE = 4
"""Limit for the duration of a record, in durations of this node."""


@dataclass(frozen=True, kw_only=True)
class LeaseTimings:
    """The duration of a lease, the deadline of its holder for a renewal, and the interval of renewals and retries."""

    duration_ms: int = 15_000
    renew_deadline_ms: int = 10_000
    retry_period_ms: int = 2_000

    def __post_init__(self) -> None:
        # The conditions of leader election in Kubernetes' client-go. The first deadline must leave time for a retry,
        # and the holder must stop before another node may take the lease.
        if self.retry_period_ms <= 0:
            raise InvalidField("must be positive", field="retry_period_ms", value=self.retry_period_ms)
        if self.duration_ms <= self.renew_deadline_ms:
            says = "must be longer than the renew deadline"
            raise InvalidField(says, field="duration_ms", value=self.duration_ms)
        if self.renew_deadline_ms * 5 <= self.retry_period_ms * 6:
            says = "must be longer than 1.2 retry periods"
            raise InvalidField(says, field="renew_deadline_ms", value=self.renew_deadline_ms)


@dataclass(frozen=True, kw_only=True)
class LeaseRecord:
    """The record as read from the store: ``version`` changes with every write, ``holder`` is None after a release."""

    holder: str | None
    term: int
    duration_ms: int
    version: str


@dataclass(frozen=True, kw_only=True)
class LeaseWrite:
    """A compare-and-swap: the new record, and the version to replace (None if there must be no record)."""

    holder: str | None
    term: int
    duration_ms: int
    expected_version: str | None

    def may_replace(self, current: LeaseRecord | None) -> bool:
        """True if a store may replace its record with this one."""
        # Terms never go back: with a lower term, messages of a former holder would count again.
        if current is None:
            return self.expected_version is None
        return self.expected_version == current.version and self.term >= current.term


class LeaseKeeper:
    """The lease as one node sees it, and its next step. The caller reads and writes the record, and reports both."""

    def __init__(self, holder_id: str, timings: LeaseTimings):
        self.holder_id = holder_id
        self.timings = timings
        self._record: LeaseRecord | None = None
        self._seen_at_ms = 0
        self._highest_term = 0
        self._others_term = 0
        self._held_term = 0
        self._held_until_ms: int | None = None
        self._renewed_at_ms = 0
        self._cooldown_until_ms: int | None = None

    def observe(self, now_ms: int, record: LeaseRecord | None) -> None:
        """Records the result of a read; ``now_ms`` is the time after it."""
        if record is None:
            self._record = None
            return
        known = self._record
        # Second rule: the duration counts from the first sight of a write.
        if known is None or known.version != record.version or known.holder != record.holder:
            self._seen_at_ms = now_ms
        self._record = record
        self._highest_term = max(self._highest_term, record.term)
        if record.holder not in (None, self.holder_id):
            self._others_term = max(self._others_term, record.term)
        if record.holder != self.holder_id or record.term != self._held_term:
            self._held_until_ms = None

    def written(self, started_ms: int, record: LeaseRecord) -> None:
        """Records a successful write of this node; ``started_ms`` is the time before it, ``record`` the new record."""
        self._record = record
        self._seen_at_ms = started_ms
        self._highest_term = max(self._highest_term, record.term)
        if record.holder == self.holder_id:
            # First rule: the deadline counts from before the write, so it ends before the duration does elsewhere.
            self._held_term = record.term
            self._held_until_ms = started_ms + self.timings.renew_deadline_ms
            self._renewed_at_ms = started_ms
        else:
            self._held_until_ms = None

    def is_held(self, now_ms: int) -> bool:
        """True while this node holds the lease, which ends at the renew deadline."""
        return self._held_until_ms is not None and now_ms < self._held_until_ms

    def view(self, now_ms: int) -> tuple[int, str | None]:
        """Returns the latest term and its present holder, as far as this node knows; None for no holder."""
        record = self._record
        if record is None or record.holder is None:
            return self._highest_term, None
        if record.term < self._highest_term:
            return self._highest_term, None
        if record.holder == self.holder_id:
            return record.term, self.holder_id if self.is_held(now_ms) else None
        return record.term, None if self._has_expired(record, now_ms) else record.holder

    def expires_in(self, now_ms: int) -> int | None:
        """Returns the milliseconds until the lease ends without a renewal, None without a holder.

        For the holder it ends at the renew deadline, for all other nodes when they may take it.
        """
        record = self._record
        if record is None or self.view(now_ms)[1] is None:
            return None
        if record.holder == self.holder_id and self._held_until_ms is not None:
            return self._held_until_ms - now_ms
        return self._seen_at_ms + self._duration(record) - now_ms

    def decide(
        self, now_ms: int, *, wanted: bool, term_floor: int = 0, successor: str | None = None
    ) -> LeaseWrite | int:
        """Returns what to write now, or until when there is nothing to do unless the record changes.

        ``wanted`` is True while this node is ready to hold the lease. ``term_floor`` is the highest term in the
        chain or in the voting. Blocks of a lower term are fenced off, so a holder below it takes the lease again with a
        higher term. ``successor`` is the node that gets the lease if this node holds it.
        """
        self._highest_term = max(self._highest_term, term_floor)
        record = self._record
        if record is not None and record.holder == self.holder_id:
            if successor is not None and self.is_held(now_ms):
                # As for a release, this node stops before the write. No third node can take the lease in between.
                self._held_until_ms = None
                return self._write(successor, self._highest_term + 1)
            return self._decide_own(record, now_ms, wanted=wanted)
        if not wanted:
            return now_ms + self.timings.retry_period_ms
        if self._cooldown_until_ms is not None and now_ms < self._cooldown_until_ms:
            return self._cooldown_until_ms
        if record is not None and record.holder is not None and not self._has_expired(record, now_ms):
            return self._seen_at_ms + self._duration(record)
        return self._write(self.holder_id, self._highest_term + 1)

    def _decide_own(self, record: LeaseRecord, now_ms: int, *, wanted: bool) -> LeaseWrite | int:
        if not wanted:
            # This node stops before the write: another one may take the lease before the answer to the write arrives.
            # It then leaves the others one duration to do so. Without the release, they would wait for the expiry.
            self._held_until_ms = None
            self._cooldown_until_ms = now_ms + self.timings.duration_ms
            return self._write(None, record.term)
        if record.term < self._highest_term or record.term == self._others_term:
            # The term is fenced off, or the record was edited. Another holder may have proposed in this term, and a
            # term has one holder.
            return self._write(self.holder_id, self._highest_term + 1)
        due = self._renewed_at_ms + self.timings.retry_period_ms
        if self.is_held(now_ms) and now_ms < due:
            return due
        return self._write(self.holder_id, record.term)

    def _write(self, holder: str | None, term: int) -> LeaseWrite:
        return LeaseWrite(
            holder=holder,
            term=term,
            duration_ms=self.timings.duration_ms,
            expected_version=self._record.version if self._record is not None else None,
        )

    def _has_expired(self, record: LeaseRecord, now_ms: int) -> bool:
        return now_ms >= self._seen_at_ms + self._duration(record)

    def _duration(self, record: LeaseRecord) -> int:
        own = self.timings.duration_ms
        return min(record.duration_ms, PATIENCE * own) if record.duration_ms > 0 else own


# Requested transfer of the lease, and its conditions.
#
# A request names the present term. The transfer raises the term, so a request works once, and without a transfer it
# expires. A transfer affects progress only: every member may be the writer at any time.

LONGEST_MS = 10 * 60_000
"""Longest time from now to the expiry of a request."""


@message(72, "writer_transfer")
class WriterTransfer:
    """A request of governance to transfer the lease of this term to a validator; void from the expiry on."""

    world_id: Id
    target_id: Id  #: validator that shall write
    term: U64  #: present term; another one makes the request void
    expires_at_ms: I64  #: from then on it is void
    signatures: Annotated[tuple[KeySignature, ...], items_up_to(64)]


@message(73, "writer")
class Writer:
    """The writer and its term, as one node knows them."""

    holder_id: Id | None  #: null: no writer, as far as the node knows
    term: U64


@message(74, "readiness")
class Readiness:
    """Whether a validator could be the writer now, and the height of its ledger."""

    reason: str | None  #: why it could not write; null: it could
    height: U64  #: newest block that it has


def check_has_lease(parameters: Parameters) -> None:
    """Raises Unsupported for a world without a writer."""
    if parameters.leaseless:
        raise Unsupported("this world has no writer lease to hand over: its validators propose in turn")


def check_transfer(
    request: WriterTransfer, directory: Directory, *, revoked_key_ids: Collection[str] = (), now_ms: int
) -> None:
    """Raises a typed error unless governance signed the request, it has not expired, and its target is a member."""
    if request.world_id != directory.world_id:
        raise WrongWorld("is another world", field="world_id", value=request.world_id)
    check_threshold(request, directory, revoked_key_ids=revoked_key_ids)
    if not now_ms < request.expires_at_ms <= now_ms + LONGEST_MS:
        remedy = "sign it again, and see that the clocks are right"
        raise InvalidField(
            "is over, or too far ahead", field="expires_at_ms", value=request.expires_at_ms, remedy=remedy
        )
    if find_member(directory, request.target_id) is None:
        known = ", ".join(member.member_id for member in directory.members[:8])
        raise NotFound("is not a validator of this world", field="target_id", value=request.target_id, remedy=known)


def check_term(request: WriterTransfer, writer: Writer) -> None:
    """Raises StateMismatch unless there is a writer, in the term that the request names."""
    if writer.holder_id is None:
        raise StateMismatch("there is no writer now", field="term", value=request.term, remedy="wait for one")
    if request.term != writer.term:
        says = f"the writer is {writer.holder_id} by now, in term {writer.term}"
        raise StateMismatch(says, field="term", value=request.term, remedy="sign it again if that is still wanted")


# Lease record as a ``coordination.k8s.io`` Lease object.
#
# The term is ``leaseTransitions + 1``, so it never goes back while the object exists. The times in the object are for
# people. No node compares them.


def record_of(body: Mapping[str, Any]) -> LeaseRecord:
    """Returns the record of a Lease object. One that never had a holder has term 0."""
    spec = body.get("spec") or {}
    transitions = spec.get("leaseTransitions")
    return LeaseRecord(
        holder=spec.get("holderIdentity") or None,
        term=0 if transitions is None else int(transitions) + 1,
        duration_ms=int(spec.get("leaseDurationSeconds") or 0) * 1000,
        version=str(body["metadata"]["resourceVersion"]),
    )


def lease_spec(before: Mapping[str, Any], wanted: LeaseWrite, *, now: str) -> dict[str, Any]:
    """Returns the spec of a Lease object for a write; ``before`` is the present spec, ``now`` is for people to read."""
    spec = dict(before)
    if spec.get("leaseTransitions") != wanted.term - 1:
        spec["acquireTime"] = now
    spec["holderIdentity"] = wanted.holder or ""
    spec["leaseTransitions"] = wanted.term - 1
    spec["leaseDurationSeconds"] = max(1, -(-wanted.duration_ms // 1000))
    spec["renewTime"] = now
    return spec
