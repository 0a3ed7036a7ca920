"""Board of drafts: carries directories and revocations that lack signatures to those who may sign them.

Nothing on it counts, and nothing is stored: whoever wants a document signed offers it again and again. Only governance
can put something there, and each of its keys has room of its own.
"""

from __future__ import annotations

import dataclasses
from collections import Counter
from functools import cached_property

from agentworld_client.util.clock import monotonic_ms, world_ms
from agentworld_core.codec import encode
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, InvalidField, StateMismatch, Unauthorized, WrongWorld
from agentworld_core.ids import topic
from agentworld_core.membership.directory import EARLY, EXPIRED, OUTDATED, check_proposal, is_expired, usable_governance
from agentworld_core.membership.drafts import DRAFT_LIFETIME_MS, Draft
from agentworld_core.messages import Directory, Revocation, directory_or_revocation
from agentworld_core.signing import unsigned, unsigned_id
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.network.interface import Network
from agentworld_node.sync.genesis_check import FOUNDING
from agentworld_node.sync.signed_set import RefusedMessages, publish

GOSSIP = "membership.draft"
KEPT_MS = 60_000
REPEAT_MS = 10_000
DRAFTS_PER_KEY = 8
BYTES_PER_KEY = 1024 * 1024
AHEAD_MS = 3_600_000
"""So far a revocation may be dated ahead; one of a later date would never leave the board."""


@dataclass(eq=False, kw_only=True)
class _Posted:
    """A document with checked signatures; ``signers`` are the keys among them that govern now."""

    document: Directory | Revocation
    data: bytes
    signers: tuple[str, ...]
    heard_ms: int = 0
    gossiped_ms: int | None = None


@dataclass(eq=False, kw_only=True)
class Board:
    """The drafts that this node has heard of in the last minute, each with the signatures of all its copies."""

    ledger: Ledger
    network: Network
    refused: RefusedMessages

    def __post_init__(self) -> None:
        self._topic = topic(self.ledger.genesis.world_id, GOSSIP)
        self._posted: dict[str, _Posted] = {}  # by id without signatures
        self._checked_at = (0, 0)  # the latest epoch and the number of revocations when all were checked

    def start(self) -> None:
        """Listens for drafts, and gives the genesis to whoever asks."""
        self.network.subscribe(self._topic, self._on_gossip)
        self.network.serve(FOUNDING, self._serve_founding)

    def drafts(self) -> list[tuple[Directory | Revocation, bytes]]:
        """Returns the documents with their encodings, in the order in which they came."""
        self._tidy()
        return [(posted.document, posted.data) for posted in self._posted.values()]

    async def offer(self, document: Directory | Revocation) -> Directory | Revocation:
        """Takes a document and returns it with all signatures known; raises a typed error unless it may be here."""
        posted, is_news = self._take(document)
        if is_news or posted.gossiped_ms is None or posted.heard_ms - posted.gossiped_ms > REPEAT_MS:
            posted.gossiped_ms = posted.heard_ms
            await publish(self.network, self._topic, posted.data)
        return posted.document

    def _on_gossip(self, peer_id: str, payload: bytes) -> bool:
        if self.refused.is_banned(GOSSIP, peer_id):
            return False
        try:
            document = directory_or_revocation(payload, limit=BYTES_PER_KEY)
            posted, _ = self._take(document)
        except AgentWorldError as error:
            self.refused.add(GOSSIP, peer_id, error)
            return False
        return all(item in posted.document.signatures for item in document.signatures)

    def _take(self, document: Directory | Revocation) -> tuple[_Posted, bool]:
        """Returns the document as it is held now, and whether anything of it was new."""
        self._tidy()
        name = unsigned_id(document)
        known = self._posted.get(name)
        posted = self._merged(document, known)
        posted.heard_ms = monotonic_ms()
        if posted is not known:
            self._posted[name] = posted
            self._make_room()
        return posted, posted is not known

    def _merged(self, copy: Directory | Revocation, known: _Posted | None) -> _Posted:
        """Returns what is known with the good signatures of a copy; only those of further keys are checked."""
        latest, revoked = self.ledger.chain.directories[-1].directory, self.ledger.revocations.key_ids
        if known is None:
            self._check_time(copy)
            _check_fit(copy, latest)
        held = {item.key_id: item for item in (known.document.signatures if known else ())}
        further = {item.key_id: item for item in copy.signatures if item.key_id not in held}
        if further:
            bare = Draft(document=unsigned(copy), current=latest, revoked=tuple(revoked))
            checked = bare.merged(Draft(document=dataclasses.replace(copy, signatures=tuple(further.values()))))
            held |= {item.key_id: item for item in checked.document.signatures}
        signers = tuple(key.key_id for key in usable_governance(latest, revoked) if key.key_id in held)
        if not any(held[key_id] in copy.signatures for key_id in signers):
            says = f"has no valid one of a governance key of epoch {latest.epoch}"
            raise Unauthorized(says, field="signatures", remedy="sign it before you offer it")
        if known is not None and len(held) == len(known.document.signatures):
            return known
        document = dataclasses.replace(copy, signatures=tuple(held[key_id] for key_id in sorted(held)))
        gossiped_ms = known.gossiped_ms if known else None
        return _Posted(document=document, data=encode(document), signers=signers, gossiped_ms=gossiped_ms)

    def _check_time(self, document: Directory | Revocation) -> None:
        now_ms = world_ms(self.ledger.chain)
        remedy = f"prepare it again; it is {now_ms} in this world"
        if isinstance(document, Directory):
            if is_expired(document, now_ms):
                ended = document.expires_at_ms
                raise InvalidField("has expired", field="expires_at_ms", value=ended, remedy=remedy, reason=EXPIRED)
        elif not -AHEAD_MS <= now_ms - document.revoked_at_ms < DRAFT_LIFETIME_MS:
            says, reason = ("is 14 days ago", EXPIRED) if document.revoked_at_ms < now_ms else ("is yet to come", EARLY)
            raise StateMismatch(says, field="revoked_at_ms", value=document.revoked_at_ms, remedy=remedy, reason=reason)

    def _tidy(self) -> None:
        """Drops what nobody offers any more and what fits no more, and the signatures of keys that count no more."""
        state = (self.ledger.chain.directories[-1].directory.epoch, len(self.ledger.revocations))
        has_changed, self._checked_at = state != self._checked_at, state
        oldest_ms = monotonic_ms() - KEPT_MS
        self._posted = {name: posted for name, posted in self._posted.items() if posted.heard_ms > oldest_ms}
        for name, posted in list(self._posted.items()):
            try:
                self._check_time(posted.document)
                if has_changed:
                    again = self._merged(posted.document, None)
                    posted.document, posted.data, posted.signers = again.document, again.data, again.signers
            except AgentWorldError:
                del self._posted[name]

    def _make_room(self) -> None:
        """Keeps each document for which one of its signers has room.

        Those with the fewest signatures come first: what a key has only co-signed does not push out what is its own.
        """
        counts, sizes = Counter[str](), Counter[str]()
        order = sorted(self._posted.items(), key=lambda item: (-len(item[1].signers), item[1].heard_ms))
        for name, posted in reversed(order):
            room = BYTES_PER_KEY - len(posted.data)
            payer = next((key for key in posted.signers if counts[key] < DRAFTS_PER_KEY and sizes[key] <= room), None)
            if payer is None:
                del self._posted[name]
            else:
                counts[payer] += 1
                sizes[payer] += len(posted.data)

    @cached_property
    def _founding(self) -> bytes:
        return Draft(document=self.ledger.genesis).encode()

    async def _serve_founding(self, _peer_id: str, _payload: bytes) -> bytes:
        """Answers as a founder does who still collects signatures, so that one who asks late gets the genesis too."""
        return self._founding


def _check_fit(document: Directory | Revocation, latest: Directory) -> None:
    """Raises a typed error unless enough signatures would make the document count."""
    if isinstance(document, Directory):
        check_proposal(latest, document)
        if document.activation_delay == 0:
            raise InvalidField("must be at least 1 block", field="activation_delay", value=0)
    elif document.world_id != latest.world_id:
        raise WrongWorld("is another world", field="world_id", value=document.world_id)
    elif any(item.key_id == document.key_id for item in latest.revoked):
        # Not before an epoch lists it: if a key that signed it is replaced first, it has to be signed again.
        raise StateMismatch("is revoked already", field="key_id", value=document.key_id, reason=OUTDATED)
