"""Membership sync: stores signed directories and revocations, gossips them and fetches missing ones.

A revocation counts on a node as soon as it is durable there. A directory counts when a block has carried it; until then
every node keeps it for the next writer. Both are gossiped repeatedly. Revocations that a node missed come by
anti-entropy; a directory that it missed comes with its block.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from agentworld_client.util.clock import world_ms
from agentworld_core.codec import decode, encode
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, InvalidField, KeyRevoked, StateMismatch
from agentworld_core.ids import topic
from agentworld_core.membership.audit import APPLIED, DIRECTORY, REFUSED, RESTORE, REVOCATION
from agentworld_core.membership.directory import (
    EXPIRED,
    FORKED,
    OUTDATED,
    check_next_directory,
    directory_hash,
    is_expired,
)
from agentworld_core.membership.revocation import check_revocation
from agentworld_core.messages import BlockBundle, Directory, Revocation, Revocations
from agentworld_core.signing import unsigned_id
from agentworld_node.consensus.executor import WaitingDirectory
from agentworld_node.consensus.validator import ValidatorRole
from agentworld_node.keyring import NodeKeyring
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.metrics import Metrics
from agentworld_node.network.interface import Network
from agentworld_node.storage.audit_log import AuditLog
from agentworld_node.sync.signed_set import (
    ANSWER_LIMIT,
    RefusedMessages,
    SignedSet,
    SignedSetExchange,
    WholeSet,
    publish,
)
from agentworld_node.util.aio import sleep_aligned

log = logging.getLogger(__name__)

REPEAT_SECONDS = 2.0
REPEATED_FOR_SECONDS = 20.0
REPEATED_AT_ONCE = 64
"""Who misses one of thousands learns of it when revocations are compared."""
MESSAGE_LIMIT = 1024 * 1024
AUDITED_EPOCHS = 64
"""So many of the newest epochs are looked for in the audit log at a start."""
CONTROL = "control"
"""Who asked, for what comes by the control interface."""


@dataclass(eq=False, kw_only=True)
class SharedRevocations(SignedSet[Revocation]):
    """Signed set of all revocations that this node knows."""

    gossip = "membership.revoke"
    request = "compare_revocations"
    whole = WholeSet[Revocation](
        "get_revocations",
        lambda world_id, items: encode(Revocations(world_id, items)),
        lambda answer: decode(Revocations, answer, limit=ANSWER_LIMIT).statements,
    )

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

    def lacks(self, item: Revocation, storing: Sequence[Revocation]) -> bool:
        return item.key_id not in self.keyring.revocations and all(item.key_id != other.key_id for other in storing)

    def check(self, item: Revocation, peer_id: str) -> None:
        # Forced, since the node that took it from governance has checked that enough governance keys remain. If others
        # checked it again, by what they know, nodes could differ for ever.
        latest = self.ledger.chain.directories[-1].directory
        with audited_refusal(self.audit, item, peer_id):
            check_revocation(item, latest, revoked_key_ids=self.keyring.revocations.key_ids, forced=True)

    async def add(self, item: Revocation) -> bool:
        await self.ledger.store_revocation(item)
        if not self.keyring.revocations.add(item):
            return False
        log.warning("key %s is revoked: %s", item.key_id, item.reason)
        audit_applied(self.audit, item)
        self.on_added()
        return True


@dataclass(kw_only=True, eq=False)
class MembershipRole:
    """Holder of the directory that waits for a block, and of all revocations."""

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
        self._repeated: dict[str, float] = {}  # by key id of revocations that governance gave this node
        self._directory_topic = topic(world_id, "membership")
        self.exchange = SignedSetExchange(
            SharedRevocations(
                ledger=self.ledger, keyring=self.keyring, audit=self.audit, on_added=self.validator.work_changed
            ),
            world_id=world_id,
            network=self.network,
            refused=self.refused,
        )

        # A crash may have come between a decision and its entry, and the log may be younger than the ledger.
        for scheduled in self.ledger.chain.directories[-AUDITED_EPOCHS:]:
            audit_applied(self.audit, scheduled.directory)
        for statement in self.keyring.revocations.statements:
            audit_applied(self.audit, statement)

    def start(self, tasks: asyncio.TaskGroup) -> None:
        """Listens, serves and repeats until the task group ends."""
        self.exchange.start(tasks, asks=False)  # the comparer says when
        self.network.subscribe(self._directory_topic, self._on_directory)
        tasks.create_task(self._repeat_forever(), name="repeat-membership")

    def _latest(self) -> Directory:
        return self.ledger.chain.directories[-1].directory

    async def submit_directory(self, proposed: Directory, *, restore: bool = False) -> dict[str, Any]:
        """Accepts the next directory; raises a typed error unless it follows the latest and governance signed it.

        ``restore`` is for one from a copy of a world. The audit log then says so, and an epoch that has been followed
        by another is refused.
        """
        kind = RESTORE if restore else DIRECTORY
        with audited_refusal(self.audit, proposed, CONTROL, kind=kind):
            state = self._take_directory(proposed, restore=restore)
        if restore:
            self.audit.add(kind, _about(proposed)[1], state, asked_by=CONTROL)
        if state == "waiting":
            await publish(self.network, self._directory_topic, encode(proposed))
        return {"epoch": proposed.epoch, "hash": directory_hash(proposed), "status": state}

    async def submit_revocation(self, statement: Revocation, *, force: bool) -> dict[str, Any]:
        """Accepts a statement and answers when it is durable; raises a typed error unless it proves itself."""
        with audited_refusal(self.audit, statement, CONTROL):
            check_revocation(
                statement,
                self._latest(),
                revoked_key_ids=self.keyring.revocations.key_ids,
                forced=force or statement.key_id in self.keyring.revocations,
            )
        is_new = statement.key_id not in self.keyring.revocations
        await self.exchange.keep(statement)
        if is_new and len(self._repeated) < REPEATED_AT_ONCE:
            # Who hears of it by gossip passes it on once. If all repeated it, each would cost every node N messages.
            self._repeated[statement.key_id] = time.monotonic()
        held = self.keyring.revocations.get(statement.key_id) or statement
        return {
            "key_id": held.key_id,
            "statement": unsigned_id(held),
            "status": "revoked",
            "set_hash": self.keyring.revocations.hash,
        }

    def _take_directory(self, proposed: Directory, *, restore: bool = False) -> str:
        """Returns ``waiting`` or ``committed``; raises a typed error for a directory that cannot be the next one.

        Every directory from outside of a block comes here, from any sender, and the first check that fails says why it
        is refused.
        """
        latest = self._latest()
        # 1. The ledger decides: what it has is committed, and no other directory of that epoch can be.
        if proposed.epoch <= latest.epoch and proposed.world_id == latest.world_id:
            known = self.ledger.directory(proposed.epoch)
            same = known is not None and directory_hash(known) == directory_hash(proposed)
            if same and not (restore and proposed.epoch < latest.epoch):
                return "committed"
            raise StateMismatch(
                f"epoch {latest.epoch} is already in the ledger",
                field="epoch",
                value=proposed.epoch,
                remedy="build the next epoch on the latest directory",
                reason=OUTDATED if same else FORKED,
            )
        if proposed.activation_delay == 0:
            says = "must be at least 1 block: only a world that is restored gets validators that nobody has voted for"
            raise InvalidField(says, field="activation_delay", value=0)
        # 2. It follows the latest directory, and enough governance keys signed it that are still trusted.
        check_next_directory(latest, proposed)
        now_ms = world_ms(self.ledger.chain)
        if is_expired(proposed, now_ms):
            remedy = f"sign it for longer; it is {now_ms} in this world"
            ended = proposed.expires_at_ms
            raise InvalidField("has expired", field="expires_at_ms", value=ended, remedy=remedy, reason=EXPIRED)
        if not self.waiting.has_enough_signers(proposed):
            raise KeyRevoked("are by governance keys that have been revoked", field="signatures")
        # 3. The first one of an epoch stays, so that governance learns of two that exclude each other.
        waiting = self.waiting.get()
        if waiting is not None and directory_hash(waiting) != directory_hash(proposed):
            raise StateMismatch(
                "another directory of this epoch waits for a block",
                field="epoch",
                value=proposed.epoch,
                remedy="wait until it is in the ledger and build on it",
                reason=FORKED,
            )
        if waiting is None:
            self.waiting.put(proposed)
            self.validator.work_changed()
        return "waiting"

    def committed(self, bundle: BlockBundle) -> None:
        """Notes in the audit log which directory a committed block has brought."""
        if bundle.batch.directory is not None:
            audit_applied(self.audit, bundle.batch.directory)

    def _on_directory(self, peer_id: str, payload: bytes) -> bool:
        if self.refused.is_banned("membership", peer_id):
            return False
        try:
            proposed = decode(Directory, payload, limit=MESSAGE_LIMIT)
            if proposed.epoch <= self._latest().epoch:
                return False  # it is not worth checking, since others get it with its block
            if not self.waiting.holds(proposed):
                with audited_refusal(self.audit, proposed, peer_id):
                    self._take_directory(proposed)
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
            before = time.monotonic() - REPEATED_FOR_SECONDS
            self._repeated = {key_id: since for key_id, since in self._repeated.items() if since > before}
            for statement in filter(None, map(self.keyring.revocations.get, self._repeated)):
                await self.exchange.publish(statement)


# Entries of the audit log


def audit_applied(audit: AuditLog, document: Directory | Revocation) -> None:
    """Adds that a document counts, with the keys that signed it, unless the log has it."""
    signers = ",".join(item.key_id for item in document.signatures)
    audit.add(*_about(document), APPLIED, reason=document.reason or "", asked_by=signers)


@contextlib.contextmanager
def audited_refusal(
    audit: AuditLog, document: Directory | Revocation, asked_by: str, *, kind: str | None = None
) -> Iterator[None]:
    """Adds why a document is refused, and raises the error on."""
    try:
        yield
    except AgentWorldError as error:
        usual, about = _about(document)
        audit.add(kind or usual, about, REFUSED, reason=f"{error.reason}: {error}", asked_by=asked_by)
        raise


def _about(document: Directory | Revocation) -> tuple[str, dict[str, str | int]]:
    if isinstance(document, Directory):
        return DIRECTORY, {"epoch": document.epoch, "hash": directory_hash(document)}
    return REVOCATION, {"key_id": document.key_id, "hash": unsigned_id(document)}
