"""A multiplexed stream to one peer over any transport: requests in both directions, gossip and keepalive pings.

Requests are numbered, so they can complete out of order. Consensus messages, requests with their responses, and other
gossip have separate bounded send queues. The queues take turns, so a flood in one cannot block the others. Data leaves
the queues only as fast as the link carries it, so that a later vote can still overtake it. The stream is closed if the
peer sends malformed data or does not respond to a ping.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import math
import time
from collections.abc import Callable, Collection, Hashable
from typing import cast

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import Busy
from agentworld_core.slow_links import Link
from agentworld_node.network.envelopes import ENVELOPE_OVERHEAD_BYTES
from agentworld_node.network.frames import (
    MAX_FRAGMENT_BYTES,
    MIN_FRAGMENT_BYTES,
    FrameError,
    FrameReader,
    FrameWriter,
    Kind,
    Message,
    encode_frame,
    encode_request,
    parse_request,
)
from agentworld_node.network.handlers import Counters, Reply, Server, error_reply
from agentworld_node.network.interface import Limits, PeerUnavailable
from agentworld_node.network.pings import Pings
from agentworld_node.network.silence import Progress, SilenceLimit, Verdict

logger = logging.getLogger(__name__)

# The kinds of frames that the requesting and the responding side send. libp2p uses one stream for each direction.
REQUEST_KINDS = frozenset((Kind.REQUEST, Kind.CANCEL, Kind.PING))
RESPONSE_KINDS = frozenset((Kind.VALUE, Kind.ERROR, Kind.PONG))
CHECK_INTERVAL_SECONDS = 2.0
PING_AFTER_SECONDS = 4.0
"""The interval between pings. A busy peer is pinged too, which keeps its round trip current."""
PING_TIMEOUT_SECONDS = 8.0
"""The stream is closed if the peer still sends nothing for this long after a ping, plus some round trips."""
# TCP doubles its wait each time that it loses the same packet. Three losses in a row take about seven round trips.
_PING_TIMEOUT_ROUND_TRIPS = 7
# The round trip that timeouts assume before the first measurement, and the most that a peer can claim by delaying.
_UNKNOWN_ROUND_TRIP_SECONDS = 3.0
_MAX_ROUND_TRIP_SECONDS = 6.0
# A receiver decrypts only whole writes. Their size is limited to this where it must notice progress on a slow link.
_SHORT_WRITE_BYTES = 8000
_SLOW_ROUND_TRIP_SECONDS = 0.05
# Allowance for the protocol id in the size of a request.
_MAX_PROTOCOL_ID_BYTES = 512
# Allowance for partially received gossip messages, of which there is at most one per lane (topic).
_MAX_LANES = 64
_connection_numbers = itertools.count(1)


@dataclass(eq=False, slots=True)
class _PendingRequest:
    """An outgoing request, with the stream's byte counts at the time when it was made."""

    reply: asyncio.Future[Reply]
    limit: SilenceLimit
    timer: asyncio.TimerHandle
    confirmed_position: int
    received_bytes: int
    response_bytes: int
    upload_end: int | None = None
    """The position of the last ping that confirms the upload, or None until the request is written."""
    ping_position: int = 0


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
        self.pending_requests: dict[int, _PendingRequest] = {}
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
        self._consensus_queue = FrameWriter(queue_bytes=limits.queue_bytes)
        consensus, requests, gossip = self._consensus_queue, self._request_queue, self._gossip_queue
        # The order in which the queues may fill each write. Gossip gets a fifth of a saturated link.
        self._turns = itertools.cycle(
            [(consensus, requests, gossip), (requests, consensus, gossip)] * 2 + [(gossip, consensus, requests)]
        )
        # The numbers of the outgoing requests and of the responses that are not completely written.
        self._unwritten_requests: set[int] = set()
        self._unwritten_responses: set[int] = set()
        # The identity of each queued gossip message by its number, and the position at which each recent one ends.
        self._queued_identities: dict[int, Hashable] = {}
        self._gossip_ends: dict[Hashable, float] = {}
        # The payload size and the cancel function of each incoming request in progress, by request number.
        self._serving: dict[int, tuple[int, Callable[[], None]]] = {}
        self._numbers = itertools.count(1)
        self._flush_scheduled = self._paused = False
        self._idle_seconds = 0.0
        # The value of ``_idle_seconds`` when the unanswered ping was sent, or None if there is no such ping.
        self._pinged_at: float | None = None
        self._pings = self._link_pings = Pings()
        self._seconds_since_ping = 0.0
        self._connection_number = next(_connection_numbers)
        self._written_bytes = self._delivered_bytes = self._unpaced_bytes = 0
        self._received_bytes = self._dropped_messages = 0
        self._received_at = time.monotonic()

    # Methods called by the network

    async def request(self, protocol: str, payload: bytes, *, timeout: float) -> Reply:  # noqa: ASYNC109
        """Send a request and return the peer's reply. If the caller is canceled, tell the peer to cancel the request.

        Raise TimeoutError after ``timeout`` seconds and one round trip without progress (see ``silence``). Raise Busy
        if too many requests are pending or queued, and PeerUnavailable if the stream closes.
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
        self._unwritten_requests.add(number)
        loop, limit = asyncio.get_running_loop(), SilenceLimit(timeout + self._round_trip_seconds())
        pending = self.pending_requests[number] = _PendingRequest(
            reply=loop.create_future(),
            limit=limit,
            timer=loop.call_later(limit.interval, self._check_request, number),
            confirmed_position=self._pings.confirmed_position,
            received_bytes=self._received_bytes,
            response_bytes=self._reader.response_bytes,
        )
        try:
            return await pending.reply
        finally:
            pending.timer.cancel()
            if self.pending_requests.pop(number, None) is not None:
                self._cancel_request(number)

    def _check_request(self, number: int) -> None:
        """Fail a pending request if it has made no progress for too long, and otherwise schedule the next check."""
        pending = self.pending_requests.get(number)
        if pending is None or pending.reply.done():
            return
        confirmed = self._pings.confirmed_position
        uploaded = confirmed if pending.upload_end is None else min(confirmed, pending.upload_end)
        verdict = pending.limit.check(
            Progress(
                own_bytes=uploaded - pending.confirmed_position + self._reader.partial_response_bytes(number),
                received_bytes=self._received_bytes - pending.received_bytes,
                response_bytes=self._reader.response_bytes - pending.response_bytes,
                is_receiving_response=self._reader.is_receiving_response,
                is_ping_answered=confirmed >= pending.ping_position,
            )
        )
        if verdict is Verdict.FAIL:
            pending.reply.set_exception(TimeoutError())
            return
        if verdict is Verdict.PING:
            self.ping()
            pending.ping_position = self._pings.pinged_position
        pending.timer = asyncio.get_running_loop().call_later(pending.limit.interval, self._check_request, number)

    def _cancel_request(self, number: int) -> None:
        # A request that is written in part cannot be cut short, because the peer would serve the truncated payload.
        # It is canceled once it is complete.
        if number not in self._unwritten_requests:
            self._send(Message(Kind.CANCEL, number))
        elif self._request_queue.withdraw(Kind.REQUEST, number, truncate=False):
            self._unwritten_requests.remove(number)

    def send_gossip(
        self, kind: Kind, body: bytes, *, lane: str, is_urgent: bool = False, identity: Hashable = None
    ) -> bool:
        """Queue a gossip message, and return False if the send queue is full.

        Messages with the same ``lane`` name are sent in order, and must agree in ``is_urgent``. Others may overtake
        each other. A message is left out if an earlier one with the same ``identity`` has not reached the peer yet.
        """
        if identity in self._gossip_ends and self._gossip_ends[identity] > self._delivered_position():
            self._counters.add("dropped_repeats")
            return True
        self._flush_soon()
        number = next(self._numbers)
        queue = self._consensus_queue if is_urgent else self._gossip_queue
        if not queue.put(Message(kind, number, body), lane):
            self._dropped_messages += 1
            return False
        if identity is not None:
            self._queued_identities[number], self._gossip_ends[identity] = identity, math.inf
        return True

    def link(self) -> Link:
        """Return the current state of the stream."""
        now = time.monotonic()
        round_trip = self._pings.round_trip(now)
        sent_bytes = self._written_bytes + self._queued_bytes()
        return Link(
            connection=self._connection_number,
            round_trip_ms=None if round_trip is None else round(1000 * round_trip),
            silent_ms=round(1000 * (now - self._received_at)),
            sent_bytes=sent_bytes,
            undelivered_bytes=sent_bytes - self._delivered_position(),
            received_bytes=self._received_bytes,
            is_receiving=self._reader.is_receiving,
            dropped_messages=self._dropped_messages,
        )

    def _queued_bytes(self) -> int:
        return self._consensus_queue.queued_bytes + self._request_queue.queued_bytes + self._gossip_queue.queued_bytes

    def _delivered_position(self) -> int:
        """Return how many of the written bytes have reached the peer."""
        if self._delivered_bytes < self._written_bytes:
            acknowledged = self._written_bytes - self._bytes_in_transport()
            self._delivered_bytes = max(self._delivered_bytes, self._pings.confirmed_position, acknowledged)
        return self._delivered_bytes

    def _bytes_in_transport(self) -> int:
        """Return how many of the written bytes the transport still holds, as far as it can tell."""
        return 0 if self._transport is None else self._transport.get_write_buffer_size()

    def _round_trip_seconds(self) -> float:
        """Return the round trip that timeouts allow for."""
        measured = self._pings.last_round_trip
        return _UNKNOWN_ROUND_TRIP_SECONDS if measured is None else min(measured, _MAX_ROUND_TRIP_SECONDS)

    def _ping_timeout_seconds(self) -> float:
        return PING_TIMEOUT_SECONDS + int(_PING_TIMEOUT_ROUND_TRIPS * self._round_trip_seconds())

    def use_round_trip_of(self, other: Stream) -> None:
        """Size the writes of a stream that cannot ping by the round trip of another stream on the same connection."""
        self._link_pings = other._pings

    def ping(self) -> None:
        """Write a ping ahead of the queued messages, unless the stream cannot receive the answer."""
        if self._transport is None or Kind.PONG not in self.accepted_kinds or self._pings.is_full:
            return
        number = next(self._numbers)
        self._write(encode_frame(Message(Kind.PING, number)))
        self._pings.record_ping(number, position=self._written_bytes, now=time.monotonic())
        self._seconds_since_ping = 0.0

    def check_liveness(self, *, ping_after_seconds: float = PING_AFTER_SECONDS) -> None:
        """Ping the peer every ``ping_after_seconds``, and abort the stream if the peer stays silent after a ping.

        This must be called every ``CHECK_INTERVAL_SECONDS``. It measures time by counting calls instead of reading a
        clock. If this node stalls, it has not read its peers' messages either, and must not consider them unresponsive.
        """
        if self._pinged_at is not None and self._idle_seconds >= self._pinged_at + self._ping_timeout_seconds():
            self.abort(f"the peer has been unresponsive for {self._idle_seconds:.0f} s")
        elif self._pinged_at is None and self._idle_seconds >= ping_after_seconds:
            self._pinged_at = self._idle_seconds
            self.ping()
        elif self._pinged_at is None and self._seconds_since_ping >= ping_after_seconds:
            self.ping()
        self._idle_seconds += CHECK_INTERVAL_SECONDS
        self._seconds_since_ping += CHECK_INTERVAL_SECONDS
        if self._gossip_ends:
            delivered = self._delivered_position()
            self._gossip_ends = {identity: end for identity, end in self._gossip_ends.items() if end > delivered}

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
        for request in pending.values():
            if not request.reply.done():
                request.reply.set_exception(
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
        self._received_at = time.monotonic()
        self._received_bytes += len(data)
        self._counters.add("received_bytes", len(data))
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
        elif kind is Kind.CANCEL and number in self._unwritten_responses:
            # The peer discards the response to a canceled request, so it does not matter that it is incomplete.
            self._unwritten_responses.remove(number)
            self._request_queue.withdraw(Kind.VALUE, number, truncate=True)
        elif kind is Kind.PING:
            if not self._send(Message(Kind.PONG, number)):
                raise FrameError("the peer sends pings but does not read the replies")
        elif kind is Kind.PONG:
            self._pings.record_answer(number, now=time.monotonic())
        elif kind in (Kind.VALUE, Kind.ERROR):
            request = self.pending_requests.pop(number, None)
            if request is not None and not request.reply.done():
                request.reply.set_result(Reply(ok=kind is Kind.VALUE, body=message.body))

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
            elif reply.ok:
                self._unwritten_responses.add(number)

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
        """Write queued frames until the queues are empty or the link takes no more for now."""
        self._flush_scheduled = False
        while self._transport is not None and not self._paused and (queued := self._queued_bytes()):
            # Asking the socket costs two system calls, which is not worth it for every vote.
            if self._unpaced_bytes + queued <= MIN_FRAGMENT_BYTES:
                self._write_from_queues(MIN_FRAGMENT_BYTES)
            elif size := self._writable_bytes():
                self._unpaced_bytes = 0
                self._write_from_queues(min(size, self._default_write_bytes()) if self._unwritten_requests else size)
            else:
                return

    def _writable_bytes(self) -> int:
        """Return the size of the next write. If it is 0, the transport calls ``flush`` when it takes data again."""
        return self._default_write_bytes()

    def _default_write_bytes(self) -> int:
        is_slow = (self._link_pings.last_round_trip or 0.0) > _SLOW_ROUND_TRIP_SECONDS
        return _SHORT_WRITE_BYTES if is_slow else MAX_FRAGMENT_BYTES

    def _write_from_queues(self, size: int) -> None:
        """Write about ``size`` bytes from the queues, and record which messages are now completely written."""
        data = b""
        finished: list[Message] = []
        for queue in next(self._turns):
            if len(data) < size:
                data += queue.take(size, finished=finished)
        self._unpaced_bytes += len(data)
        self._write(data)
        end = self._written_bytes
        if self._unwritten_requests and len(data) >= size:
            self.ping()  # the answer shows that the upload makes progress
        for message in finished:
            if message.kind is Kind.REQUEST:
                self._request_written(message.number)
            elif message.kind is Kind.VALUE:
                self._unwritten_responses.discard(message.number)
            elif message.kind in (Kind.GOSSIP, Kind.SIGNED) and message.number in self._queued_identities:
                self._gossip_ends[self._queued_identities.pop(message.number)] = end

    def _request_written(self, number: int) -> None:
        self._unwritten_requests.remove(number)
        if number in self.pending_requests:
            self.pending_requests[number].upload_end = self._pings.pinged_position
        else:
            self._cancel_request(number)

    def _write(self, data: bytes) -> None:
        if self._transport is not None:
            self._written_bytes += len(data)
            self._counters.add("sent_bytes", len(data))
            self._transport.write(data)
