"""A multiplexed stream to one peer over any transport: requests in both directions, gossip and keepalive pings.

Requests are numbered, so they can complete out of order. Requests and gossip have separate bounded send queues that are
flushed alternately, so neither a gossip flood nor a long response blocks the other kind of traffic. The stream is
closed if the peer sends malformed data or does not respond to a ping.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import Callable, Collection
from typing import cast

from agentworld_core.errors import Busy
from agentworld_node.network.envelopes import ENVELOPE_OVERHEAD_BYTES
from agentworld_node.network.frames import (
    FrameError,
    FrameReader,
    FrameWriter,
    Kind,
    Message,
    encode_request,
    parse_request,
)
from agentworld_node.network.handlers import Counters, Reply, Server, error_reply
from agentworld_node.network.interface import Limits, PeerUnavailable

logger = logging.getLogger(__name__)

# The kinds of frames that the requesting and the responding side send. libp2p uses one stream for each direction.
REQUEST_KINDS = frozenset((Kind.REQUEST, Kind.CANCEL, Kind.PING))
RESPONSE_KINDS = frozenset((Kind.VALUE, Kind.ERROR, Kind.PONG))
CHECK_INTERVAL_SECONDS = 2.0
PING_AFTER_SECONDS = 4.0
"""A peer is pinged after it has sent nothing for this long."""
PING_TIMEOUT_SECONDS = 8.0
"""The stream is closed if the peer still sends nothing for this long after a ping."""
# Allowance for the protocol id in the size of a request.
_MAX_PROTOCOL_ID_BYTES = 512
# Allowance for partially received gossip messages, of which there is at most one per lane (topic).
_MAX_LANES = 64


class Stream(asyncio.Protocol):
    """An asyncio protocol that exchanges framed requests, responses and gossip with one peer.

    A frame whose kind is not in ``accepted_kinds`` closes the stream. Messages that are sent before the transport is
    connected stay queued until then.
    """

    def __init__(
        self, peer_id: str, *, accepted_kinds: Collection[Kind], server: Server, limits: Limits, counters: Counters
    ):
        self.peer_id = peer_id
        self.accepted_kinds = accepted_kinds
        self.is_closed = False
        self.pending_requests: dict[int, asyncio.Future[Reply]] = {}
        self._server = server
        self._limits = limits
        self._counters = counters
        self._transport: asyncio.Transport | None = None
        self._reader = FrameReader(
            message_bytes=max(
                limits.request_bytes + _MAX_PROTOCOL_ID_BYTES, limits.publish_bytes + ENVELOPE_OVERHEAD_BYTES
            ),
            open_messages=2 * limits.requests_per_peer + _MAX_LANES,  # requests, responses and gossip
        )
        self._gossip_queue = FrameWriter(queue_bytes=limits.queue_bytes)
        self._request_queue = FrameWriter(queue_bytes=4 * limits.request_bytes)
        # The payload size and the cancel function of each incoming request in progress, by request number.
        self._serving: dict[int, tuple[int, Callable[[], None]]] = {}
        self._numbers = itertools.count(1)
        self._flush_scheduled = self._paused = False
        self._idle_seconds = 0.0
        # The value of ``_idle_seconds`` when the unanswered ping was sent, or None if there is no such ping.
        self._pinged_at: float | None = None

    # Methods called by the network

    async def request(self, protocol: str, payload: bytes) -> Reply:
        """Send a request and return the peer's reply. If the caller is canceled, tell the peer to cancel the request.

        Raise Busy if too many requests are pending or queued, and PeerUnavailable if the stream closes.
        """
        if self.is_closed:
            raise PeerUnavailable(f"the connection to {self.peer_id} was lost, or the peer does not serve requests")
        if len(self.pending_requests) >= self._limits.requests_per_peer:
            raise Busy(
                f"too many concurrent requests to {self.peer_id} (the limit is {self._limits.requests_per_peer})"
            )
        number = next(self._numbers)
        if not self._send(Message(Kind.REQUEST, number, encode_request(protocol, payload))):
            raise Busy(f"{self.peer_id} is reading requests too slowly")
        self.pending_requests[number] = asyncio.get_running_loop().create_future()
        try:
            return await self.pending_requests[number]
        finally:
            if self.pending_requests.pop(number, None) is not None:
                self._send(Message(Kind.CANCEL, number))

    def send_gossip(self, kind: Kind, body: bytes, *, lane: str) -> bool:
        """Queue a gossip message, and return False if the send queue is full.

        Messages with the same ``lane`` name are sent in order. Others may overtake each other.
        """
        self._flush_soon()
        return self._gossip_queue.put(Message(kind, next(self._numbers), body), lane)

    def check_liveness(self, *, ping_after_seconds: float = PING_AFTER_SECONDS) -> None:
        """Ping the peer if it has been idle for ``ping_after_seconds``, and abort the stream if a ping has timed out.

        This must be called every ``CHECK_INTERVAL_SECONDS``. It measures time by counting calls instead of reading a
        clock. If this node stalls, it has not read its peers' messages either, and must not consider them unresponsive.
        """
        if self._pinged_at is not None and self._idle_seconds >= self._pinged_at + PING_TIMEOUT_SECONDS:
            self.abort(f"the peer has been unresponsive for {self._idle_seconds:.0f} s")
        elif self._pinged_at is None and self._idle_seconds >= ping_after_seconds:
            self._pinged_at = self._idle_seconds
            self._send(Message(Kind.PING, next(self._numbers)))
        self._idle_seconds += CHECK_INTERVAL_SECONDS

    def abort(self, reason: str) -> None:
        """Close the stream because of the peer's behavior, log the reason and count the abort."""
        if not self.is_closed:
            logger.debug("closing the stream with %s: %s", self.peer_id, reason)
            self._counters.add("connections_aborted")
            self.close()

    def close(self) -> None:
        """Close the stream immediately, discarding unsent data.

        Outgoing requests fail with PeerUnavailable, and the handlers of incoming requests are canceled.
        """
        self.is_closed = True
        transport, self._transport = self._transport, None
        if transport is not None:
            transport.abort()
        pending, self.pending_requests = self.pending_requests, {}
        serving, self._serving = self._serving, {}
        for future in pending.values():
            if not future.done():
                future.set_exception(
                    PeerUnavailable(f"the connection to {self.peer_id} was lost, or the peer does not serve requests")
                )
        for _, cancel in serving.values():
            cancel()

    # Methods called by the transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        if self.is_closed:
            self.close()
        self.flush()

    def connection_lost(self, _error: Exception | None) -> None:
        self._transport = None
        self.close()

    def pause_writing(self) -> None:
        self._paused = True

    def resume_writing(self) -> None:
        self._paused = False
        self._flush_soon()

    def data_received(self, data: bytes) -> None:
        self._idle_seconds, self._pinged_at = 0.0, None
        try:
            for message in self._reader.feed(data):
                if self.is_closed:
                    return
                if message.kind not in self.accepted_kinds:
                    raise FrameError(f"unexpected {message.kind.name} message")
                self.handle_message(message)
        except FrameError as error:
            self._counters.add("malformed")
            self.abort(str(error))

    def handle_message(self, message: Message) -> None:
        """Handle an incoming request, response, cancellation or ping. Raise FrameError on a protocol violation."""
        kind, number = message.kind, message.number
        if kind is Kind.REQUEST:
            self._serve(number, *parse_request(message.body))
        elif kind is Kind.CANCEL and number in self._serving:
            _, cancel = self._serving.pop(number)
            cancel()
        elif kind is Kind.PING:
            if not self._send(Message(Kind.PONG, number)):
                raise FrameError("the peer sends pings but does not read the replies")
        elif kind in (Kind.VALUE, Kind.ERROR):
            future = self.pending_requests.pop(number, None)
            if future is not None and not future.done():
                future.set_result(Reply(ok=kind is Kind.VALUE, body=message.body))

    def _serve(self, number: int, protocol: str, payload: bytes) -> None:
        """Dispatch an incoming request to the server, and send the reply when it is ready."""
        if number in self._serving or len(payload) > self._limits.request_bytes + _MAX_PROTOCOL_ID_BYTES:
            raise FrameError(f"the request is too large ({len(payload)} bytes) or reuses the number of another request")

        def respond(reply: Reply) -> None:
            if self._serving.pop(number, None) is None:
                return
            if not self._send(Message(Kind.VALUE if reply.ok else Kind.ERROR, number, reply.body)):
                busy_reply = error_reply(Busy("the requester is reading responses too slowly"))
                if not self._send(Message(Kind.ERROR, number, busy_reply.body)):
                    self.abort("the peer sends requests but does not read the responses")

        self._serving[number] = len(payload), lambda: None
        if sum(size for size, _ in self._serving.values()) > 4 * self._limits.request_bytes:
            self._counters.add("requests_refused")
            respond(error_reply(Busy("too many concurrent requests")))
            return
        cancel = self._server.dispatch(self.peer_id, protocol, payload, reply=respond)
        if number in self._serving:  # otherwise it was rejected synchronously
            self._serving[number] = len(payload), cancel

    def _send(self, message: Message) -> bool:
        self._flush_soon()
        return self._request_queue.put(message)

    def _flush_soon(self) -> None:
        if not self._flush_scheduled:
            self._flush_scheduled = True
            # Batch all messages that are queued during one iteration of the event loop.
            asyncio.get_running_loop().call_soon(self.flush)

    def flush(self) -> None:
        """Write queued frames until the queues are empty or the transport pauses writing."""
        self._flush_scheduled = False
        while self._transport is not None and not self._paused:
            if not (data := self._gossip_queue.take() + self._request_queue.take()):
                return
            self._transport.write(data)
