"""Gossipsub with bounds on everything that peers send.

What stock 0.8.1 does otherwise: an RPC that does not parse ends the swarm; each message starts a task, found again by
walking all tasks; a broken stream forgets the peer's subscriptions, which the peer never repeats; messages for peers
that do not subscribe are kept; delivery times are kept for ever; a PRUNE may name strangers to dial; one IWANT may ask
for a message ten thousand times.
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
_TOGETHER = 32 * 1024  # short RPCs that wait share a write
_CACHE_BYTES = 32 * 1024 * 1024
_CONTROL_ENTRIES = 512  # in one RPC, and message ids in one IHAVE
_WANTED = 64  # messages that one IWANT gets
_TELL_SECONDS = (0.25, 0.5)  # a peer gets a message from its author sooner than it hears of it from others

Deliver = Callable[[bytes, str], None]
"""Takes, on the node's loop, a message that is not checked, and the peer that has given it."""
Abort = Callable[[IMuxedConn], object]


class BoundedCache(MessageCache):
    """Keeps the messages of the last seconds for peers that missed them, up to a number of bytes."""

    _held = 0

    def put(self, msg: rpc_pb2.Message) -> None:
        if self._held + len(msg.data) <= _CACHE_BYTES:
            self._held += len(msg.data)
            super().put(msg)

    def shift(self) -> None:
        super().shift()
        self._held = sum(len(kept.data) for kept in self.msgs.values())


class LeanGossip(GossipSub):
    """The gossipsub router without scores, peer exchange and adaptive modes, and with bounds on what is asked of it."""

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
        self.scorer = None  # Anybody may connect. The node judges what peers say, and who loses the connection.
        self.mcache = BoundedCache(self.mcache.window_size, self.mcache.history_size)
        self._counters = counters
        self.max_iwant_requests_per_second = 100.0  # one for each topic that a peer tells of, four times a second
        self._relay = LazyRelay()
        self._to_tell = trio.Event()

    async def publish(self, msg_forwarder: ID, pubsub_msg: rpc_pb2.Message) -> None:
        self.send_on(msg_forwarder, pubsub_msg)

    def send_on(self, msg_forwarder: ID, pubsub_msg: rpc_pb2.Message, *, reached: Collection[str] = ()) -> None:
        """Gives a message to the peers that are to have it from this node, but for those ``reached`` already."""
        if self.pubsub is None:
            return
        self.mcache.put(pubsub_msg)
        rpc = rpc_pb2.RPC(publish=[pubsub_msg])
        author = ID(pubsub_msg.from_id)
        targets = self._get_peers_to_send(pubsub_msg.topicIDs, msg_forwarder=msg_forwarder, origin=author)
        message_id = self.pubsub.get_message_id(pubsub_msg)
        if author == self.pubsub.my_id:
            # To all who subscribe, not to the mesh alone, since others do not push on what comes from its author.
            targets = {*targets, *self.pubsub.peer_topics.get(pubsub_msg.topicIDs[0], ())}
        targets = [peer_id for peer_id in targets if peer_id_text(peer_id.to_bytes()) not in reached]
        if msg_forwarder == author != self.pubsub.my_id and self.mcache.get(message_id) is not None:
            targets = self._relay.note(pubsub_msg.topicIDs[0], message_id, pubsub_msg.from_id, targets)
            self._to_tell.set()
        for peer_id in targets:
            self.send_rpc(peer_id, rpc)
        for topic in pubsub_msg.topicIDs:
            self.time_since_last_publish[topic] = int(time.time())

    # Stock compares times of day: a peer that left while the clock was ahead would be kept out until it had caught up.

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
        """Tells peers, a little later, what came straight from its author and was not pushed to them."""
        while True:
            await self._to_tell.wait()
            # Of two peers one is first, and the other need not tell it any more.
            await trio.sleep(random.uniform(*_TELL_SECONDS))  # noqa: S311 - guards nothing
            self._to_tell = trio.Event()
            for peer_id, topics in self._relay.take().items():
                for topic, ids in topics.items():
                    for start in range(0, len(ids), _WANTED):  # a peer asks at once for all ids of one message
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
        # Without the signed record of this node's addresses, which stock adds to each and nobody reads.
        self.send_rpc(to_peer, rpc_pb2.RPC(control=control_msg), priority=True)

    def _handle_dropped_rpc(self, peer_id: ID, rpc: rpc_pb2.RPC, reason: str) -> None:
        if rpc.publish:
            self._counters.add("dropped_gossip", len(rpc.publish))
        super()._handle_dropped_rpc(peer_id, rpc, reason)


class GuardedPubsub(Pubsub):
    """Pubsub whose streams end with their connection, and whose messages go straight to ``deliver``.

    A gossip stream that breaks or carries garbage takes its connection with it: both ends then begin afresh, and none
    believes in subscriptions that the other has forgotten.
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
        # The stock cache sweeps in a thread of its own and has no bound.
        self.seen_messages.stop()
        self.seen_messages = seen  # type: ignore[assignment]
        self._seen = seen
        self._loops = loops
        self._deliver = deliver
        self._abort = abort

    def forget_stale(self) -> None:
        """Begins afresh with peers whose gossip stream belongs to a connection that is gone.

        It happens when a connection is replaced before everybody has heard of its end: libp2p then keeps the dead
        stream and opens none on the new connection.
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
        # Between its first message and its place among the peers it hears of no change.
        now = set(self.topic_ids)
        queue = self.peer_queues.get(peer_id)
        if queue is not None and before != now:
            changes = [rpc_pb2.RPC.SubOpts(subscribe=topic in now, topicid=topic) for topic in sorted(before ^ now)]
            queue.push(rpc_pb2.RPC(subscriptions=changes))

    async def stream_handler(self, stream: INetStream) -> None:
        try:
            await self._read(stream)
        except Exception as error:  # noqa: BLE001 - libp2p has no common base for the ways in which a stream breaks
            if isinstance(error, FrameError):
                self._loops.add("malformed")
            logger.debug("gossip from %s ended: %r", stream.muxed_conn.peer_id, error)
        self._abort(stream.muxed_conn)

    async def _read(self, stream: INetStream) -> None:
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
                await self._loops.in_node(bool)  # a peer is read no faster than the node takes its messages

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
        # Into the queue like everything else: two writers would mix the pieces of large messages.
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
        except Exception as error:  # noqa: BLE001 - as above
            logger.debug("gossip to %s ended: %r", peer_id, error)
            self._abort(stream.muxed_conn)
            self.forget_stale()


def _framed(rpc: rpc_pb2.RPC) -> bytes:
    return add_length_prefix(rpc.SerializeToString())


@functools.lru_cache(maxsize=1024)
def peer_id_text(peer_id: bytes) -> str:
    """Returns the text of a peer id, which takes long to compute."""
    return ID(peer_id).to_base58()


# Relay policy: full message to some peers, an announcement to the others.
#
# Where everybody is connected with everybody, as validators are, each message arrives from its author at once and then
# again from each other peer. So what comes straight from its author is not pushed on: peers get its id a little
# later, and get it when they ask, which is the lazy push of gossipsub (IHAVE, IWANT). A peer that has to ask again and
# again for what one author says is not connected with that author, and has it pushed from then on.

ASKED_OFTEN = 3
KEPT_SECONDS = 60.0
_PAIRS = 4096
_WAITING = 1024  # for one peer

Announcements = dict[ID, dict[str, list[bytes]]]
"""Message ids by topic that are due for each peer."""


class LazyRelay:
    """Memory of what is due to peers and which peers depend on a relay; all times are seconds of one clock."""

    def __init__(self) -> None:
        self._asked: dict[tuple[bytes, ID], int] = {}
        self._asked_before: dict[tuple[bytes, ID], int] = {}
        self._turned = 0.0
        self._due: dict[ID, dict[bytes, str]] = defaultdict(dict)

    def depends(self, author: bytes, peer: ID) -> bool:
        """True when the peer has often asked for what the author said."""
        pair = (author, peer)
        return self._asked.get(pair, 0) + self._asked_before.get(pair, 0) >= ASKED_OFTEN

    def asked(self, author: bytes, peer: ID, *, now: float) -> None:
        """Notes that a peer had to ask for a message of this author."""
        if now - self._turned > KEPT_SECONDS or len(self._asked) >= _PAIRS:
            self._asked, self._asked_before, self._turned = {}, self._asked, now
        pair = (author, peer)
        self._asked[pair] = self._asked.get(pair, 0) + 1

    def note(self, topic: str, message_id: bytes, author: bytes, peers: Iterable[ID]) -> list[ID]:
        """Notes what to tell the peers; returns those to whom the message is to be pushed instead."""
        pushed = []
        for peer in peers:
            if len(self._due[peer]) >= _WAITING or self.depends(author, peer):
                pushed.append(peer)
            else:
                self._due[peer][message_id] = topic
        return pushed

    def has(self, peer: ID, message_ids: Iterable[bytes]) -> None:
        """Notes that the peer has told of these messages itself, and need not be told."""
        for message_id in message_ids:
            self._due[peer].pop(message_id, None)

    def take(self) -> Announcements:
        """Returns what to tell each peer now, and begins afresh."""
        told: Announcements = defaultdict(lambda: defaultdict(list))
        for peer, due in self._due.items():
            for message_id, topic in due.items():
                told[peer][topic].append(message_id)
        self._due.clear()
        return told
