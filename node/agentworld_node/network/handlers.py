"""Request handlers with bounded concurrency, and bounded queues of received messages.

A reply is a status and a body. The body of an error is three short texts (wire code, stable code, message), each
with a two-byte length, so that it needs no codec and cannot be misread.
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

_TEXT_LIMITS = (32, 64, 1024)


@dataclass(frozen=True)
class Reply:
    """The one answer to a request: the value, or an encoded error."""

    ok: bool
    body: bytes

    def value(self) -> bytes:
        """Returns the value; raises RequestFailed with the peer's code, or ProtocolUnavailable."""
        if self.ok:
            return self.body
        texts = _decode_texts(self.body)
        if texts is None or texts[0] not in WIRE_CODES:
            raise RequestFailed(
                "the peer's error does not parse", remote_code="malformed", remote_wire="ERR_BAD_REQUEST"
            )
        wire, code, message = texts
        kind = ProtocolUnavailable if code == ProtocolUnavailable.code else RequestFailed
        raise kind(message, remote_code=code, remote_wire=wire)


def reply_of(error: AgentWorldError) -> Reply:
    """The reply that carries an error to the requester; long messages are cut."""
    # An error that a peer gave us is passed on with the peer's codes, so that its cause is not lost on the way.
    wire, code = (
        (error.remote_wire, error.remote_code) if isinstance(error, RequestFailed) else (error.wire, error.code)
    )
    body = b""
    for text, limit in zip((wire, code, str(error)), _TEXT_LIMITS, strict=True):
        data = text.encode("utf-8", "replace")[:limit].decode("utf-8", "ignore").encode()
        body += len(data).to_bytes(2, "big") + data
    return Reply(ok=False, body=body)


def _decode_texts(body: bytes) -> tuple[str, str, str] | None:
    texts = []
    position = 0
    for limit in _TEXT_LIMITS:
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
    """The handlers of one network and the requests they are working on; lives on the asyncio loop."""

    def __init__(self, *, limits: Limits, counters: Counters):
        self._limits = limits
        self._counters = counters
        self._handlers: dict[str, RequestHandler] = {}
        self._tasks: set[asyncio.Task[Reply]] = set()
        self._per_peer: Counter[str] = Counter()
        self._open = True

    def serve(self, protocol: str, handler: RequestHandler) -> None:
        """Registers the handler of a protocol; the last registration wins."""
        self._handlers[protocol] = handler

    def open(self) -> None:
        """Accepts requests (again)."""
        self._open = True

    async def close(self) -> None:
        """Cancels the handlers that are running and waits for their end; requests from now on are refused."""
        self._open = False
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def dispatch(
        self, peer_id: str, protocol: str, payload: bytes, *, reply: Callable[[Reply], None]
    ) -> Callable[[], None]:
        """Starts the handler and calls ``reply`` once with the outcome; the returned function gives up the request."""
        refusal = self._refusal(peer_id, protocol)
        if refusal is not None:
            reply(reply_of(refusal))
            return lambda: None
        self._per_peer[peer_id] += 1
        task = asyncio.get_running_loop().create_task(self._outcome(peer_id, protocol, payload))
        self._tasks.add(task)

        # In a callback, because a task that is cancelled before its first step runs none of its code.
        def finished(done: asyncio.Task[Reply]) -> None:
            self._tasks.discard(done)
            self._per_peer -= Counter((peer_id,))
            if done.cancelled():
                reply(reply_of(NotAvailable("the request was given up")))
            else:
                self._counters.add("requests_served")
                reply(done.result())

        task.add_done_callback(finished)

        def give_up() -> None:
            task.cancel()

        return give_up

    def _refusal(self, peer_id: str, protocol: str) -> AgentWorldError | None:
        if protocol not in self._handlers:
            return ProtocolUnavailable(
                f"this node does not serve {protocol[:100]}",
                remote_code=ProtocolUnavailable.code,
                remote_wire="ERR_UNSUPPORTED",
            )
        if not self._open:
            return NotAvailable("this node is stopping")
        if len(self._tasks) >= self._limits.serve_at_once or self._per_peer[peer_id] >= self._limits.serve_per_peer:
            self._counters.add("requests_refused")
            return Busy("as many requests as allowed are being served")
        return None

    async def _outcome(self, peer_id: str, protocol: str, payload: bytes) -> Reply:
        deadline = asyncio.timeout(self._limits.serve_seconds)
        try:
            async with deadline:
                value = await self._handlers[protocol](peer_id, payload)
        except AgentWorldError as error:
            return reply_of(error)
        except Exception as error:
            if isinstance(error, TimeoutError) and deadline.expired():
                return reply_of(TimedOut(f"{protocol} did not answer within {self._limits.serve_seconds:g} s"))
            self._counters.add("handler_errors")
            logger.exception("the handler of %s failed", protocol)
            return reply_of(
                RequestFailed(
                    f"the handler of {protocol} failed", remote_code="internal", remote_wire=NotAvailable.wire
                )
            )
        if len(value) > self._limits.request_bytes:
            return reply_of(TooLarge(f"the answer has {len(value)} bytes, more than {self._limits.request_bytes}"))
        return Reply(ok=True, body=value)


# Inbox: a bounded queue for each subscription.
#
# A flood on one topic, or one slow subscriber, costs others no message: each subscription has a queue of its own,
# the oldest message goes when it is full, and the event loop serves the queues in turn, some messages at a time.

CallSoon = Callable[[Callable[[], None]], object]

_BATCH = 64  # messages per turn of the event loop, so that timers and requests get their turn as well


@dataclass(eq=False, slots=True)
class _Message:
    """A message that is relayed as soon as every subscriber has taken it: never, if one refuses or loses it."""

    author: str
    payload: bytes
    relay: Callable[[], object]
    subscribers: int

    def taken(self) -> None:
        self.subscribers -= 1
        if self.subscribers == 0:
            self.relay()


class _Subscription:
    def __init__(self, handler: GossipHandler):
        self.handler = handler
        self.queue: deque[_Message] = deque()
        self.size = 0


class Inbox:
    """Takes messages, and calls the subscribers on the event loop it is attached to."""

    def __init__(self, *, limits: Limits, counters: Counters):
        self._limits = limits
        self._counters = counters
        self._subscriptions: dict[str, list[_Subscription]] = {}
        self._call_soon: CallSoon | None = None
        self._scheduled = False

    def attach(self, call_soon: CallSoon) -> None:
        """Begins to deliver by means of ``call_soon``."""
        self._call_soon = call_soon
        self._scheduled = False

    def detach(self) -> None:
        """Stops delivering and forgets what is queued; the subscriptions stay."""
        self._call_soon = None
        for subscription in self._all():
            subscription.queue.clear()
            subscription.size = 0

    def topics(self) -> frozenset[str]:
        """The topics that have a subscriber."""
        return frozenset(self._subscriptions)

    def subscribe(self, topic: str, handler: GossipHandler) -> None:
        """Adds a subscriber."""
        self._subscriptions.setdefault(topic, []).append(_Subscription(handler))

    def offer(self, topic: str, author: str, payload: bytes, relay: Callable[[], object] = lambda: None) -> None:
        """Queues a message for every subscriber of its topic; never blocks, drops the oldest when full.

        ``relay`` is called on the event loop when all of them have taken it.
        """
        subscriptions = self._subscriptions.get(topic)
        if not subscriptions or self._call_soon is None:
            return
        self._counters.add("received")
        message = _Message(author, payload, relay, len(subscriptions))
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
        """Hands a message to every subscriber of its topic at once."""
        if self._call_soon is None or topic not in self._subscriptions:
            return
        self._counters.add("received")
        for subscription in self._subscriptions[topic]:
            self._hand(subscription, author, payload)

    def _all(self) -> list[_Subscription]:
        return [s for subscriptions in self._subscriptions.values() for s in subscriptions]

    def _take(self) -> list[tuple[_Subscription, _Message]]:
        """Takes up to a batch of messages, one from each queue in turn."""
        batch: list[tuple[_Subscription, _Message]] = []
        waiting = [s for s in self._all() if s.queue]
        while waiting and len(batch) < _BATCH:
            for subscription in waiting:
                message = subscription.queue.popleft()
                subscription.size -= len(message.payload)
                batch.append((subscription, message))
            waiting = [s for s in waiting if s.queue]
        self._scheduled = bool(waiting) and self._call_soon is not None
        return batch

    def _drain(self) -> None:
        for subscription, message in self._take():
            if self._hand(subscription, message.author, message.payload):
                message.taken()
        if self._scheduled and self._call_soon is not None:
            self._call_soon(self._drain)

    def _hand(self, subscription: _Subscription, author: str, payload: bytes) -> bool:
        """Returns whether the subscriber has taken the message."""
        try:
            refused = subscription.handler(author, payload) is False
        except Exception:
            self._counters.add("handler_errors")
            logger.exception("a subscriber failed on a message of %s", author)
            return False
        self._counters.add("delivered")
        return not refused


# Network counters.

COUNTERS = (
    "published",  # messages given to TLS streams, or to gossipsub
    "published_directly",  # those of them that went over TLS streams alone
    "received",  # new messages of others that arrived on a topic with a subscriber
    "delivered",  # messages handed to a subscriber
    "duplicates",  # messages that had arrived before
    "dropped_outbound",  # published messages that found the queue to gossip full, or no network running
    "dropped_gossip",  # messages that found the queue to one peer full
    "dropped_inbound",  # messages that fell out of a full subscriber's queue
    "malformed",  # frames and messages that do not parse, are too large or carry a wrong signature
    "handler_errors",  # exceptions that a subscriber or a served handler did not mean to raise
    "dials",
    "dial_failures",
    "connections_opened",
    "connections_closed",
    "connections_aborted",  # closed by us: malformed frames, no sign of life, replaced by a newer one
    "requests_sent",
    "requests_failed",  # unavailable peers and error answers
    "requests_timed_out",
    "requests_served",
    "requests_refused",  # answered busy
    "host_failures",  # times the libp2p host broke down and was started again
)


class Counters:
    """Named counts."""

    def __init__(self) -> None:
        self._counts = dict.fromkeys(COUNTERS, 0)

    def add(self, name: str, amount: int = 1) -> None:
        """Adds to one of COUNTERS; another name is a KeyError."""
        self._counts[name] += amount

    def snapshot(self) -> dict[str, int]:
        """A copy of all counts."""
        return dict(self._counts)
