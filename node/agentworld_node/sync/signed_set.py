"""Anti-entropy of signed sets: nodes gossip new items, compare digests, and fetch from each other what they lack.

A signed set only grows, and every item proves itself, from any sender. Hence the union of two sets is right, no
peer has to be trusted, nodes that go on asking each other end with the same set, and a lost message costs one interval.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from typing import Generic, TypeVar

from agentworld_client.util.clock import monotonic_ms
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
from agentworld_node.network.interface import Network, ProtocolUnavailable
from agentworld_node.util.aio import Spawner, sleep_aligned, start_shared_task

log = logging.getLogger(__name__)

RECONCILE_SECONDS = 15.0
ALONE_SECONDS = 1.0
REQUEST_SECONDS = 5.0
MAX_QUESTIONS = 32
ANSWER_LIMIT = 8 * 1024 * 1024
REPORTED_REFUSALS = 16
DOUBTFUL = RateLimit(per_second=8, burst=256)
"""So many messages may a peer pass on that this node refuses though they may be right."""

Item = TypeVar("Item")


@dataclass(frozen=True)
class SetComparison:
    """Result of a comparison with a peer: what it has more, how much of it counts here now, and what proves nothing."""

    in_sync: bool
    missing: int = 0
    merged: int = 0
    refused: int = 0


@dataclass(frozen=True)
class WholeSet(Generic[Item]):
    """A request of older nodes, which know no sketches: a digest that differs is answered with all items."""

    request: str
    encode: Callable[[str, tuple[Item, ...]], bytes]
    decode: Callable[[bytes], Sequence[Item]]


class SignedSet(ABC, Generic[Item]):
    """One kind of signed items: how they are read, compared, checked and kept. The exchange is the same for all kinds.

    ``gossip`` names the topic of single items, ``request`` the protocol that compares sets.
    """

    gossip: str
    request: str
    whole: WholeSet[Item] | None = None

    @property
    @abstractmethod
    def digest(self) -> str:
        """Equal on two nodes as soon as neither lacks anything that the other holds."""

    @abstractmethod
    def items(self) -> Iterable[Item]:
        """Returns every item that this node holds."""

    @abstractmethod
    def label(self, item: Item) -> int:
        """Returns 64 bits that two items have in common if a node needs only one of them."""

    @abstractmethod
    def decode(self, payload: bytes) -> Item:
        """Returns an item from a peer, unchecked; raises a typed error for anything else."""

    @abstractmethod
    def lacks(self, item: Item, storing: Sequence[Item]) -> bool:
        """True unless the set already says what the item says, or will do so with those that are being stored."""

    @abstractmethod
    def check(self, item: Item, peer_id: str, /) -> None:
        """Raises a typed error unless the item, which a peer has sent, proves itself."""

    @abstractmethod
    async def add(self, item: Item) -> bool:
        """Makes a checked item durable, and only then lets it count; False when the set did not take it in."""


class RefusedMessages:
    """Refused messages of peers: counted, the first ones logged, and their authors banned when they must have lied."""

    def __init__(self, metrics: Metrics, scores: PeerScores) -> None:
        self._metrics = metrics
        self._scores = scores
        self._doubtful = RateLimiter(DOUBTFUL)
        self._reported = 0

    def is_banned(self, where: str, peer_id: str) -> bool:
        """True while messages of this peer on a topic are to be dropped unread."""
        return self._scores.is_banned(peer_id, where, monotonic_ms())

    def add(self, where: str, peer_id: str, error: AgentWorldError) -> None:
        """Counts a refusal by the topic or request it came by; garbage cannot fill the log."""
        self._metrics.count("agentworld_messages_refused_total", topic=where, code=error.code)
        # What does not follow may be old or early, and a node that is epochs behind knows not all keys that count. What
        # is malformed or wrongly signed no honest node passes on, and not so much of the other. Clocks may differ.
        doubtful = isinstance(error, WrongWorld | StateMismatch | Unauthorized) or error.reason == EXPIRED
        dishonest = not doubtful or not self._doubtful.take(peer_id, now_ms=monotonic_ms())
        if dishonest:
            self._scores.ban(peer_id, where, monotonic_ms(), why=str(error))
            self._reported += 1
        loud = dishonest and self._reported <= REPORTED_REFUSALS
        log.log(logging.WARNING if loud else logging.DEBUG, "%s from %s refused: %s", where, peer_id, error)


class SignedSetExchange(Generic[Item]):
    """The loop around one signed set: takes items from gossip and from peers' answers, keeps them and serves them."""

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

    def start(self, tasks: asyncio.TaskGroup, *, asks: bool = True) -> None:
        """Listens, serves and asks one peer after the other until the task group ends.

        ``asks`` is False where the caller says when to ``reconcile``.
        """
        self._spawner.open(tasks)
        self._network.serve(self._protocol, self._serve)
        if self._items.whole is not None:
            self._network.serve(protocol(self._items.whole.request), self._serve_whole)
        self._network.subscribe(self._topic, self._on_gossip)
        if asks:
            tasks.create_task(self._reconcile_forever(), name=f"reconcile-{self._items.gossip}")

    def take(self, item: Item) -> None:
        """Keeps a checked item, without waiting until it is durable."""
        if self._lacks(item):
            self._spawner.spawn(self.keep(item), name=f"keep-{self._items.gossip}")

    async def keep(self, item: Item) -> None:
        """Returns when a checked item is durable, counts and has been gossiped.

        An item that comes from several sides is stored once. It is finished also when the caller is cancelled, since
        it counts as soon as it is stored.
        """
        label = self._items.label(item)
        if label not in self._storing:
            if not self._lacks(item):
                return
            self._storing[label] = (
                item,
                start_shared_task(self._store(label, item), name=f"store-{self._items.gossip}"),
            )
        await asyncio.shield(self._storing[label][1])

    async def publish(self, item: Item) -> None:
        """Gossips an item of the set."""
        await publish(self._network, self._topic, encode(item))

    async def _store(self, label: int, item: Item) -> None:
        try:
            added = await self._items.add(item)
        finally:
            del self._storing[label]
        # Durable first: what a node has sent to others it must still know after a crash.
        if added:
            await self.publish(item)

    def _lacks(self, item: Item) -> bool:
        return self._items.lacks(item, [other for other, _ in self._storing.values()])

    def _on_gossip(self, peer_id: str, payload: bytes) -> bool:
        if self._refused.is_banned(self._items.gossip, peer_id):
            return False
        try:
            item = self._items.decode(payload)
            if not self._lacks(item):
                return item in self._items.items()  # another one that says the same has not been checked
            self._items.check(item, peer_id)
            self.take(item)
        except AgentWorldError as error:
            self._refused.add(self._items.gossip, peer_id, error)
            return False
        return True

    async def _reconcile_forever(self) -> None:
        for number in itertools.count():
            # All connected peers take turns, banned ones too: what they send proves itself or is left out, and a node
            # that is behind may have banned honest peers for items that it could not check yet.
            peers = self._network.connected()
            if peers:
                await self.reconcile(peers[number % len(peers)])
            await sleep_aligned(RECONCILE_SECONDS if peers else ALONE_SECONDS)

    async def reconcile(self, peer_id: str) -> SetComparison | None:
        """Compares this set with a peer's and keeps what only that has; None when the peer gives no proper answer."""
        try:
            try:
                missing = await self._missing(peer_id)
            except ProtocolUnavailable:
                if self._items.whole is None:
                    raise
                return await self._reconcile_whole(peer_id, self._items.whole)
            if missing is None:
                return SetComparison(in_sync=True)
            merged = refused = 0
            for start in range(0, len(missing), MAX_WANTED):
                answer = await self._ask(peer_id, wanted=missing[start : start + MAX_WANTED])
                if answer is None:
                    continue
                for payload in answer.items:
                    # One after the other: an item that counts may take away what proves the next one.
                    kept = await self._keep_fetched(peer_id, payload)
                    if kept is True:
                        merged += 1
                    elif kept is False:
                        refused += 1
        except AgentWorldError as error:
            log.debug("%s of %s: %s", self._items.request, peer_id, error)
            return None
        return SetComparison(in_sync=False, missing=len(missing), merged=merged, refused=refused)

    async def _reconcile_whole(self, peer_id: str, whole: WholeSet[Item]) -> SetComparison:
        """Compares with a node that knows no sketches: an upgraded node must vote before the others are upgraded."""
        digest = self._items.digest.encode()
        answer = await self._network.request(peer_id, protocol(whole.request), digest, timeout=REQUEST_SECONDS)
        if not answer:
            return SetComparison(in_sync=True)
        missing = [item for item in whole.decode(answer) if self._lacks(item)]
        kept = [await self._keep_fetched(peer_id, encode(item)) for item in missing]
        return SetComparison(in_sync=False, missing=len(missing), merged=kept.count(True), refused=kept.count(False))

    async def _missing(self, peer_id: str) -> list[int] | None:
        """Returns the labels of what only the peer has, None when both sets are the same."""
        digest, theirs = "", list[int]()
        for _ in range(MAX_QUESTIONS):
            answer = await self._ask(peer_id, known=len(theirs))
            if answer is None:
                return None
            if theirs and answer.digest != digest:  # the peer's set has changed, and cells of two sets make no sketch
                theirs = []
                continue
            digest = answer.digest
            theirs += unpack_integers(answer.cells, CELL_BYTES)
            ours = self._cells(len(theirs))
            found = decode_sketch([one ^ other for one, other in zip(theirs, ours, strict=False)])
            if found is not None:
                return sorted(found.difference(map(self._items.label, self._items.items())))
        raise MalformedEncoding("its set cannot be compared", field="cells")

    async def _ask(self, peer_id: str, *, known: int = 0, wanted: Sequence[int] = ()) -> SetDifference | None:
        labels = b"".join(label.to_bytes(LABEL_BYTES, "big") for label in wanted)
        question = encode(CompareSet(digest=self._items.digest, known_cells=known, wanted=labels))
        answer = await self._network.request(peer_id, self._protocol, question, timeout=REQUEST_SECONDS)
        return decode(SetDifference, answer, limit=ANSWER_LIMIT) if answer else None

    async def _keep_fetched(self, peer_id: str, payload: bytes) -> bool | None:
        """Keeps an item of a peer's answer; returns whether it proves itself, None when it is known already."""
        try:
            item = self._items.decode(payload)
            if storing := self._storing.get(self._items.label(item)):
                await asyncio.shield(storing[1])  # it came from another peer, and counts when it is durable
                return None
            if not self._lacks(item):
                return None
            self._items.check(item, peer_id)
        except AgentWorldError as error:
            self._refused.add(self._items.request, peer_id, error)
            return False
        await self.keep(item)
        return True

    async def _serve(self, _peer_id: str, question: bytes) -> bytes:
        asked = decode(CompareSet, question)
        digest = self._items.digest
        if asked.wanted:
            wanted = set(unpack_integers(asked.wanted, LABEL_BYTES))
            items = tuple(encode(item) for item in self._items.items() if self._items.label(item) in wanted)
            return encode(SetDifference(digest=digest, cells=b"", items=items))
        if asked.digest == digest:
            return b""
        size = next_size(asked.known_cells)
        return encode(
            SetDifference(digest=digest, cells=cells_to_bytes(self._cells(size)[asked.known_cells :]), items=())
        )

    async def _serve_whole(self, _peer_id: str, digest: bytes) -> bytes:
        if self._items.whole is None or digest == self._items.digest.encode():
            return b""
        return self._items.whole.encode(self._world_id, tuple(self._items.items()))

    def _cells(self, size: int) -> list[int]:
        """Returns the first cells of this node's sketch, which is made again only when the set has changed or grown."""
        digest = self._items.digest
        known, cells = self._sketch
        if known != digest or len(cells) < size:
            cells = sketch(map(self._items.label, self._items.items()), 2 * size)
            self._sketch = (digest, cells)
        return cells[:size]


async def publish(network: Network, name: str, payload: bytes) -> None:
    """Gossips a message; one that cannot be sent is logged, since peers can still ask for what it says."""
    try:
        await network.publish(name, payload)
    except AgentWorldError as error:
        log.error("a message on %s cannot be sent: %s", name, error)  # noqa: TRY400
