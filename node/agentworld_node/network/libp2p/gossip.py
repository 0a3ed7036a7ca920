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
from agentworld_node.network.libp2p.swarm import unwrap_stream
from agentworld_node.network.libp2p.trio_bridge import TrioBridge

logger = logging.getLogger(__name__)

PROTOCOL = TProtocol("/meshsub/1.1.0")
MAX_RPC_BYTES = 1024 * 1024
_READ_BYTES = 256 * 1024
_WRITE_BATCH_BYTES = 32 * 1024  # queued RPCs are combined into one write until it reaches this size
_MAX_CACHE_BYTES = 32 * 1024 * 1024
_MAX_CONTROL_ENTRIES = 512  # per RPC; also the maximum number of message ids in one IHAVE
_MAX_IWANT_MESSAGES = 64  # the maximum number of messages that we send for the IWANTs of one RPC
# The range of the random delay before an IHAVE. It lets the author's own copy reach the peer first.
_ANNOUNCE_DELAY_SECONDS = (0.25, 0.5)

Deliver = Callable[[bytes, str], None]
"""A callback on the node's asyncio loop, which receives an unverified envelope and the id of its sender."""
Abort = Callable[[IMuxedConn], object]


class BoundedCache(MessageCache):
    """Gossipsub's cache of recent messages for peers that missed them, limited in bytes.

    When full, it skips new ones.
    """

    _cached_bytes = 0

    def put(self, msg: rpc_pb2.Message) -> None:
        if self._cached_bytes + len(msg.data) <= _MAX_CACHE_BYTES:
            self._cached_bytes += len(msg.data)
            super().put(msg)

    def shift(self) -> None:
        super().shift()
        self._cached_bytes = sum(len(message.data) for message in self.msgs.values())


class BoundedGossipSub(GossipSub):
    """A gossipsub router that limits control messages, and disables scoring, peer exchange and adaptive gossip."""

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
        self._announcements_due = trio.Event()

    async def publish(self, msg_forwarder: ID, pubsub_msg: rpc_pb2.Message) -> None:
        self.forward_message(msg_forwarder, pubsub_msg)

    def forward_message(self, msg_forwarder: ID, pubsub_msg: rpc_pb2.Message, *, reached: Collection[str] = ()) -> None:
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
        came_from_author = msg_forwarder == author and author != self.pubsub.my_id
        # Announce a message only if it is cached, because we could not serve a request for it otherwise.
        if came_from_author and self.mcache.get(message_id) is not None:
            targets = self._relay.schedule(pubsub_msg.topicIDs[0], message_id, pubsub_msg.from_id, targets)
            self._announcements_due.set()
        for peer_id in targets:
            self.send_rpc(peer_id, rpc)
        for topic in pubsub_msg.topicIDs:
            self.time_since_last_publish[topic] = int(time.time())

    # The next two overrides use the monotonic clock. libp2p uses the wall clock, so a peer that left while the clock
    # was ahead would stay in backoff until the corrected clock caught up.

    def _add_back_off(self, peer: ID, topic: str, is_unsubscribe: bool, backoff_duration: int = 0) -> None:
        seconds = backoff_duration or (self.unsubscribe_back_off if is_unsubscribe else self.prune_back_off)
        deadlines = self.back_off.setdefault(topic, {})
        deadlines[peer] = max(deadlines.get(peer, 0), int(time.monotonic()) + seconds)

    def _check_back_off(self, peer: ID, topic: str) -> bool:
        deadlines = self.back_off.get(topic, {})
        if deadlines.get(peer, 0) > int(time.monotonic()):
            return True
        deadlines.pop(peer, None)
        return False

    async def announce_forever(self) -> None:
        """Send delayed IHAVE announcements for the messages that were not pushed to peers in full."""
        while True:
            await self._announcements_due.wait()
            # With a random delay, one of two peers announces a message first, and the other can then skip it.
            await trio.sleep(random.uniform(*_ANNOUNCE_DELAY_SECONDS))  # noqa: S311 - jitter, not security
            self._announcements_due = trio.Event()
            for peer_id, topics in self._relay.pop_announcements().items():
                for topic, ids in topics.items():
                    # A peer requests all ids of an IHAVE in one IWANT, so stay within the limit for that.
                    for start in range(0, len(ids), _MAX_IWANT_MESSAGES):
                        ihave = rpc_pb2.ControlIHave(topicID=topic, messageIDs=ids[start : start + _MAX_IWANT_MESSAGES])
                        self.send_rpc(peer_id, rpc_pb2.RPC(control=rpc_pb2.ControlMessage(ihave=[ihave])))

    async def handle_rpc(self, rpc: rpc_pb2.RPC, sender_peer_id: ID) -> None:
        control = rpc.control
        entries = len(control.ihave) + len(control.iwant) + len(control.graft) + len(control.prune)
        if entries > _MAX_CONTROL_ENTRIES:
            raise FrameError("too many control entries")
        for ihave in control.ihave:
            if ihave.topicID in self.mesh and len(ihave.messageIDs) <= _MAX_CONTROL_ENTRIES:
                self._relay.has(sender_peer_id, ihave.messageIDs)
                await self.handle_ihave(ihave, sender_peer_id)
        wanted = list(dict.fromkeys(message_id for iwant in control.iwant for message_id in iwant.messageIDs))[
            :_MAX_IWANT_MESSAGES
        ]
        if wanted:
            for message in filter(None, map(self.mcache.get, wanted)):
                self._relay.record_request(message.from_id, sender_peer_id, now=trio.current_time())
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

    router: BoundedGossipSub

    def __init__(
        self,
        host: IHost,
        router: BoundedGossipSub,
        *,
        seen: RecentIds,
        bridge: TrioBridge,
        deliver: Deliver,
        abort: Abort,
    ):
        super().__init__(host, router, strict_signing=True)
        # libp2p's own cache is unbounded, and expires its entries in an extra thread.
        self.seen_messages.stop()
        self.seen_messages = seen  # type: ignore[assignment]
        self._seen = seen
        self._bridge = bridge
        self._deliver = deliver
        self._abort = abort

    def reset_stale_peers(self) -> None:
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
        topics_before = set(self.topic_ids)
        await super()._handle_new_peer(peer_id)
        # The peer misses any subscription change between our first message and its registration, so send those now.
        topics_after = set(self.topic_ids)
        queue = self.peer_queues.get(peer_id)
        if queue is not None and topics_before != topics_after:
            changes = [
                rpc_pb2.RPC.SubOpts(subscribe=topic in topics_after, topicid=topic)
                for topic in sorted(topics_before ^ topics_after)
            ]
            queue.push(rpc_pb2.RPC(subscriptions=changes))

    async def stream_handler(self, stream: INetStream) -> None:
        try:
            await self._read_rpcs(stream)
        except Exception as error:  # noqa: BLE001 - libp2p's stream errors have no common base class
            if isinstance(error, FrameError):
                self._bridge.add("malformed")
            logger.debug("the gossip stream from %s ended: %r", stream.muxed_conn.peer_id, error)
        self._abort(stream.muxed_conn)

    async def _read_rpcs(self, stream: INetStream) -> None:
        """Read and handle length-prefixed RPCs from a gossip stream until it ends."""
        forwarder = stream.muxed_conn.peer_id
        buffer = bytearray()
        raw_stream = unwrap_stream(stream)
        while data := await raw_stream.read(_READ_BYTES):
            buffer += data
            position = 0
            while (frame := find_prefixed_span(buffer, position, max_length=MAX_RPC_BYTES)) is not None:
                start, position = frame
                await self._handle_encoded_rpc(forwarder, bytes(memoryview(buffer)[start:position]))
            del buffer[:position]
            if position:
                # Apply backpressure: wait, with a no-op call, until the node's loop has received these messages.
                await self._bridge.run_in_asyncio(bool)

    async def _handle_encoded_rpc(self, forwarder: ID, data: bytes) -> None:
        rpc = rpc_pb2.RPC()
        try:
            rpc.ParseFromString(data)
        except DecodeError as error:
            raise FrameError(str(error)) from error
        if len(rpc.subscriptions) > self.max_subscriptions_per_peer:
            raise FrameError(f"too many subscriptions ({len(rpc.subscriptions)})")
        for message in rpc.publish:
            await self.push_msg(forwarder, message)
        for subscription in rpc.subscriptions:
            self.handle_subscription(forwarder, subscription)
        if rpc.HasField("control"):
            await self.router.handle_rpc(rpc, forwarder)

    async def push_msg(self, msg_forwarder: ID, msg: rpc_pb2.Message) -> None:
        if self._seen.has(msg.from_id + msg.seqno):
            self._bridge.add("duplicates")
        elif len(msg.topicIDs) != 1 or msg.topicIDs[0] in self.topic_ids:
            self._bridge.to_asyncio(self._deliver, msg.SerializeToString(), peer_id_text(msg_forwarder.to_bytes()))

    async def write_msg(self, stream: INetStream, rpc_msg: rpc_pb2.RPC) -> bool:
        # Use the send queue here too. Two concurrent writers would interleave the fragments of large messages.
        queue = self.peer_queues.get(stream.muxed_conn.peer_id)
        return queue is not None and queue.push(rpc_msg)

    async def handle_sending_messages(self, peer_id: ID, stream: INetStream, queue: RpcQueue) -> None:
        raw_stream = unwrap_stream(stream)
        try:
            while (rpc := await queue.pop()) is not None:
                data = _frame_rpc(rpc)
                while len(queue) and len(data) < _WRITE_BATCH_BYTES:
                    rpc = await queue.pop()
                    data += _frame_rpc(rpc) if rpc is not None else b""
                await raw_stream.write(data)
        except Exception as error:  # noqa: BLE001 - libp2p's stream errors have no common base class
            logger.debug("the gossip stream to %s ended: %r", peer_id, error)
            self._abort(stream.muxed_conn)
            self.reset_stale_peers()


def _frame_rpc(rpc: rpc_pb2.RPC) -> bytes:
    return add_length_prefix(rpc.SerializeToString())


@functools.lru_cache(maxsize=1024)
def peer_id_text(peer_id: bytes) -> str:
    """Return the base58 form of a binary peer id. The result is cached because the conversion is slow."""
    return ID(peer_id).to_base58()


# Relay policy

# A peer depends on us for an author after this many IWANTs in the current and the previous window together.
PUSH_AFTER_REQUESTS = 3
REQUEST_WINDOW_SECONDS = 60.0
_MAX_TRACKED_PAIRS = 4096
_MAX_ANNOUNCEMENTS_PER_PEER = 1024  # beyond this, messages are pushed in full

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
        self._requests: dict[tuple[bytes, ID], int] = {}
        self._previous_requests: dict[tuple[bytes, ID], int] = {}
        self._window_started_at = 0.0
        self._pending: dict[ID, dict[bytes, str]] = defaultdict(dict)

    def needs_push(self, author: bytes, peer: ID) -> bool:
        """Return whether a peer should get this author's gossip in full, rather than only the message ids.

        That is the case if the peer has recently had to request several of that author's messages.
        """
        pair = (author, peer)
        return self._requests.get(pair, 0) + self._previous_requests.get(pair, 0) >= PUSH_AFTER_REQUESTS

    def record_request(self, author: bytes, peer: ID, *, now: float) -> None:
        """Record that a peer had to request a message of this author with IWANT."""
        if now - self._window_started_at > REQUEST_WINDOW_SECONDS or len(self._requests) >= _MAX_TRACKED_PAIRS:
            self._requests, self._previous_requests, self._window_started_at = {}, self._requests, now
        pair = (author, peer)
        self._requests[pair] = self._requests.get(pair, 0) + 1

    def schedule(self, topic: str, message_id: bytes, author: bytes, peers: Iterable[ID]) -> list[ID]:
        """Queue an announcement of a message for each peer. Return the peers that need the full message instead."""
        pushed = []
        for peer in peers:
            if len(self._pending[peer]) >= _MAX_ANNOUNCEMENTS_PER_PEER or self.needs_push(author, peer):
                pushed.append(peer)
            else:
                self._pending[peer][message_id] = topic
        return pushed

    def has(self, peer: ID, message_ids: Iterable[bytes]) -> None:
        """Cancel the pending announcements of these messages to a peer, because it has announced them to us."""
        for message_id in message_ids:
            self._pending[peer].pop(message_id, None)

    def pop_announcements(self) -> Announcements:
        """Return all pending announcements and clear them."""
        announcements: Announcements = defaultdict(lambda: defaultdict(list))
        for peer, pending in self._pending.items():
            for message_id, topic in pending.items():
                announcements[peer][topic].append(message_id)
        self._pending.clear()
        return announcements
