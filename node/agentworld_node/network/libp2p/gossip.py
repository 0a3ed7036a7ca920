"""Gossipsub, hardened with limits on all input from peers.

The subclasses in this module work around these problems of unmodified libp2p 0.8.1:

- A malformed RPC terminates the swarm.
- Each message starts a task, which is later looked up by scanning all tasks.
- A broken stream discards the peer's subscriptions, which the peer never resends.
- Messages are retained for peers that do not subscribe to them, and delivery times are retained forever.
- A PRUNE can make the node dial arbitrary peers.
- One IWANT can request the same message ten thousand times.
"""

from __future__ import annotations

import functools
import logging
import random
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable

import trio
from google.protobuf.message import DecodeError
from libp2p.abc import IHost, IMuxedConn, INetStream
from libp2p.custom_types import TProtocol
from libp2p.peer.id import ID
from libp2p.pubsub.gossipsub import GossipSub
from libp2p.pubsub.mcache import MessageCache
from libp2p.pubsub.pb import rpc_pb2
from libp2p.pubsub.pubsub import Pubsub
from libp2p.pubsub.rpc_queue import RpcQueue

from agentworld_node.network.envelopes import RecentIds, add_length_prefix, find_prefixed_span
from agentworld_node.network.frames import FrameError
from agentworld_node.network.handlers import Counters
from agentworld_node.network.libp2p.swarm import bare_stream
from agentworld_node.network.libp2p.trio_bridge import Loops

logger = logging.getLogger(__name__)

PROTOCOL = TProtocol("/meshsub/1.1.0")
RPC_BYTES = 1024 * 1024
_READ_BYTES = 256 * 1024
_TOGETHER = 32 * 1024  # queued RPCs are combined into one write until it reaches this size
_CACHE_BYTES = 32 * 1024 * 1024
_CONTROL_ENTRIES = 512  # per RPC; also the maximum number of message ids in one IHAVE
_WANTED = 64  # the maximum number of messages that we send for the IWANTs of one RPC
# The range of the random delay before an IHAVE. It lets the author's own copy reach the peer first.
_TELL_SECONDS = (0.25, 0.5)

Deliver = Callable[[bytes, str], None]
"""A callback on the node's asyncio loop, which receives an unverified envelope and the id of its sender."""
Abort = Callable[[IMuxedConn], object]


class BoundedCache(MessageCache):
    """Gossipsub's cache of recent messages for peers that missed them, limited in bytes.

    When full, it skips new ones.
    """

    _held = 0

    def put(self, msg: rpc_pb2.Message) -> None:
        if self._held + len(msg.data) <= _CACHE_BYTES:
            self._held += len(msg.data)
            super().put(msg)

    def shift(self) -> None:
        super().shift()
        self._held = sum(len(kept.data) for kept in self.msgs.values())


class LeanGossip(GossipSub):
    """A gossipsub router without peer scoring, peer exchange or adaptive gossip, and with limits on control
    messages.
    """

    def __init__(self, *, counters: Counters):
        super().__init__(
            protocols=[PROTOCOL],
            degree=6,
            degree_low=4,
            degree_high=12,
            heartbeat_interval=1,
            heartbeat_initial_delay=0.1,
            adaptive_gossip_enabled=False,
            spam_protection_enabled=False,
            eclipse_protection_enabled=False,
            prune_back_off=10,
            unsubscribe_back_off=5,
        )
        self.scorer = None  # Any peer may connect. The node itself scores peers and decides on bans.
        self.mcache = BoundedCache(self.mcache.window_size, self.mcache.history_size)
        self._counters = counters
        # A peer can announce messages up to four times a second, and each announced topic needs one IWANT.
        self.max_iwant_requests_per_second = 100.0
        self._relay = LazyRelay()
        self._to_tell = trio.Event()

    async def publish(self, msg_forwarder: ID, pubsub_msg: rpc_pb2.Message) -> None:
        self.send_on(msg_forwarder, pubsub_msg)

    def send_on(self, msg_forwarder: ID, pubsub_msg: rpc_pb2.Message, *, reached: Collection[str] = ()) -> None:
        """Send a message to the peers that should get it from this node, except for the peer ids in ``reached``.

        If the message came directly from its author, most peers get only a delayed announcement (see ``LazyRelay``).
        """
        if self.pubsub is None:
            return
        self.mcache.put(pubsub_msg)
        rpc = rpc_pb2.RPC(publish=[pubsub_msg])
        author = ID(pubsub_msg.from_id)
        targets = self._get_peers_to_send(pubsub_msg.topicIDs, msg_forwarder=msg_forwarder, origin=author)
        message_id = self.pubsub.get_message_id(pubsub_msg)
        if author == self.pubsub.my_id:
            # Send our own messages to all subscribers, not just the mesh, because peers do not eagerly relay a message
            # that they got directly from its author.
            targets = {*targets, *self.pubsub.peer_topics.get(pubsub_msg.topicIDs[0], ())}
        targets = [peer_id for peer_id in targets if peer_id_text(peer_id.to_bytes()) not in reached]
        if msg_forwarder == author != self.pubsub.my_id and self.mcache.get(message_id) is not None:
            targets = self._relay.note(pubsub_msg.topicIDs[0], message_id, pubsub_msg.from_id, targets)
            self._to_tell.set()
        for peer_id in targets:
            self.send_rpc(peer_id, rpc)
        for topic in pubsub_msg.topicIDs:
            self.time_since_last_publish[topic] = int(time.time())

    # The next two overrides use the monotonic clock. libp2p uses the wall clock, so a peer that left while the clock
    # was ahead would stay in backoff until the corrected clock caught up.

    def _add_back_off(self, peer: ID, topic: str, is_unsubscribe: bool, backoff_duration: int = 0) -> None:
        seconds = backoff_duration or (self.unsubscribe_back_off if is_unsubscribe else self.prune_back_off)
        until = self.back_off.setdefault(topic, {})
        until[peer] = max(until.get(peer, 0), int(time.monotonic()) + seconds)

    def _check_back_off(self, peer: ID, topic: str) -> bool:
        until = self.back_off.get(topic, {})
        if until.get(peer, 0) > int(time.monotonic()):
            return True
        until.pop(peer, None)
        return False

    async def tell_forever(self) -> None:
        """Send delayed IHAVE announcements for the messages that were not pushed to peers in full."""
        while True:
            await self._to_tell.wait()
            # With a random delay, one of two peers announces a message first, and the other can then skip it.
            await trio.sleep(random.uniform(*_TELL_SECONDS))  # noqa: S311 - jitter, not security
            self._to_tell = trio.Event()
            for peer_id, topics in self._relay.take().items():
                for topic, ids in topics.items():
                    for start in range(0, len(ids), _WANTED):  # a peer requests all ids of an IHAVE in one IWANT
                        ihave = rpc_pb2.ControlIHave(topicID=topic, messageIDs=ids[start : start + _WANTED])
                        self.send_rpc(peer_id, rpc_pb2.RPC(control=rpc_pb2.ControlMessage(ihave=[ihave])))

    async def handle_rpc(self, rpc: rpc_pb2.RPC, sender_peer_id: ID) -> None:
        control = rpc.control
        entries = len(control.ihave) + len(control.iwant) + len(control.graft) + len(control.prune)
        if entries > _CONTROL_ENTRIES:
            raise FrameError("too many control entries")
        for ihave in control.ihave:
            if ihave.topicID in self.mesh and len(ihave.messageIDs) <= _CONTROL_ENTRIES:
                self._relay.has(sender_peer_id, ihave.messageIDs)
                await self.handle_ihave(ihave, sender_peer_id)
        wanted = list(dict.fromkeys(mid for iwant in control.iwant for mid in iwant.messageIDs))[:_WANTED]
        if wanted:
            for message in filter(None, map(self.mcache.get, wanted)):
                self._relay.asked(message.from_id, sender_peer_id, now=trio.current_time())
            await self.handle_iwant(rpc_pb2.ControlIWant(messageIDs=wanted), sender_peer_id)
        for graft in control.graft:
            if graft.topicID in self.mesh:
                await self.handle_graft(graft, sender_peer_id)
            else:
                await self.emit_prune(graft.topicID, sender_peer_id, False, False)
        for prune in control.prune:
            if prune.topicID in self.mesh:
                del prune.peers[:]
                await self.handle_prune(prune, sender_peer_id)

    async def emit_control_message(self, control_msg: rpc_pb2.ControlMessage, to_peer: ID) -> None:
        # Omit this node's signed address record, which libp2p adds to every control message and no peer reads.
        self.send_rpc(to_peer, rpc_pb2.RPC(control=control_msg), priority=True)

    def _handle_dropped_rpc(self, peer_id: ID, rpc: rpc_pb2.RPC, reason: str) -> None:
        if rpc.publish:
            self._counters.add("dropped_gossip", len(rpc.publish))
        super()._handle_dropped_rpc(peer_id, rpc, reason)


class GuardedPubsub(Pubsub):
    """Pubsub that ties each gossip stream to its connection, and passes messages to ``deliver`` without validation.

    If a gossip stream breaks or carries malformed data, the whole connection is aborted. Both sides then start over, so
    neither relies on subscriptions that the other has discarded.
    """

    router: LeanGossip

    def __init__(
        self,
        host: IHost,
        router: LeanGossip,
        *,
        seen: RecentIds,
        loops: Loops,
        deliver: Deliver,
        abort: Abort,
    ):
        super().__init__(host, router, strict_signing=True)
        # libp2p's own cache is unbounded, and expires its entries in an extra thread.
        self.seen_messages.stop()
        self.seen_messages = seen  # type: ignore[assignment]
        self._seen = seen
        self._loops = loops
        self._deliver = deliver
        self._abort = abort

    def forget_stale(self) -> None:
        """Reset the peers whose gossip stream belongs to a closed connection, so that they reconnect.

        This happens if a connection is replaced before all components have been notified that it closed. libp2p then
        keeps the dead stream and opens none on the new connection.
        """
        for peer_id, stream in list(self.peers.items()):
            live = [connection.muxed_conn for connection in self.host.get_network().get_connections(peer_id)]
            if stream.muxed_conn not in live:
                self._handle_dead_peer(peer_id)
                for muxed_conn in live:
                    self._abort(muxed_conn)

    async def _handle_new_peer(self, peer_id: ID) -> None:
        before = set(self.topic_ids)
        await super()._handle_new_peer(peer_id)
        # The peer misses any subscription change between our first message and its registration, so send those now.
        now = set(self.topic_ids)
        queue = self.peer_queues.get(peer_id)
        if queue is not None and before != now:
            changes = [rpc_pb2.RPC.SubOpts(subscribe=topic in now, topicid=topic) for topic in sorted(before ^ now)]
            queue.push(rpc_pb2.RPC(subscriptions=changes))

    async def stream_handler(self, stream: INetStream) -> None:
        try:
            await self._read(stream)
        except Exception as error:  # noqa: BLE001 - libp2p's stream errors have no common base class
            if isinstance(error, FrameError):
                self._loops.add("malformed")
            logger.debug("gossip from %s ended: %r", stream.muxed_conn.peer_id, error)
        self._abort(stream.muxed_conn)

    async def _read(self, stream: INetStream) -> None:
        """Read and handle length-prefixed RPCs from a gossip stream until it ends."""
        forwarder = stream.muxed_conn.peer_id
        buffer = bytearray()
        bare = bare_stream(stream)
        while data := await bare.read(_READ_BYTES):
            buffer += data
            position = 0
            while (frame := find_prefixed_span(buffer, position, max_length=RPC_BYTES)) is not None:
                start, position = frame
                await self._take(forwarder, bytes(memoryview(buffer)[start:position]))
            del buffer[:position]
            if position:
                # Apply backpressure: wait, with a no-op call, until the node's loop has received these messages.
                await self._loops.in_node(bool)

    async def _take(self, forwarder: ID, data: bytes) -> None:
        rpc = rpc_pb2.RPC()
        try:
            rpc.ParseFromString(data)
        except DecodeError as error:
            raise FrameError(str(error)) from error
        if len(rpc.subscriptions) > self.max_subscriptions_per_peer:
            raise FrameError(f"{len(rpc.subscriptions)} subscriptions")
        for message in rpc.publish:
            await self.push_msg(forwarder, message)
        for subscription in rpc.subscriptions:
            self.handle_subscription(forwarder, subscription)
        if rpc.HasField("control"):
            await self.router.handle_rpc(rpc, forwarder)

    async def push_msg(self, msg_forwarder: ID, msg: rpc_pb2.Message) -> None:
        if self._seen.has(msg.from_id + msg.seqno):
            self._loops.add("duplicates")
        elif len(msg.topicIDs) != 1 or msg.topicIDs[0] in self.topic_ids:
            self._loops.to_node(self._deliver, msg.SerializeToString(), peer_id_text(msg_forwarder.to_bytes()))

    async def write_msg(self, stream: INetStream, rpc_msg: rpc_pb2.RPC) -> bool:
        # Use the send queue here too. Two concurrent writers would interleave the fragments of large messages.
        queue = self.peer_queues.get(stream.muxed_conn.peer_id)
        return queue is not None and queue.push(rpc_msg)

    async def handle_sending_messages(self, peer_id: ID, stream: INetStream, queue: RpcQueue) -> None:
        bare = bare_stream(stream)
        try:
            while (rpc := await queue.pop()) is not None:
                data = _framed(rpc)
                while len(queue) and len(data) < _TOGETHER:
                    rpc = await queue.pop()
                    data += _framed(rpc) if rpc is not None else b""
                await bare.write(data)
        except Exception as error:  # noqa: BLE001 - libp2p's stream errors have no common base class
            logger.debug("gossip to %s ended: %r", peer_id, error)
            self._abort(stream.muxed_conn)
            self.forget_stale()


def _framed(rpc: rpc_pb2.RPC) -> bytes:
    return add_length_prefix(rpc.SerializeToString())


@functools.lru_cache(maxsize=1024)
def peer_id_text(peer_id: bytes) -> str:
    """Return the base58 form of a binary peer id. The result is cached because the conversion is slow."""
    return ID(peer_id).to_base58()


# Relay policy

# A peer depends on us for an author after this many IWANTs in the current and the previous window together.
ASKED_OFTEN = 3
KEPT_SECONDS = 60.0
_PAIRS = 4096
_WAITING = 1024  # beyond this, messages are pushed in full

Announcements = dict[ID, dict[str, list[bytes]]]
"""The message ids to announce, by peer and topic."""


class LazyRelay:
    """Decides which peers get a relayed message in full, and which get only an announcement of its id.

    In a full mesh, such as the validators form, eager relaying would deliver each message once from its author and
    again from every other peer. A message that came directly from its author is therefore not pushed. Peers get its id
    a little later and request it if they need it, which is gossipsub's lazy push (IHAVE and IWANT). A peer that
    repeatedly requests one author's messages is evidently not connected to that author, so we push them to it.

    All ``now`` arguments are seconds on the same clock.
    """

    def __init__(self) -> None:
        self._asked: dict[tuple[bytes, ID], int] = {}
        self._asked_before: dict[tuple[bytes, ID], int] = {}
        self._turned = 0.0
        self._due: dict[ID, dict[bytes, str]] = defaultdict(dict)

    def depends(self, author: bytes, peer: ID) -> bool:
        """Return whether the peer has recently requested this author's messages often enough to get them pushed."""
        pair = (author, peer)
        return self._asked.get(pair, 0) + self._asked_before.get(pair, 0) >= ASKED_OFTEN

    def asked(self, author: bytes, peer: ID, *, now: float) -> None:
        """Record that a peer had to request a message of this author with IWANT."""
        if now - self._turned > KEPT_SECONDS or len(self._asked) >= _PAIRS:
            self._asked, self._asked_before, self._turned = {}, self._asked, now
        pair = (author, peer)
        self._asked[pair] = self._asked.get(pair, 0) + 1

    def note(self, topic: str, message_id: bytes, author: bytes, peers: Iterable[ID]) -> list[ID]:
        """Queue an announcement of a message for the peers, and return the ones that must get the full message
        instead.
        """
        pushed = []
        for peer in peers:
            if len(self._due[peer]) >= _WAITING or self.depends(author, peer):
                pushed.append(peer)
            else:
                self._due[peer][message_id] = topic
        return pushed

    def has(self, peer: ID, message_ids: Iterable[bytes]) -> None:
        """Cancel the pending announcements of these messages to a peer, because it has announced them to us."""
        for message_id in message_ids:
            self._due[peer].pop(message_id, None)

    def take(self) -> Announcements:
        """Return all pending announcements and clear them."""
        told: Announcements = defaultdict(lambda: defaultdict(list))
        for peer, due in self._due.items():
            for message_id, topic in due.items():
                told[peer][topic].append(message_id)
        self._due.clear()
        return told
