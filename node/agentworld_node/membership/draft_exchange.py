"""Gossip drafts: membership directories and key revocations that do not have enough signatures yet.

In a shared world, several parties hold governance keys. A party submits a draft to its own node, and the other parties
read it from theirs, add their signatures and submit it again. Each node merges the signatures of all copies.

A draft is held only in memory. Its only effect is that the validators which it would add may connect, so that they can
catch up. It is forgotten after a minute, so the party that wants it signed keeps resubmitting it. To prevent flooding,
a draft needs a valid signature of a governance key, and each key has its own quota.
"""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import Container
from functools import cached_property

from agentworld_core.codec import encode
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, InvalidField, StateMismatch, Unauthorized, WrongWorld
from agentworld_core.ids import protocol, topic
from agentworld_core.membership.directory import (
    EARLY,
    EXPIRED,
    OUTDATED,
    check_proposal,
    find_revoked,
    is_expired,
    usable_governance,
)
from agentworld_core.membership.drafts import DRAFT_LIFETIME_MS, Draft
from agentworld_core.messages import Directory, Revocation, directory_or_revocation
from agentworld_core.signing import unsigned, unsigned_id
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.network.interface import Network
from agentworld_node.sync.signed_set import RefusedMessages, publish
from agentworld_util.clock import monotonic_ms, world_ms

FOUNDING = protocol("founding")
GOSSIP = "membership.draft"
# A draft is forgotten if no copy of it has arrived for this long.
DRAFT_TTL_MS = 60_000
# An unchanged draft that is resubmitted is gossiped again at most this often.
REPEAT_MS = 10_000
# The quota of each governance key.
DRAFTS_PER_KEY = 8
BYTES_PER_KEY = 1024 * 1024
MAX_FUTURE_MS = 3_600_000
"""The furthest into the future that a partially signed key revocation may be dated.

Its expiry counts from that date, so without a limit it could stay valid forever.
"""


@dataclass(eq=False, kw_only=True)
class _DraftEntry:
    """A draft with its verified signatures and its encoding.

    ``signers`` are the ids of the signing keys that are currently valid governance keys. The times are on the monotonic
    clock.
    """

    document: Directory | Revocation
    data: bytes
    signers: tuple[str, ...]
    received_ms: int = 0
    gossiped_ms: int | None = None


@dataclass(eq=False, kw_only=True)
class DraftExchange:
    """Holds and gossips the partially signed governance documents that this node has received in the last minute.

    Each document carries the merged signatures of all its copies.
    """

    ledger: Ledger
    network: Network
    refused: RefusedMessages

    def __post_init__(self) -> None:
        self._topic = topic(self.ledger.genesis.world_id, GOSSIP)
        self._entries: dict[str, _DraftEntry] = {}  # keyed by the id of the document without its signatures
        self._verified_state = (0, 0)  # the latest epoch and the revocation count at the last full check

    def start(self) -> None:
        """Subscribe to the gossip of partially signed documents, and serve the genesis to any peer that requests it."""
        self.network.subscribe(self._topic, self._on_gossip)
        self.network.serve(FOUNDING, self._serve_founding)

    def drafts(self) -> list[tuple[Directory | Revocation, bytes]]:
        """Return the governance documents that are collecting signatures, in arrival order, each with its encoding."""
        self._prune()
        return [(entry.document, entry.data) for entry in self._entries.values()]

    def directories(self) -> list[Directory]:
        """Return the membership directories that are collecting signatures."""
        return [document for document, _ in self.drafts() if isinstance(document, Directory)]

    async def offer(self, document: Directory | Revocation) -> Directory | Revocation:
        """Store a partially signed document, gossip it, and return it with all signatures that this node knows.

        An unchanged document is gossiped at most once per ``REPEAT_MS``. Raises an AgentWorldError if the document has
        expired, does not fit the latest membership directory, or has no valid governance signature.
        """
        entry, has_changed = self._store(document)
        if has_changed or entry.gossiped_ms is None or entry.received_ms - entry.gossiped_ms > REPEAT_MS:
            entry.gossiped_ms = entry.received_ms
            await publish(self.network, self._topic, entry.data)
        return entry.document

    def _on_gossip(self, peer_id: str, payload: bytes) -> bool:
        """Store a gossiped draft. Return whether to relay it, which requires that all its signatures were accepted."""
        if self.refused.is_banned(GOSSIP, peer_id):
            return False
        try:
            document = directory_or_revocation(payload, limit=BYTES_PER_KEY)
            entry, _ = self._store(document)
        except AgentWorldError as error:
            self.refused.add(GOSSIP, peer_id, error)
            return False
        return all(signature in entry.document.signatures for signature in document.signatures)

    def _store(self, document: Directory | Revocation) -> tuple[_DraftEntry, bool]:
        """Merge a document into the stored drafts. Return its entry, and whether the draft or a signature was new."""
        self._prune()
        draft_id = unsigned_id(document)
        existing = self._entries.get(draft_id)
        entry = self._merge_signatures(document, existing)
        entry.received_ms = monotonic_ms()
        if entry is not existing:
            self._entries[draft_id] = entry
            self._enforce_quotas()
        return entry, entry is not existing

    def _merge_signatures(self, copy: Directory | Revocation, existing: _DraftEntry | None) -> _DraftEntry:
        """Return an entry that combines the stored draft (``existing``, if any) with the valid signatures of a copy.

        Only the signatures of additional keys are verified. If there are none, ``existing`` itself is returned. Raises
        Unauthorized if the copy has no valid governance signature, and another AgentWorldError if a new draft is
        expired or does not fit the latest membership directory.
        """
        latest, revoked = self.ledger.chain.directories[-1].directory, self.ledger.revocations.key_ids
        if existing is None:
            self._check_time(copy)
            _check_applicable(copy, latest, self.ledger.chain.directories[-1].omitted)
        signatures = {signature.key_id: signature for signature in (existing.document.signatures if existing else ())}
        additional = {
            signature.key_id: signature for signature in copy.signatures if signature.key_id not in signatures
        }
        if additional:
            bare = Draft(document=unsigned(copy), current=latest, revoked=tuple(revoked))
            verified = bare.merged(Draft(document=dataclasses.replace(copy, signatures=tuple(additional.values()))))
            signatures |= {signature.key_id: signature for signature in verified.document.signatures}
        signers = tuple(key.key_id for key in usable_governance(latest, revoked) if key.key_id in signatures)
        if not any(signatures[key_id] in copy.signatures for key_id in signers):
            message = f"do not include a valid signature by a governance key of epoch {latest.epoch}"
            raise Unauthorized(message, field="signatures", remedy="sign the draft before you submit it")
        if existing is not None and len(signatures) == len(existing.document.signatures):
            return existing
        document = dataclasses.replace(copy, signatures=tuple(signatures[key_id] for key_id in sorted(signatures)))
        gossiped_ms = existing.gossiped_ms if existing else None
        return _DraftEntry(document=document, data=encode(document), signers=signers, gossiped_ms=gossiped_ms)

    def _check_time(self, document: Directory | Revocation) -> None:
        """Raise an AgentWorldError if a draft has expired, or is a revocation that is dated too far in the future."""
        now_ms = world_ms(self.ledger.chain)
        remedy = f"prepare the draft again (the world's current time is {now_ms} ms)"
        if isinstance(document, Directory):
            if is_expired(document, now_ms):
                expires_at_ms = document.expires_at_ms
                raise InvalidField(
                    "has expired", field="expires_at_ms", value=expires_at_ms, remedy=remedy, reason=EXPIRED
                )
        elif not -MAX_FUTURE_MS <= now_ms - document.revoked_at_ms < DRAFT_LIFETIME_MS:
            if document.revoked_at_ms < now_ms:
                message, reason = "is at least 14 days in the past", EXPIRED
            else:
                message, reason = "is in the future", EARLY
            raise StateMismatch(
                message, field="revoked_at_ms", value=document.revoked_at_ms, remedy=remedy, reason=reason
            )

    def _prune(self) -> None:
        """Delete the drafts that have expired or have not been resubmitted recently.

        After a membership change or a revocation, also verify all drafts again. This deletes the obsolete ones, and
        removes the signatures of keys that are no longer valid.
        """
        state = (self.ledger.chain.directories[-1].directory.epoch, len(self.ledger.revocations))
        has_changed = state != self._verified_state
        self._verified_state = state
        oldest_ms = monotonic_ms() - DRAFT_TTL_MS
        self._entries = {draft_id: entry for draft_id, entry in self._entries.items() if entry.received_ms > oldest_ms}
        for draft_id, entry in list(self._entries.items()):
            try:
                self._check_time(entry.document)
                if has_changed:
                    verified = self._merge_signatures(entry.document, None)
                    entry.document, entry.data, entry.signers = verified.document, verified.data, verified.signers
            except AgentWorldError:
                del self._entries[draft_id]

    def _enforce_quotas(self) -> None:
        """Limit the partially signed documents that are stored per governance key, and delete the excess.

        Each document counts toward the quota of one of its signers, and is deleted if none of them has room. Documents
        with the fewest signatures get a place first, and among those the newest. Documents that a key has only
        co-signed therefore do not evict its own.
        """
        counts, sizes = Counter[str](), Counter[str]()
        order = sorted(self._entries.items(), key=lambda item: (-len(item[1].signers), item[1].received_ms))
        for draft_id, entry in reversed(order):
            max_used_bytes = BYTES_PER_KEY - len(entry.data)
            charged_key = next(
                (key for key in entry.signers if counts[key] < DRAFTS_PER_KEY and sizes[key] <= max_used_bytes), None
            )
            if charged_key is None:
                del self._entries[draft_id]
            else:
                counts[charged_key] += 1
                sizes[charged_key] += len(entry.data)

    @cached_property
    def _encoded_genesis(self) -> bytes:
        return Draft(document=self.ledger.genesis).encode()

    async def _serve_founding(self, _peer_id: str, _payload: bytes) -> bytes:
        """Return the fully signed genesis to a peer that asks for the draft from which the world is being founded.

        Before a world starts, its parties exchange the genesis through this request to collect signatures. Running
        nodes answer it too, so that a party that asks late still gets the genesis.
        """
        return self._encoded_genesis


def _check_applicable(document: Directory | Revocation, latest: Directory, omitted: Container[str]) -> None:
    """Raise an AgentWorldError if a partially signed document would be invalid even with enough signatures.

    ``latest`` is the latest membership directory, against which the document is checked.
    """
    if isinstance(document, Directory):
        check_proposal(latest, document, omitted=omitted)
        if document.activation_delay == 0:
            raise InvalidField("must be at least 1 block", field="activation_delay", value=0)
    elif document.world_id != latest.world_id:
        raise WrongWorld("refers to a different world", field="world_id", value=document.world_id)
    elif document.key_id in omitted or find_revoked(latest, document.key_id):
        # Refuse the draft only once a directory lists the revocation, not as soon as this node knows it. If one of its
        # signing keys is replaced before that, the revocation has to be signed again.
        raise StateMismatch("is already revoked", field="key_id", value=document.key_id, reason=OUTDATED)
