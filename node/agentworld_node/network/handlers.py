"""Dispatch of incoming traffic: request handlers with bounded concurrency, and bounded queues for gossip.

A reply consists of a status and a body. The body of an error reply holds three short strings, each prefixed with a
two-byte length: the error's category (wire code, such as ``ERR_BAD_REQUEST``), its specific code, and its message. This
format is unambiguous and needs no codec.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter, deque
from collections.abc import Callable

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import WIRE_CODES, AgentWorldError, Busy, NotAvailable, TimedOut, TooLarge
from agentworld_node.network.interface import GossipHandler, Limits, ProtocolUnavailable, RequestFailed, RequestHandler

logger = logging.getLogger(__name__)

# The maximum length in bytes of the wire code, the error code and the message in an error reply.
_ERROR_FIELD_BYTES = (32, 64, 1024)


@dataclass(frozen=True)
class Reply:
    """The response to a request. ``body`` is the result if ``ok`` is set, and otherwise an encoded error."""

    ok: bool
    body: bytes

    def value(self) -> bytes:
        """Return the result, or raise the peer's error as RequestFailed or its subclass ProtocolUnavailable."""
        if self.ok:
            return self.body
        texts = _decode_error(self.body)
        if texts is None or texts[0] not in WIRE_CODES:
            raise RequestFailed(
                "the peer's error response is malformed", remote_code="malformed", remote_wire="ERR_BAD_REQUEST"
            )
        wire, code, message = texts
        error_class = ProtocolUnavailable if code == ProtocolUnavailable.code else RequestFailed
        raise error_class(message, remote_code=code, remote_wire=wire)


def error_reply(error: AgentWorldError) -> Reply:
    """Encode an error as a reply to the requester, truncating a long message."""
    # If the error came from another peer, forward that peer's codes so that the original cause is not lost.
    if isinstance(error, RequestFailed):
        wire, code = error.remote_wire, error.remote_code
    else:
        wire, code = error.wire, error.code
    body = b""
    for text, limit in zip((wire, code, str(error)), _ERROR_FIELD_BYTES, strict=True):
        data = text.encode("utf-8", "replace")[:limit].decode("utf-8", "ignore").encode()
        body += len(data).to_bytes(2, "big") + data
    return Reply(ok=False, body=body)


def _decode_error(body: bytes) -> tuple[str, str, str] | None:
    """Decode an error reply into its category (wire code), specific code and message, or None if it is malformed."""
    texts = []
    position = 0
    for limit in _ERROR_FIELD_BYTES:
        length = int.from_bytes(body[position : position + 2], "big")
        data = body[position + 2 : position + 2 + length]
        if len(data) != length or length > limit or position + 2 > len(body):
            return None
        try:
            texts.append(data.decode())
        except UnicodeDecodeError:
            return None
        position += 2 + length
    return (texts[0], texts[1], texts[2]) if position == len(body) else None


class Server:
    """Runs the handlers of incoming requests as asyncio tasks, with a timeout and limits on concurrency."""

    def __init__(self, *, limits: Limits, counters: Counters):
        self._limits = limits
        self._counters = counters
        self._handlers: dict[str, RequestHandler] = {}
        self._tasks: set[asyncio.Task[Reply]] = set()
        self._running_per_peer: Counter[str] = Counter()
        self._is_open = True

    def serve(self, protocol: str, handler: RequestHandler) -> None:
        """Register the handler for a protocol, replacing any previous one."""
        self._handlers[protocol] = handler

    def open(self) -> None:
        """Start accepting requests, or resume after ``close``."""
        self._is_open = True

    async def close(self) -> None:
        """Reject all further requests, cancel the running handlers and wait for them to finish."""
        self._is_open = False
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def dispatch(
        self, peer_id: str, protocol: str, payload: bytes, *, reply: Callable[[Reply], None]
    ) -> Callable[[], None]:
        """Start handling a request, and return a function that cancels it.

        ``reply`` is called exactly once with the result or error. If the request is rejected, this happens before
        ``dispatch`` returns.
        """
        rejection = self._rejection(peer_id, protocol)
        if rejection is not None:
            reply(error_reply(rejection))
            return lambda: None
        self._running_per_peer[peer_id] += 1
        task = asyncio.get_running_loop().create_task(self._run_handler(peer_id, protocol, payload))
        self._tasks.add(task)

        # Clean up in a callback, because a task that is canceled before it starts never runs any of its code.
        def on_done(done: asyncio.Task[Reply]) -> None:
            self._tasks.discard(done)
            self._running_per_peer -= Counter((peer_id,))
            if done.cancelled():
                reply(error_reply(NotAvailable("the request was canceled")))
            else:
                self._counters.add("requests_served")
                reply(done.result())

        task.add_done_callback(on_done)

        def cancel() -> None:
            task.cancel()

        return cancel

    def _rejection(self, peer_id: str, protocol: str) -> AgentWorldError | None:
        """Return the error with which to reject a request, or None if it can be served."""
        if protocol not in self._handlers:
            return ProtocolUnavailable(
                f"this node does not serve {protocol[:100]}",
                remote_code=ProtocolUnavailable.code,
                remote_wire="ERR_UNSUPPORTED",
            )
        if not self._is_open:
            return NotAvailable("this node is stopping")
        if (
            len(self._tasks) >= self._limits.serve_total
            or self._running_per_peer[peer_id] >= self._limits.serve_per_peer
        ):
            self._counters.add("requests_refused")
            return Busy("too many concurrent requests")
        return None

    async def _run_handler(self, peer_id: str, protocol: str, payload: bytes) -> Reply:
        """Run a request's handler with a timeout, and convert its result or exception into a reply."""
        deadline = asyncio.timeout(self._limits.serve_seconds)
        try:
            async with deadline:
                value = await self._handlers[protocol](peer_id, payload)
        except AgentWorldError as error:
            return error_reply(error)
        except Exception as error:
            if isinstance(error, TimeoutError) and deadline.expired():
                return error_reply(
                    TimedOut(f"the handler of {protocol} timed out after {self._limits.serve_seconds:g} s")
                )
            self._counters.add("handler_errors")
            logger.exception("the handler of %s failed", protocol)
            return error_reply(
                RequestFailed(
                    f"the handler of {protocol} failed", remote_code="internal", remote_wire=NotAvailable.wire
                )
            )
        if len(value) > self._limits.request_bytes:
            return error_reply(
                TooLarge(f"the response is {len(value)} bytes, which exceeds the limit of {self._limits.request_bytes}")
            )
        return Reply(ok=True, body=value)


# Gossip inbox

CallSoon = Callable[[Callable[[], None]], object]

_BATCH_SIZE = 64  # messages per event loop iteration, so that timers and requests are not starved


@dataclass(eq=False, slots=True)
class _QueuedMessage:
    """A queued gossip message, which is relayed once all subscribers have accepted it.

    It is never relayed if a subscriber rejects it, or if it is dropped from a subscriber's queue.
    """

    author: str
    payload: bytes
    relay: Callable[[], object]
    pending_subscribers: int

    def mark_accepted(self) -> None:
        self.pending_subscribers -= 1
        if self.pending_subscribers == 0:
            self.relay()


class _Subscription:
    """A subscriber's handler, its queue, and the total payload size of that queue in bytes."""

    def __init__(self, handler: GossipHandler):
        self.handler = handler
        self.queue: deque[_QueuedMessage] = deque()
        self.size = 0


class Inbox:
    """Queues incoming gossip and delivers it to the subscribers on the event loop.

    Each subscription has its own bounded queue, which drops its oldest message when full. The queues are drained
    round-robin in small batches. A flood on one topic or a slow subscriber therefore cannot make other subscribers lose
    messages.
    """

    def __init__(self, *, limits: Limits, counters: Counters):
        self._limits = limits
        self._counters = counters
        self._subscriptions: dict[str, list[_Subscription]] = {}
        self._call_soon: CallSoon | None = None
        self._scheduled = False

    def attach(self, call_soon: CallSoon) -> None:
        """Start delivering messages, using ``call_soon`` to schedule the work on the event loop."""
        self._call_soon = call_soon
        self._scheduled = False

    def detach(self) -> None:
        """Stop delivering and discard all queued messages. The subscriptions are kept."""
        self._call_soon = None
        for subscription in self._all_subscriptions():
            subscription.queue.clear()
            subscription.size = 0

    def topics(self) -> frozenset[str]:
        """Return the topics that have at least one subscriber."""
        return frozenset(self._subscriptions)

    def subscribe(self, topic: str, handler: GossipHandler) -> None:
        """Add a subscriber to a topic, with a queue of its own."""
        self._subscriptions.setdefault(topic, []).append(_Subscription(handler))

    def offer(self, topic: str, author: str, payload: bytes, relay: Callable[[], object] = lambda: None) -> None:
        """Queue a message for every subscriber of its topic, without blocking. A full queue drops its oldest messages.

        ``relay`` is called on the event loop once all subscribers have accepted the message.
        """
        subscriptions = self._subscriptions.get(topic)
        if not subscriptions or self._call_soon is None:
            return
        self._counters.add("received")
        message = _QueuedMessage(author, payload, relay, len(subscriptions))
        for subscription in subscriptions:
            subscription.queue.append(message)
            subscription.size += len(payload)
            while len(subscription.queue) > self._limits.queue_messages or subscription.size > self._limits.queue_bytes:
                subscription.size -= len(subscription.queue.popleft().payload)
                self._counters.add("dropped_inbound")
        if not self._scheduled:
            self._scheduled = True
            self._call_soon(self._drain)

    def deliver(self, topic: str, author: str, payload: bytes) -> None:
        """Pass a message to every subscriber of its topic immediately, bypassing the queues. It is not relayed."""
        if self._call_soon is None or topic not in self._subscriptions:
            return
        self._counters.add("received")
        for subscription in self._subscriptions[topic]:
            self._call_handler(subscription, author, payload)

    def _all_subscriptions(self) -> list[_Subscription]:
        return [s for subscriptions in self._subscriptions.values() for s in subscriptions]

    def _next_batch(self) -> list[tuple[_Subscription, _QueuedMessage]]:
        """Dequeue the next batch of messages, taking one from each queue in round-robin order."""
        batch: list[tuple[_Subscription, _QueuedMessage]] = []
        waiting = [s for s in self._all_subscriptions() if s.queue]
        while waiting and len(batch) < _BATCH_SIZE:
            for subscription in waiting:
                message = subscription.queue.popleft()
                subscription.size -= len(message.payload)
                batch.append((subscription, message))
            waiting = [s for s in waiting if s.queue]
        self._scheduled = bool(waiting) and self._call_soon is not None
        return batch

    def _drain(self) -> None:
        for subscription, message in self._next_batch():
            if self._call_handler(subscription, message.author, message.payload):
                message.mark_accepted()
        if self._scheduled and self._call_soon is not None:
            self._call_soon(self._drain)

    def _call_handler(self, subscription: _Subscription, author: str, payload: bytes) -> bool:
        """Call a subscriber's handler and return whether it accepted the message.

        An exception counts as a rejection.
        """
        try:
            rejected = subscription.handler(author, payload) is False
        except Exception:
            self._counters.add("handler_errors")
            logger.exception("a subscriber failed to handle a message from %s", author)
            return False
        self._counters.add("delivered")
        return not rejected


# Network counters

COUNTERS = (
    "published",  # messages handed to TLS streams or to gossipsub
    "published_directly",  # published messages that were sent over TLS streams only
    "received",  # new messages from other nodes on a subscribed topic
    "delivered",  # messages passed to a subscriber
    "duplicates",  # messages that had already been received
    "dropped_outbound",  # published messages dropped because the gossipsub queue was full or the network stopped
    "dropped_gossip",  # messages dropped because the send queue for a peer was full
    "dropped_repeats",  # messages not sent to a peer, because an identical one was still on its way there
    "dropped_inbound",  # messages dropped because a subscriber's queue was full
    "malformed",  # frames and messages that do not parse, are too large or have an invalid signature
    "handler_errors",  # unexpected exceptions in a subscriber or a request handler
    "dials",
    "dial_failures",
    "connections_opened",
    "connections_closed",
    "connections_aborted",  # closed by this node: malformed frames, unresponsive peer, or replaced by a newer one
    "connections_refused",  # refused or closed by this node, because its closed peer network does not admit the peer
    "dials_refused",  # dials that the peer refused, because its closed peer network does not admit this node
    "requests_sent",
    "requests_failed",  # the peer was unavailable or responded with an error
    "requests_timed_out",
    "requests_served",
    "requests_refused",  # incoming requests rejected as busy
    "sent_bytes",  # frames written to TLS streams and libp2p's request streams
    "received_bytes",
    "host_failures",  # failures of the libp2p host, such as a crash followed by a restart
)


class Counters:
    """Cumulative counts of the network events listed in ``COUNTERS``."""

    def __init__(self) -> None:
        self._counts = dict.fromkeys(COUNTERS, 0)

    def add(self, name: str, amount: int = 1) -> None:
        """Increase a counter. Raise KeyError if the name is not in ``COUNTERS``."""
        self._counts[name] += amount

    def snapshot(self) -> dict[str, int]:
        """Return a copy of all counts by name."""
        return dict(self._counts)
