"""Anti-entropy for signed sets, such as key revocations and equivocation evidence.

A *signed set* only grows, and each item can be verified by its signatures, no matter which peer sent it. The union of
two such sets is therefore always valid, and no peer has to be trusted.

New items are gossiped. In addition, each node periodically reconciles its set with one peer: it compares digests, finds
the missing items by exchanging sketches (see ``agentworld_core.set_reconciliation``), and fetches them. All nodes thus
converge on the same set, and a lost gossip message delays an item by only one interval.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence

from agentworld_core.codec import decode, encode
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import (
    AgentWorldError,
    MalformedEncoding,
    StateMismatch,
    Unauthorized,
    WrongWorld,
)
from agentworld_core.ids import protocol, topic
from agentworld_core.membership.directory import EXPIRED
from agentworld_core.ordering.rate import RateLimit, RateLimiter
from agentworld_core.peer_scores import PeerScores
from agentworld_core.set_reconciliation import (
    CELL_BYTES,
    LABEL_BYTES,
    MAX_WANTED,
    CompareSet,
    SetDifference,
    cells_to_bytes,
    decode_sketch,
    next_size,
    sketch,
    unpack_integers,
)
from agentworld_node.metrics import Metrics
from agentworld_node.network.interface import Network
from agentworld_node.util.aio import Spawner, await_shared, sleep_aligned, start_shared_task
from agentworld_util.clock import monotonic_ms

log = logging.getLogger(__name__)

RECONCILE_SECONDS = 15.0
NO_PEERS_RETRY_SECONDS = 1.0
REQUEST_TIMEOUT_SECONDS = 5.0
MAX_SKETCH_REQUESTS = 32
MAX_RESPONSE_BYTES = 8 * 1024 * 1024
MAX_LOGGED_REFUSALS = 16
# The rate at which a peer may send messages that we refuse but that may be valid, before we ban the peer.
TOLERATED_REFUSALS = RateLimit(per_second=8, burst=256)


@dataclass(frozen=True)
class SetComparison:
    """The result of reconciling a signed set with one peer.

    ``in_sync`` means that the digests were equal. Otherwise, ``missing`` is the number of items that only the peer had,
    ``merged`` the number of these that were accepted, and ``refused`` the number that failed verification.
    """

    in_sync: bool
    missing: int = 0
    merged: int = 0
    refused: int = 0


class SignedSet[Item](ABC):
    """A grow-only set of signed items. Subclasses define how the items are decoded, compared, verified and stored.

    ``SignedSetExchange`` synchronizes any such set with peers. ``gossip`` is the name of the topic for single items,
    and ``request`` the name of the protocol that compares sets.
    """

    gossip: str
    request: str

    @property
    @abstractmethod
    def digest(self) -> str:
        """A hash of the set, which is equal on two nodes once neither is missing an item that the other has."""

    @abstractmethod
    def items(self) -> Iterable[Item]:
        """Return all items that this node has."""

    @abstractmethod
    def label(self, item: Item) -> int:
        """Return the item's 64-bit id for set reconciliation.

        Equivalent items, of which one suffices, share a label.
        """

    @abstractmethod
    def decode(self, payload: bytes) -> Item:
        """Decode an item from a peer without verifying it, and raise an AgentWorldError if it is malformed."""

    @abstractmethod
    def needs(self, item: Item, storing: Sequence[Item]) -> bool:
        """Return whether an item is new, because neither the set nor ``storing`` has an equivalent one.

        ``storing`` holds the items that are being written to disk and are not in the set yet.
        """

    @abstractmethod
    def check(self, item: Item, peer_id: str, /) -> None:
        """Verify an item that a peer has sent, and raise an AgentWorldError if it is invalid."""

    @abstractmethod
    async def add(self, item: Item) -> bool:
        """Persist a verified item, then let it take effect, and return whether it was added to the set."""

    def has(self, item: Item) -> bool:
        """Return whether the set has exactly this item."""
        return item in self.items()

    async def add_backlog(self, _payloads: Sequence[bytes], /) -> int:
        """Verify and store at once those of many encoded items that need no gossip, and return their number."""
        return 0


class RefusedMessages:
    """Counts and logs the peer messages that this node refuses, and bans their senders where warranted.

    A malformed or wrongly signed message leads to an immediate ban. Refusals that an honest peer can cause, such as an
    outdated message, are tolerated up to a rate limit.
    """

    def __init__(self, metrics: Metrics, scores: PeerScores) -> None:
        self._metrics = metrics
        self._scores = scores
        self._tolerance = RateLimiter(TOLERATED_REFUSALS)
        self._ban_count = 0

    def is_banned(self, subject: str, peer_id: str) -> bool:
        """Return whether the peer is banned for this topic or protocol, so that its messages must be dropped unread."""
        return self._scores.is_banned(peer_id, subject, monotonic_ms())

    def add(self, subject: str, peer_id: str, error: AgentWorldError) -> None:
        """Record that a peer's message on the topic or protocol ``subject`` was refused, and ban the peer if warranted.

        Only the first few bans are logged as warnings, so that a peer cannot flood the log.
        """
        self._metrics.count("agentworld_messages_refused_total", topic=subject, code=error.code)
        # Some refusals do not prove dishonesty: a message may be outdated or early, this node may be several epochs
        # behind and not know the signing key, and clocks may differ. We tolerate those up to a rate limit. No honest
        # node relays a malformed or wrongly signed message, so that leads to an immediate ban.
        may_be_honest = isinstance(error, WrongWorld | StateMismatch | Unauthorized) or error.reason == EXPIRED
        must_ban = not may_be_honest or not self._tolerance.take(peer_id, now_ms=monotonic_ms())
        if must_ban:
            self._scores.ban(peer_id, subject, monotonic_ms(), why=str(error))
            self._ban_count += 1
        is_warning = must_ban and self._ban_count <= MAX_LOGGED_REFUSALS
        log.log(logging.WARNING if is_warning else logging.DEBUG, "rejected %s from %s: %s", subject, peer_id, error)


class SignedSetExchange[Item]:
    """Synchronizes a grow-only set of signed items, such as key revocations, with peers.

    It gossips new items, fetches missing ones, and answers the requests of peers.
    """

    def __init__(self, items: SignedSet[Item], *, world_id: str, network: Network, refused: RefusedMessages):
        self._items = items
        self._world_id = world_id
        self._topic = topic(world_id, items.gossip)
        self._protocol = protocol(items.request)
        self._network = network
        self._refused = refused
        self._storing: dict[int, tuple[Item, asyncio.Task[None]]] = {}
        self._sketch: tuple[str, list[int]] = ("", [])
        self._spawner = Spawner()

    def start(self, tasks: asyncio.TaskGroup, *, periodic: bool = True) -> None:
        """Start receiving gossip and answering requests, and reconcile periodically with each peer in turn.

        Pass ``periodic=False`` if the caller schedules the calls of ``reconcile`` itself.
        """
        self._spawner.open(tasks)
        self._network.serve(self._protocol, self._serve)
        self._network.subscribe(self._topic, self._on_gossip)
        if periodic:
            tasks.create_task(self._reconcile_forever(), name=f"reconcile-{self._items.gossip}")

    def store_in_background(self, item: Item) -> None:
        """Store and gossip a verified item in the background, unless the set does not need it."""
        if self._needs(item):
            self._spawner.spawn(self.store(item), name=f"keep-{self._items.gossip}")

    async def store(self, item: Item) -> None:
        """Store and gossip a verified item unless the set does not need it, and wait until that is done.

        An item that arrives from several sources at once is stored only once. The operation completes even if the
        caller is canceled, because a stored item must also take effect.
        """
        label = self._items.label(item)
        if label not in self._storing:
            if not self._needs(item):
                return
            self._storing[label] = (
                item,
                start_shared_task(self._add_and_publish(label, item), name=f"store-{self._items.gossip}"),
            )
        await await_shared(self._storing[label][1])

    async def publish(self, item: Item) -> None:
        """Gossip an item of the set to all peers."""
        await publish(self._network, self._topic, encode(item))

    async def _add_and_publish(self, label: int, item: Item) -> None:
        try:
            added = await self._items.add(item)
        finally:
            del self._storing[label]
        # Gossip only after the item is durable, so that a crash cannot make us forget an item that we have sent.
        if added:
            await self.publish(item)

    def _needs(self, item: Item) -> bool:
        return self._items.needs(item, [other for other, _ in self._storing.values()])

    def _on_gossip(self, peer_id: str, payload: bytes) -> bool:
        """Verify and store a gossiped item, and return whether the network should relay it."""
        if self._refused.is_banned(self._items.gossip, peer_id):
            return False
        try:
            item = self._items.decode(payload)
            if not self._needs(item):
                # Relay only the exact item that we have. An item that is merely equivalent has not been verified.
                return self._items.has(item)
            self._items.check(item, peer_id)
            self.store_in_background(item)
        except AgentWorldError as error:
            self._refused.add(self._items.gossip, peer_id, error)
            return False
        return True

    async def _reconcile_forever(self) -> None:
        running: dict[str, asyncio.Task[object]] = {}
        # Each peer has its own task, because a response has no deadline. A peer that trickles it delays no other.
        async with asyncio.TaskGroup() as tasks:
            for number in itertools.count():
                running = {peer_id: task for peer_id, task in running.items() if not task.done()}
                # Include banned peers. Their items are verified like all others, and a node that is behind may have
                # banned honest peers for items that it could not verify yet.
                peers = self._network.connected()
                if peers and (peer_id := peers[number % len(peers)]) not in running:
                    running[peer_id] = tasks.create_task(self.reconcile(peer_id), name="reconcile-with-peer")
                await sleep_aligned(RECONCILE_SECONDS if peers else NO_PEERS_RETRY_SECONDS)

    async def reconcile(self, peer_id: str) -> SetComparison | None:
        """Compare the set with a peer's, and fetch, verify and store the items that only the peer has.

        Returns the item counts, or None if the peer does not answer properly.
        """
        try:
            missing = await self._find_missing_labels(peer_id)
            if missing is None:
                return SetComparison(in_sync=True)
            merged = refused = 0
            for start in range(0, len(missing), MAX_WANTED):
                response = await self._request(peer_id, wanted=missing[start : start + MAX_WANTED])
                if response is None:
                    continue
                if len(missing) > MAX_WANTED:
                    merged += await self._items.add_backlog(response.items)
                for payload in response.items:
                    # Process the items sequentially: one item can revoke the key that has signed the next one.
                    accepted = await self._accept_fetched(peer_id, payload)
                    if accepted is True:
                        merged += 1
                    elif accepted is False:
                        refused += 1
        except AgentWorldError as error:
            log.debug("the request %s to %s failed: %s", self._items.request, peer_id, error)
            return None
        return SetComparison(in_sync=False, missing=len(missing), merged=merged, refused=refused)

    async def _find_missing_labels(self, peer_id: str) -> list[int] | None:
        """Return the 64-bit ids (labels) of the items that only the peer has, or None if both sets are equal.

        The difference is decoded from the peer's sketch, a compact summary of its set that can be extended cell by
        cell. This requests more cells until decoding succeeds, and raises MalformedEncoding if it still fails after
        ``MAX_SKETCH_REQUESTS`` requests.
        """
        digest, peer_cells = "", list[int]()
        for _ in range(MAX_SKETCH_REQUESTS):
            response = await self._request(peer_id, known=len(peer_cells))
            if response is None:
                return None
            # The peer's set has changed. Cells of different sets cannot be combined, so start over.
            if peer_cells and response.digest != digest:
                peer_cells = []
                continue
            digest = response.digest
            peer_cells += unpack_integers(response.cells, CELL_BYTES)
            own_cells = self._cells(len(peer_cells))
            differing_labels = decode_sketch(
                [peer_cell ^ own_cell for peer_cell, own_cell in zip(peer_cells, own_cells, strict=False)]
            )
            if differing_labels is not None:
                return sorted(differing_labels.difference(map(self._items.label, self._items.items())))
        raise MalformedEncoding("the peer's set cannot be compared with this node's", field="cells")

    async def _request(self, peer_id: str, *, known: int = 0, wanted: Sequence[int] = ()) -> SetDifference | None:
        """Request either items of a peer's set, or more of its sketch (the summary from which differences are decoded).

        ``wanted`` lists the 64-bit ids of the items to fetch. If it is empty, the peer sends the cells of its sketch
        after the first ``known`` ones. Returns None if the peer reports that both sets are equal.
        """
        labels = b"".join(label.to_bytes(LABEL_BYTES, "big") for label in wanted)
        request = encode(CompareSet(digest=self._items.digest, known_cells=known, wanted=labels))
        response = await self._network.request(peer_id, self._protocol, request, timeout=REQUEST_TIMEOUT_SECONDS)
        return decode(SetDifference, response, limit=MAX_RESPONSE_BYTES) if response else None

    async def _accept_fetched(self, peer_id: str, payload: bytes) -> bool | None:
        """Verify and store an item that was fetched from a peer.

        Returns True if the item was accepted, False if it is invalid, and None if the set did not need it.
        """
        try:
            item = self._items.decode(payload)
            if storing := self._storing.get(self._items.label(item)):
                await await_shared(storing[1])  # another source delivered it; wait until it is durable
                return None
            if not self._needs(item):
                return None
            self._items.check(item, peer_id)
        except AgentWorldError as error:
            self._refused.add(self._items.request, peer_id, error)
            return False
        await self.store(item)
        return True

    async def _serve(self, _peer_id: str, payload: bytes) -> bytes:
        """Answer a peer that is comparing its set with this node's.

        The response has the requested items, or more cells of the sketch from which the peer decodes the difference. It
        is empty if both sets are equal.
        """
        request = decode(CompareSet, payload)
        digest = self._items.digest
        if request.wanted:
            wanted = set(unpack_integers(request.wanted, LABEL_BYTES))
            items = tuple(encode(item) for item in self._items.items() if self._items.label(item) in wanted)
            return encode(SetDifference(digest=digest, cells=b"", items=items))
        if request.digest == digest:
            return b""
        size = next_size(request.known_cells)
        return encode(
            SetDifference(digest=digest, cells=cells_to_bytes(self._cells(size)[request.known_cells :]), items=())
        )

    def _cells(self, size: int) -> list[int]:
        """Return the first ``size`` cells of this set's sketch, the summary from which a peer decodes the difference.

        The sketch is cached until the set changes or more cells are needed.
        """
        digest = self._items.digest
        cached_digest, cells = self._sketch
        if cached_digest != digest or len(cells) < size:
            cells = sketch(map(self._items.label, self._items.items()), 2 * size)
            self._sketch = (digest, cells)
        return cells[:size]


async def publish(network: Network, name: str, payload: bytes) -> None:
    """Gossip a message on the topic ``name``. A failure is only logged, because peers can still fetch the data."""
    try:
        await network.publish(name, payload)
    except AgentWorldError as error:
        log.error("failed to publish a message on %s: %s", name, error)  # noqa: TRY400
