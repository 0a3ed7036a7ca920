"""Leader election: acquire, renew, release and transfer the leader lease.

The leader orders the actions. Wire messages call it the *writer*, and the lease record calls it the
*holder*. The lease store needs only compare-and-swap on a single record, such as a Kubernetes Lease. No node reads the
clock of another machine. Two rules prevent two nodes from holding the lease at the same time:

1. The holder measures from just before it sent its last successful write, and stops ``renew_deadline_ms`` later.
2. All other nodes measure from when they first saw that write, and wait for the record's longer ``duration_ms``.

As in Raft, a term has at most one leader: every acquisition and every transfer raises the term, and compare-and-swap
lets only one of them succeed. After a transfer, as after a restart, the node named in the record holds the lease only
from its own first renewal on.

Both rules survive manual edits of the record. If its term was lowered, or has had another holder, the holder moves to a
higher term. No node waits for a record longer than ``MAX_DURATION_FACTOR`` times its own lease duration.

All times are milliseconds of the caller's own monotonic clock.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Annotated, Any

from agentworld_core.codec import I64, U64, Id, items_up_to, message
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField, NotFound, StateMismatch, Unsupported, WrongWorld
from agentworld_core.membership.directory import check_threshold, find_member
from agentworld_core.messages import Directory, KeySignature, Parameters

MAX_DURATION_FACTOR = 4
"""A node caps the duration that a lease record states at this multiple of its own configured duration."""


@dataclass(frozen=True, kw_only=True)
class LeaseTimings:
    """The timing settings of the leader lease, as in Kubernetes leader election.

    Other nodes may take over a lease that has not been renewed for ``duration_ms``. The holder stops acting as the
    leader after ``renew_deadline_ms`` without a renewal. ``retry_period_ms`` is the interval between retries, and
    determines ``renew_interval_ms``.
    """

    duration_ms: int = 15_000
    renew_deadline_ms: int = 10_000
    retry_period_ms: int = 2_000

    def __post_init__(self) -> None:
        # These are the conditions of leader election in Kubernetes' client-go. The renew deadline must leave time for a
        # retry, and the holder must stop before another node may take over the lease.
        if self.retry_period_ms <= 0:
            raise InvalidField("must be positive", field="retry_period_ms", value=self.retry_period_ms)
        if self.duration_ms <= self.renew_deadline_ms:
            detail = "must be longer than the renew deadline"
            raise InvalidField(detail, field="duration_ms", value=self.duration_ms)
        if self.renew_deadline_ms * 5 <= self.retry_period_ms * 6:
            detail = "must be longer than 1.2 retry periods"
            raise InvalidField(detail, field="renew_deadline_ms", value=self.renew_deadline_ms)

    @property
    def renew_interval_ms(self) -> int:
        """The time from a successful renewal to the next one.

        It is two retry periods if three more then remain until the renew deadline, and otherwise one. A longer interval
        does not delay a failover, because the other nodes count from the last renewal. It does shorten the outage of
        the store that a holder always survives: with the defaults, from 8 to 6 seconds.
        """
        if self.renew_deadline_ms >= 5 * self.retry_period_ms:
            return 2 * self.retry_period_ms
        return self.retry_period_ms


@dataclass(frozen=True, kw_only=True)
class LeaseRecord:
    """The leader lease as read from its store.

    ``holder`` is None after a release. ``version`` changes with every write, and is used for compare-and-swap.
    """

    holder: str | None
    term: int
    duration_ms: int
    version: str


@dataclass(frozen=True, kw_only=True)
class LeaseWrite:
    """A compare-and-swap request for the lease record: its new content, and the version that it replaces.

    ``expected_version`` is None if the record must not exist yet.
    """

    holder: str | None
    term: int
    duration_ms: int
    expected_version: str | None

    def may_replace(self, current: LeaseRecord | None) -> bool:
        """Return whether a store may apply this write: the expected version matches and the term does not decrease."""
        # With a lower term, messages of a previous holder would become valid again.
        if current is None:
            return self.expected_version is None
        return self.expected_version == current.version and self.term >= current.term


class LeaseKeeper:
    """One node's state machine for the leader lease. It performs no I/O.

    The caller reports each read of the record to ``observe``, asks ``decide`` for the next write, and reports a
    successful write to ``note_written``.
    """

    def __init__(self, holder_id: str, timings: LeaseTimings):
        self.holder_id = holder_id
        self.timings = timings
        self._record: LeaseRecord | None = None
        self._seen_at_ms = 0
        self._highest_term = 0
        # The highest term in which another node has been seen holding the lease.
        self._others_term = 0
        self._held_term = 0
        self._held_until_ms: int | None = None
        self._renewed_at_ms = 0
        self._cooldown_until_ms: int | None = None

    def observe(self, now_ms: int, record: LeaseRecord | None) -> None:
        """Record the result of reading the lease store. ``now_ms`` must be taken after the read.

        ``record`` is None if the store has no record.
        """
        if record is None:
            self._record = None
            return
        previous = self._record
        # Rule 2: the duration is measured from the time at which this node first sees a write.
        if previous is None or previous.version != record.version or previous.holder != record.holder:
            self._seen_at_ms = now_ms
        self._record = record
        self._highest_term = max(self._highest_term, record.term)
        if record.holder not in (None, self.holder_id):
            self._others_term = max(self._others_term, record.term)
        if record.holder != self.holder_id or record.term != self._held_term:
            self._held_until_ms = None

    def note_written(self, started_ms: int, record: LeaseRecord) -> None:
        """Record that this node has written ``record`` to the lease store.

        ``started_ms`` is the time before the write.
        """
        self._record = record
        self._seen_at_ms = started_ms
        self._highest_term = max(self._highest_term, record.term)
        if record.holder == self.holder_id:
            # Rule 1: the deadline is measured from before the write, so it passes before the lease expires on other
            # nodes.
            self._held_term = record.term
            self._held_until_ms = started_ms + self.timings.renew_deadline_ms
            self._renewed_at_ms = started_ms
        else:
            self._held_until_ms = None

    def is_held(self, now_ms: int) -> bool:
        """Return whether this node holds the lease and its renew deadline has not passed."""
        return self._held_until_ms is not None and now_ms < self._held_until_ms

    def view(self, now_ms: int) -> tuple[int, str | None]:
        """Return the highest known term and the current holder of the lease, as far as this node knows.

        The holder is None if the lease is released or expired, or if its term has been superseded.
        """
        record = self._record
        if record is None or record.holder is None:
            return self._highest_term, None
        if record.term < self._highest_term:
            return self._highest_term, None
        if record.holder == self.holder_id:
            # The holder stops at its renew deadline, before the lease expires on other nodes.
            holder = self.holder_id if self.is_held(now_ms) else None
        else:
            holder = None if self._has_expired(record, now_ms) else record.holder
        return record.term, holder

    def expires_in(self, now_ms: int) -> int | None:
        """Return the milliseconds until the lease ends unless it is renewed, or None if it has no holder.

        On the holder, this is the time to the renew deadline. On other nodes, it is the time until they may take over.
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
        """Return the lease write to perform now, or else the time until which to wait unless the record changes.

        ``wanted`` is True while this node is ready to be the leader. ``term_floor`` is the highest term in the chain
        or in consensus. Blocks of a lower term are fenced off, so a holder below that term reacquires the lease with a
        higher one. If ``successor`` is given and this node holds the lease, the lease is transferred to that node.
        """
        self._highest_term = max(self._highest_term, term_floor)
        record = self._record
        if record is not None and record.holder == self.holder_id:
            if successor is not None and self.is_held(now_ms):
                # As in a release, this node stops being the leader before the write. The record goes directly to the
                # successor, so no third node can acquire the lease in between.
                self._held_until_ms = None
                return self._build_write(successor, self._highest_term + 1)
            return self._decide_as_holder(record, now_ms, wanted=wanted)
        if not wanted:
            return now_ms + self.timings.retry_period_ms
        if self._cooldown_until_ms is not None and now_ms < self._cooldown_until_ms:
            return self._cooldown_until_ms
        if record is not None and record.holder is not None and not self._has_expired(record, now_ms):
            return self._seen_at_ms + self._duration(record)
        return self._build_write(self.holder_id, self._highest_term + 1)

    def _decide_as_holder(self, record: LeaseRecord, now_ms: int, *, wanted: bool) -> LeaseWrite | int:
        """Decide the next step when the record names this node: release, reacquire in a higher term, renew or wait."""
        if not wanted:
            # Release the lease, so that other nodes need not wait for it to expire. This node stops being the leader
            # first, because another node may acquire the lease before the response to the write arrives. It then stays
            # out of the election for one lease duration.
            self._held_until_ms = None
            self._cooldown_until_ms = now_ms + self.timings.duration_ms
            return self._build_write(None, record.term)
        if record.term < self._highest_term or record.term == self._others_term:
            # The term is fenced off, or the record was edited. Another holder may have proposed in this term, and a
            # term must have only one holder.
            return self._build_write(self.holder_id, self._highest_term + 1)
        renew_at_ms = self._renewed_at_ms + self.timings.renew_interval_ms
        if self.is_held(now_ms) and now_ms < renew_at_ms:
            return renew_at_ms
        return self._build_write(self.holder_id, record.term)

    def _build_write(self, holder: str | None, term: int) -> LeaseWrite:
        return LeaseWrite(
            holder=holder,
            term=term,
            duration_ms=self.timings.duration_ms,
            expected_version=self._record.version if self._record is not None else None,
        )

    def _has_expired(self, record: LeaseRecord, now_ms: int) -> bool:
        return now_ms >= self._seen_at_ms + self._duration(record)

    def _duration(self, record: LeaseRecord) -> int:
        own_duration_ms = self.timings.duration_ms
        return (
            min(record.duration_ms, MAX_DURATION_FACTOR * own_duration_ms)
            if record.duration_ms > 0
            else own_duration_ms
        )


# Transfer of the lease at the request of governance.
#
# A request names the current term. The transfer raises the term, so a request cannot be replayed, and an unused request
# expires. A transfer affects only liveness, because any member may be the leader at any time.

MAX_TRANSFER_VALIDITY_MS = 10 * 60_000
"""A transfer request may expire at most this far in the future."""


@message(72, "writer_transfer")
class WriterTransfer:
    """A request, signed by governance, to transfer the leader lease to another validator."""

    world_id: Id
    target_id: Id  #: the validator that is to become the leader
    term: U64  #: the current term; the request is invalid in any other term
    expires_at_ms: I64  #: the request is invalid from this time on
    signatures: Annotated[tuple[KeySignature, ...], items_up_to(64)]


@message(73, "writer")
class Leader:
    """The current leader and its term, as far as one node knows."""

    holder_id: Id | None  #: null: the node knows of no leader
    term: U64


@message(74, "readiness")
class Readiness:
    """Whether a validator is ready to become the leader, and the height of its ledger."""

    reason: str | None  #: why it is not ready; null: it is ready
    height: U64  #: the height of its newest block


def check_has_lease(parameters: Parameters) -> None:
    """Raise Unsupported if the world has no leader lease, because its validators propose round-robin."""
    if parameters.leaseless:
        raise Unsupported("this world has no leader to transfer: its validators take turns proposing blocks")


def check_transfer(
    request: WriterTransfer, directory: Directory, *, revoked_key_ids: Collection[str] = (), now_ms: int
) -> None:
    """Verify a request to transfer the leader lease.

    Raises an AgentWorldError unless enough governance keys have signed it, its target is a member of the directory, and
    it expires within the next ten minutes. ``now_ms`` is Unix time.
    """
    if request.world_id != directory.world_id:
        raise WrongWorld("does not match this world", field="world_id", value=request.world_id)
    check_threshold(request, directory, revoked_key_ids=revoked_key_ids)
    if not now_ms < request.expires_at_ms <= now_ms + MAX_TRANSFER_VALIDITY_MS:
        remedy = "check that the clocks are synchronized, and sign the request again"
        raise InvalidField(
            "is in the past or too far in the future", field="expires_at_ms", value=request.expires_at_ms, remedy=remedy
        )
    if find_member(directory, request.target_id) is None:
        member_ids = ", ".join(member.member_id for member in directory.members[:8])
        raise NotFound(
            "is not a validator of this world", field="target_id", value=request.target_id, remedy=member_ids
        )


def check_term(request: WriterTransfer, leader: Leader) -> None:
    """Raise StateMismatch unless there is a leader, and its term is the one that the transfer request names."""
    if leader.holder_id is None:
        raise StateMismatch(
            "there is currently no leader", field="term", value=request.term, remedy="wait until a leader is elected"
        )
    if request.term != leader.term:
        detail = f"is outdated: the leader is now {leader.holder_id}, in term {leader.term}"
        raise StateMismatch(
            detail, field="term", value=request.term, remedy="if you still want the transfer, sign a new request"
        )


# Conversion between the lease record and a Kubernetes ``coordination.k8s.io`` Lease object.
#
# The term is ``leaseTransitions + 1``, so it never decreases while the object exists. The timestamps in the object are
# informational, and no node compares them.


def parse_lease_record(body: Mapping[str, Any]) -> LeaseRecord:
    """Convert a Kubernetes Lease object to a LeaseRecord. A Lease that has never had a holder has term 0."""
    spec = body.get("spec") or {}
    transitions = spec.get("leaseTransitions")
    return LeaseRecord(
        holder=spec.get("holderIdentity") or None,
        term=0 if transitions is None else int(transitions) + 1,
        duration_ms=int(spec.get("leaseDurationSeconds") or 0) * 1000,
        version=str(body["metadata"]["resourceVersion"]),
    )


def lease_spec(current_spec: Mapping[str, Any], write: LeaseWrite, *, now: str) -> dict[str, Any]:
    """Return the spec of a Kubernetes Lease with a write applied to it.

    ``now`` is an informational timestamp for ``renewTime`` and, if the term changes, for ``acquireTime``.
    """
    spec = dict(current_spec)
    if spec.get("leaseTransitions") != write.term - 1:
        spec["acquireTime"] = now
    spec["holderIdentity"] = write.holder or ""
    spec["leaseTransitions"] = write.term - 1
    spec["leaseDurationSeconds"] = max(1, -(-write.duration_ms // 1000))
    spec["renewTime"] = now
    return spec
