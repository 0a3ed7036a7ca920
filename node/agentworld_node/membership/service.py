"""Accept, store and gossip signed membership directories and key revocations.

A revocation takes effect on a node as soon as that node has stored it durably. A directory takes effect only through a
block that includes it. Until then every node keeps it, because any of them may become the next proposer.

Both are gossiped repeatedly. A node that misses a revocation gets it through anti-entropy (see ``revocation_sync``). A
node that misses a directory gets it with its block.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from agentworld_core.codec import decode, encode
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, InvalidField, KeyRevoked, StateMismatch
from agentworld_core.ids import topic
from agentworld_core.membership.audit import APPLIED, DIRECTORY, REFUSED, RESTORE, REVOCATION
from agentworld_core.membership.directory import (
    EXPIRED,
    FORKED,
    OUTDATED,
    directory_hash,
    is_expired,
    trusted_key_ids,
)
from agentworld_core.membership.revocation import check_revocation
from agentworld_core.messages import BlockBundle, Directory, Revocation
from agentworld_core.signing import unsigned_id
from agentworld_node.consensus.executor import WaitingDirectory
from agentworld_node.consensus.validator import ValidatorRole
from agentworld_node.keyring import NodeKeyring
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.metrics import Metrics
from agentworld_node.network.interface import Network
from agentworld_node.storage.audit_log import AuditLog
from agentworld_node.sync.signed_set import RefusedMessages, SignedSet, SignedSetExchange, publish
from agentworld_node.util.aio import sleep_aligned
from agentworld_util.clock import world_ms

log = logging.getLogger(__name__)

# The interval at which the waiting directory and recent revocations are gossiped again, and for how long a revocation
# is.
REPEAT_SECONDS = 2.0
REPEAT_DURATION_SECONDS = 20.0
MAX_REPEATED_REVOCATIONS = 64
"""The maximum number of revocations that are gossiped repeatedly. Any others spread through anti-entropy."""
MESSAGE_LIMIT = 1024 * 1024
AUDITED_EPOCHS = 64
"""At startup, the audit log is backfilled with up to this many of the newest directories, and of revocations."""
CONTROL_REQUESTER = "control"
"""The requester that the audit log names for documents that were submitted through the control API."""


@dataclass(eq=False, kw_only=True)
class SharedRevocations(SignedSet[Revocation]):
    """The key revocations that this node knows, as a signed set that nodes synchronize by anti-entropy."""

    gossip = "membership.revoke"
    request = "compare_revocations"

    ledger: Ledger
    keyring: NodeKeyring
    audit: AuditLog
    on_added: Callable[[], None]

    @property
    def digest(self) -> str:
        return self.keyring.revocations.hash

    def items(self) -> Iterable[Revocation]:
        return self.keyring.revocations.statements

    def label(self, item: Revocation) -> int:
        return int(item.key_id[:16], 16)

    def decode(self, payload: bytes) -> Revocation:
        return decode(Revocation, payload, limit=MESSAGE_LIMIT)

    def needs(self, item: Revocation, storing: Sequence[Revocation]) -> bool:
        return item.key_id not in self.keyring.revocations and all(item.key_id != other.key_id for other in storing)

    def check(self, item: Revocation, peer_id: str) -> None:
        # Use ``forced``, because the node that accepted the revocation from governance has already checked that enough
        # governance keys remain. If each node repeated that check against its own revocations, their sets could differ
        # forever.
        latest = self.ledger.chain.directories[-1]
        with audited_refusal(self.audit, item, peer_id):
            check_revocation(
                item, latest.directory, revoked_key_ids=self.keyring.revocations, forced=True, omitted=latest.omitted
            )

    async def add(self, item: Revocation) -> bool:
        await self.ledger.store_revocation(item)
        if not self.keyring.revocations.add(item):
            return False
        log.warning("key %s is revoked: %s", item.key_id, item.reason)
        audit_applied(self.audit, item)
        self.on_added()
        return True

    def has(self, item: Revocation) -> bool:
        return self.keyring.revocations.get(item.key_id) == item

    async def add_backlog(self, payloads: Sequence[bytes], /) -> int:
        # A new node of an old world would take minutes to write and gossip each of thousands of revocations. Those of
        # trusted keys are left to the caller, because they are urgent, and may invalidate the signatures of others.
        latest, revoked = self.ledger.chain.directories[-1], self.keyring.revocations
        trusted_ids, valid = trusted_key_ids(latest.directory), dict[str, Revocation]()
        for payload in payloads:
            with contextlib.suppress(AgentWorldError):  # the caller reports the items that are not stored
                item = self.decode(payload)
                if item.key_id not in revoked and item.key_id not in trusted_ids:
                    check_revocation(
                        item, latest.directory, revoked_key_ids=revoked, forced=True, omitted=latest.omitted
                    )
                    valid[item.key_id] = item
        if not valid:
            return 0
        await self.ledger.store_revocations(list(valid.values()))
        added = [item for item in valid.values() if revoked.add(item)]
        for item in added:
            audit_applied(self.audit, item)
        log.info("stored %d earlier key revocations", len(added))
        self.on_added()
        return len(added)


@dataclass(kw_only=True, eq=False)
class MembershipRole:
    """Accepts the next membership directory and key revocations from governance and from peers, and gossips them."""

    ledger: Ledger
    keyring: NodeKeyring
    network: Network
    metrics: Metrics
    waiting: WaitingDirectory
    validator: ValidatorRole
    audit: AuditLog
    refused: RefusedMessages

    def __post_init__(self) -> None:
        world_id = self.ledger.genesis.world_id
        self._repeated: dict[str, float] = {}  # when each revocation was submitted to this node, by key id
        self._directory_topic = topic(world_id, "membership")
        self.revocations = SharedRevocations(
            ledger=self.ledger, keyring=self.keyring, audit=self.audit, on_added=self.validator.work_changed
        )
        self.exchange = SignedSetExchange(
            self.revocations,
            world_id=world_id,
            network=self.network,
            refused=self.refused,
        )

        # Add any missing audit entries. The node may have crashed between applying a document and logging it, or the
        # audit log may have been created later than the ledger.
        for scheduled in self.ledger.chain.directories[-AUDITED_EPOCHS:]:
            audit_applied(self.audit, scheduled.directory)
        for statement in self.keyring.revocations.in_order[-AUDITED_EPOCHS:]:
            audit_applied(self.audit, statement)

    def start(self, tasks: asyncio.TaskGroup) -> None:
        """Subscribe to directory and revocation gossip, serve revocations to peers, and start the rebroadcast task."""
        self.exchange.start(tasks, periodic=False)  # RevocationComparer decides when to sync with a peer
        self.network.subscribe(self._directory_topic, self._on_directory)
        tasks.create_task(self._repeat_forever(), name="repeat-membership")

    def _latest_directory(self) -> Directory:
        return self.ledger.chain.directories[-1].directory

    async def submit_directory(self, proposed: Directory, *, restore: bool = False) -> dict[str, Any]:
        """Verify the next membership directory, queue it for a block, and gossip it.

        Return its epoch, hash and status, which is "waiting", or "committed" if the ledger already has it. Raises an
        AgentWorldError unless it follows the latest directory and governance has signed it.

        ``restore`` marks a directory that comes from a backup. The audit log then records a restore, and a committed
        directory is refused if a later epoch exists.
        """
        kind = RESTORE if restore else DIRECTORY
        with audited_refusal(self.audit, proposed, CONTROL_REQUESTER, kind=kind):
            status = self._accept_directory(proposed, restore=restore)
        if restore:
            self.audit.add(kind, _audit_subject(proposed)[1], status, asked_by=CONTROL_REQUESTER)
        if status == "waiting":
            await publish(self.network, self._directory_topic, encode(proposed))
        return {"epoch": proposed.epoch, "hash": directory_hash(proposed), "status": status}

    async def submit_revocation(self, statement: Revocation, *, force: bool) -> dict[str, Any]:
        """Verify a key revocation, store it durably, and gossip it. Return a summary for the API response.

        Raises an AgentWorldError if it is not properly signed. Unless ``force`` is set, also raises one if too few
        governance keys would remain, or if the number of revoked keys has reached the maximum that a membership
        directory can hold.
        """
        with audited_refusal(self.audit, statement, CONTROL_REQUESTER):
            check_revocation(
                statement,
                self._latest_directory(),
                revoked_key_ids=self.keyring.revocations.key_ids,
                forced=force or statement.key_id in self.keyring.revocations,
                omitted=self.ledger.chain.directories[-1].omitted,
            )
        is_new = statement.key_id not in self.keyring.revocations
        await self.exchange.store(statement)
        if is_new and len(self._repeated) < MAX_REPEATED_REVOCATIONS:
            # Only the node that received the revocation from governance repeats it; the others relay it once. If all N
            # nodes repeated it, every node would receive N messages per interval.
            self._repeated[statement.key_id] = time.monotonic()
        stored = self.keyring.revocations.get(statement.key_id) or statement
        return {
            "key_id": stored.key_id,
            "statement": unsigned_id(stored),
            "status": "revoked",
            "set_hash": self.keyring.revocations.hash,
        }

    def _accept_directory(self, proposed: Directory, *, restore: bool = False) -> str:
        """Verify a membership directory and queue it for the next block. Return "waiting" or "committed".

        Every directory that arrives outside a block passes through here, whatever its sender. Raises the
        AgentWorldError of the first failed check if it cannot be the next directory.
        """
        latest = self._latest_directory()
        # 1. If the ledger already has this epoch, the directory is either the committed one or can never be committed.
        if proposed.epoch <= latest.epoch and proposed.world_id == latest.world_id:
            committed = self.ledger.directory(proposed.epoch)
            is_same = committed is not None and directory_hash(committed) == directory_hash(proposed)
            if is_same and not (restore and proposed.epoch < latest.epoch):
                return "committed"
            raise StateMismatch(
                f"epoch {latest.epoch} is already in the ledger",
                field="epoch",
                value=proposed.epoch,
                remedy="base the next epoch on the latest membership directory",
                reason=OUTDATED if is_same else FORKED,
            )
        if proposed.activation_delay == 0:
            message = "must be at least 1 block, because only a restore may activate validators without a vote"
            raise InvalidField(message, field="activation_delay", value=0)
        # 2. The directory must follow the latest one, and be signed by enough governance keys that are not revoked.
        self.ledger.chain.directories[-1].check_next(proposed)
        now_ms = world_ms(self.ledger.chain)
        if is_expired(proposed, now_ms):
            remedy = f"sign it again with a later expiry (the world's current time is {now_ms} ms)"
            expires_at_ms = proposed.expires_at_ms
            raise InvalidField("has expired", field="expires_at_ms", value=expires_at_ms, remedy=remedy, reason=EXPIRED)
        if not self.waiting.has_enough_signers(proposed):
            raise KeyRevoked("were made with revoked governance keys", field="signatures")
        # 3. The first directory of an epoch wins. A second one is refused, so that governance learns of the conflict.
        waiting = self.waiting.get()
        if waiting is not None and directory_hash(waiting) != directory_hash(proposed):
            raise StateMismatch(
                "another membership directory for this epoch is waiting to be committed",
                field="epoch",
                value=proposed.epoch,
                remedy="wait until it is committed, then base the next epoch on it",
                reason=FORKED,
            )
        if waiting is None:
            self.waiting.put(proposed)
            self.validator.work_changed()
        return "waiting"

    def committed(self, bundle: BlockBundle) -> None:
        """Add an audit log entry for the membership directory that a committed block includes, if it has one."""
        if bundle.batch.directory is not None:
            audit_applied(self.audit, bundle.batch.directory)

    def _on_directory(self, peer_id: str, payload: bytes) -> bool:
        if self.refused.is_banned("membership", peer_id):
            return False
        try:
            proposed = decode(Directory, payload, limit=MESSAGE_LIMIT)
            if proposed.epoch <= self._latest_directory().epoch:
                return False  # not worth verifying or relaying, since peers get it with its block
            if not self.waiting.holds(proposed):
                with audited_refusal(self.audit, proposed, peer_id):
                    self._accept_directory(proposed)
        except AgentWorldError as error:
            self.refused.add("membership", peer_id, error)
            return False
        return True

    async def _repeat_forever(self) -> None:
        while True:
            await sleep_aligned(REPEAT_SECONDS)
            waiting = self.waiting.get()
            if waiting is not None:
                await publish(self.network, self._directory_topic, encode(waiting))
            cutoff = time.monotonic() - REPEAT_DURATION_SECONDS
            self._repeated = {
                key_id: submitted_at for key_id, submitted_at in self._repeated.items() if submitted_at > cutoff
            }
            for statement in filter(None, map(self.keyring.revocations.get, self._repeated)):
                await self.exchange.publish(statement)


# Audit log entries


def audit_applied(audit: AuditLog, document: Directory | Revocation) -> None:
    """Record in the audit log that a directory or revocation was applied, and which keys signed it.

    The audit log ignores the entry if it already has it.
    """
    signers = ",".join(signature.key_id for signature in document.signatures)
    audit.add(*_audit_subject(document), APPLIED, reason=document.reason or "", asked_by=signers)


@contextlib.contextmanager
def audited_refusal(
    audit: AuditLog, document: Directory | Revocation, asked_by: str, *, kind: str | None = None
) -> Iterator[None]:
    """Return a context manager that records an AgentWorldError as a refusal of ``document``, and re-raises it."""
    try:
        yield
    except AgentWorldError as error:
        default_kind, subject = _audit_subject(document)
        audit.add(kind or default_kind, subject, REFUSED, reason=f"{error.reason}: {error}", asked_by=asked_by)
        raise


def _audit_subject(document: Directory | Revocation) -> tuple[str, dict[str, str | int]]:
    """Return the audit entry kind for a document, and the fields that identify the document."""
    if isinstance(document, Directory):
        return DIRECTORY, {"epoch": document.epoch, "hash": directory_hash(document)}
    return REVOCATION, {"key_id": document.key_id, "hash": unsigned_id(document)}
