"""Hedged requests for data that any peer may have.

We ask the best peer first. If it fails, does not begin to respond within its usual time, or delivers much more slowly
than another peer can, we also ask the next best peer, and use the first valid response. The outcomes update the peer
scores: a slow or failing peer is put in backoff, and a peer that sends invalid data is banned.

A response may take any time while it keeps arriving. We do not ask another peer merely because it takes long, since on
a slow link the copies would compete for the bandwidth. ``agentworld_core.transfer`` makes these decisions.
"""

from __future__ import annotations

import asyncio
import dataclasses
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import Protocol

from agentworld_core.codec import decode
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, NotFound, WrongWorld
from agentworld_core.peer_scores import PeerScores
from agentworld_core.transfer import PeerTransfer
from agentworld_node.network.interface import Network, PeerUnavailable, ProtocolUnavailable, RequestFailed
from agentworld_node.storage.errors import BucketUnavailable
from agentworld_node.util.aio import start_shared_task
from agentworld_util.clock import monotonic_ms

log = logging.getLogger(__name__)

REQUEST_TIMEOUT_SECONDS = 10.0
"""A request fails after this much silence. Its total duration has no limit."""
OBSERVE_SECONDS = 0.125
# A peer can inflate its round-trip time, so that time extends the wait for a response only up to this limit.
MAX_ROUND_TRIP_MS = 2_000
# The duration of a smaller response shows the peer's latency rather than its rate.
LARGE_RESPONSE_BYTES = 128 * 1024
FAILURES_BEFORE_WARNING = 3

type ResponseHandler[T] = Callable[[str, bytes], Awaitable[T]]
_Pending = dict[asyncio.Task[bytes], PeerTransfer]


@dataclass(eq=False)
class PeerRequester:
    """Sends hedged requests for verifiable data to the best peers, and penalizes the peers that fail or lie."""

    network: Network
    scores: PeerScores = dataclasses.field(default_factory=PeerScores)

    def __post_init__(self) -> None:
        self._in_flight: Counter[str] = Counter()  # requests in flight, by peer
        self._failures = Counter[str]()  # consecutive requests that no peer has served, by subject

    async def request[T](
        self,
        protocol: str,
        payload: bytes,
        handle_response: ResponseHandler[T],
        *,
        peers: Sequence[str] | Callable[[], Sequence[str]] | None = None,
        preferred: Collection[str] = (),
        not_found: set[str] | None = None,
        seconds: float = REQUEST_TIMEOUT_SECONDS,
        subject: str = "",
    ) -> T:
        """Send a request to one peer after another, and return the result of handling the first valid response.

        ``handle_response(peer_id, response)`` verifies a response and returns the result. It raises NotFound if the
        peer does not have the data. Any other error that is not retryable means that the response is invalid, and gets
        the peer banned.

        - ``peers`` are the candidates, or a function that returns the current ones. The default is all connected peers.
          Each is normally asked at most once.
        - ``preferred`` are the candidates that probably have the data. They are asked first.
        - ``not_found`` collects the peers that do not have the data. A peer is skipped while it is in this set, and is
          asked again if the caller removes it. Requests for the same data can share the set.
        - ``seconds`` is the longest silence of each peer.
        - ``subject`` is the name under which the peers are scored. The default is ``protocol``.

        The caller may change ``peers``, ``preferred`` and ``not_found`` while the request is in progress.

        If no response is valid, this raises the error after which a retry is most likely to succeed. NotFound therefore
        means that every peer has answered, and ProtocolUnavailable that no peer supports the protocol.
        """
        not_found = set() if not_found is None else not_found
        peers = self.network.connected if peers is None else peers
        subject = subject or protocol
        tried = set[str]()
        pending: _Pending = {}
        errors: list[AgentWorldError] = []
        try:
            while True:
                current_peers = peers() if callable(peers) else peers
                candidates = [peer for peer in current_peers if peer not in not_found and peer not in tried]
                if not candidates and not pending:
                    break
                if rivals := self._rivals(candidates, subject, pending.values()):
                    transfer = PeerTransfer(
                        peer_id=self._best_peer(rivals, subject, preferred), started_ms=monotonic_ms()
                    )
                    tried.add(transfer.peer_id)
                    pending[self._start_request(transfer, protocol, payload, seconds, subject)] = transfer
                done, _ = await asyncio.wait(pending, timeout=OBSERVE_SECONDS, return_when=asyncio.FIRST_COMPLETED)
                if not done:
                    self._observe(pending.values())
                    tried -= self._cancel_redundant(pending)  # these peers are needed again if the earlier one fails
                for request in [task for task in pending if task in done]:
                    peer_id = pending.pop(request).peer_id
                    try:
                        result = await self._process_response(peer_id, subject, request, handle_response)
                    except AgentWorldError as error:
                        errors.append(error)
                        if isinstance(error, NotFound):
                            not_found.add(peer_id)
                            tried.remove(peer_id)
                    else:
                        self._note_success(subject)
                        return result
        finally:
            for request, transfer in pending.items():
                # Cancel the requests that are no longer needed. Penalize a peer only if it is overdue.
                if request.cancel():
                    self._penalize_if_overdue(transfer, subject, tried)
        failure = min(errors, key=_retry_rank, default=PeerUnavailable("no peer is connected"))
        if errors and failure.retryable:
            self._note_failure(subject, failure)
        raise failure

    def _rivals(self, candidates: Sequence[str], subject: str, transfers: Collection[PeerTransfer]) -> list[str]:
        """Return the candidates that are worth asking in addition to the transfers in progress."""
        now = monotonic_ms()
        return [
            peer_id
            for peer_id in candidates
            if all(
                self._is_overdue(transfer, subject, rival_rate=self.scores.rate(peer_id, now), copies=len(transfers))
                for transfer in transfers
            )
        ]

    def _is_overdue(self, transfer: PeerTransfer, subject: str, *, rival_rate: int | None, copies: int = 1) -> bool:
        """Return whether a transfer is late or slow. We wait longer with each of the ``copies`` of its request."""
        now, patience_ms = monotonic_ms(), self.scores.timeout_ms(transfer.peer_id, subject) * copies
        if not transfer.is_overdue(now, patience_ms=patience_ms, rival_rate=rival_rate):
            return False
        # The usual latency may have been measured before the link became slow or its queues filled up.
        link = self.network.link(transfer.peer_id)
        round_trip_ms = 0 if link is None else min(link.round_trip_ms or 0, MAX_ROUND_TRIP_MS)
        return now - transfer.started_ms >= 2 * round_trip_ms

    def _observe(self, transfers: Collection[PeerTransfer]) -> None:
        """Update the progress of the transfers, and record their rates in the scores."""
        now, links = monotonic_ms(), self.network.links()
        for transfer in transfers:
            if (link := links.get(transfer.peer_id)) is not None:
                rate = transfer.observe(now, received_bytes=link.received_bytes, is_receiving=link.is_receiving)
                if rate is not None:
                    self.scores.record_rate(transfer.peer_id, now, rate=rate)

    @staticmethod
    def _cancel_redundant(pending: _Pending) -> set[str]:
        """Cancel the requests that only compete with an earlier one for the link, and return their peers."""
        kept, canceled_peers = list[PeerTransfer](), set[str]()
        for request, transfer in list(pending.items()):
            if any(map(transfer.is_redundant, kept)):
                del pending[request]
                request.cancel()
                canceled_peers.add(transfer.peer_id)
            else:
                kept.append(transfer)
        return canceled_peers

    def _penalize_if_overdue(self, transfer: PeerTransfer, subject: str, asked_peers: Collection[str]) -> None:
        """Back off from the peer of a canceled request if it was late, or much slower than another that was asked."""
        best_rate = max((self.scores.rate(peer_id, monotonic_ms()) or 0 for peer_id in asked_peers), default=0)
        if self._is_overdue(transfer, subject, rival_rate=best_rate):
            self._record_failure(transfer, subject, f"responded to {subject} more slowly than usual")

    def _record_failure(self, transfer: PeerTransfer, subject: str, reason: str) -> None:
        self.scores.record_failure(
            transfer.peer_id, subject, monotonic_ms(), waited_ms=_latency_ms(transfer), why=reason
        )

    def _note_failure(self, subject: str, error: AgentWorldError) -> None:
        """Count a request that no peer has served, and log a series of such requests once."""
        self._failures[subject] += 1
        if self._failures[subject] == FAILURES_BEFORE_WARNING:
            log.warning("%d requests for %s in a row have failed: %s", FAILURES_BEFORE_WARNING, subject, error)

    def _note_success(self, subject: str) -> None:
        if self._failures.pop(subject, 0) >= FAILURES_BEFORE_WARNING:
            log.info("requests for %s succeed again", subject)

    def _best_peer(self, peers: Sequence[str], subject: str, preferred: Collection[str]) -> str:
        """Return the peer to ask next: by fewest penalties, then preferred peers first, then shortest expected wait."""
        now = monotonic_ms()
        rates = {peer_id: rate for peer_id in peers if (rate := self.scores.rate(peer_id, now)) is not None}
        # A peer without a measurement counts as equal to the fastest, so that a large response is no disadvantage.
        best_rate = max(rates.values(), default=None)

        def rank(peer_id: str) -> tuple[tuple[bool, bool, int], bool, int]:
            wait_ms = self.scores.latency(peer_id, subject).mean_ms + 1
            if best_rate is not None:
                wait_ms += LARGE_RESPONSE_BYTES * 1000 // max(1, rates.get(peer_id, best_rate))
            wait_ms *= self._in_flight[peer_id] + 1
            return self.scores.penalty_rank(peer_id, now), peer_id not in preferred, wait_ms

        return min(peers, key=rank)

    def _start_request(
        self, transfer: PeerTransfer, protocol: str, payload: bytes, seconds: float, subject: str
    ) -> asyncio.Task[bytes]:
        """Start a request to one peer as a task, and count it as in flight until the task is done."""

        def on_done(_request: asyncio.Task[bytes]) -> None:
            self._in_flight -= Counter((transfer.peer_id,))

        self._in_flight[transfer.peer_id] += 1
        request = start_shared_task(self._send_request(transfer, protocol, payload, seconds, subject), name="ask-peer")
        # Use a callback instead of ``finally``: a task that is canceled before it starts runs none of its code.
        request.add_done_callback(on_done)
        return request

    async def _send_request(
        self, transfer: PeerTransfer, protocol: str, payload: bytes, seconds: float, subject: str
    ) -> bytes:
        """Send a request to one peer, record its speed or failure in the scores, and return the response."""
        try:
            response = await self.network.request(transfer.peer_id, protocol, payload, timeout=seconds)
        except ProtocolUnavailable:
            raise
        except AgentWorldError as error:
            if isinstance(error, RequestFailed) and error.remote_wire == NotFound.wire:
                raise NotFound(error.message) from error
            if isinstance(error, RequestFailed) and error.remote_code == BucketUnavailable.code:
                # The peer itself works. Backing off from it for its bucket's outage would delay the sync of new blocks.
                raise BucketUnavailable(error.message) from error
            self._record_failure(transfer, subject, str(error))
            raise
        now = monotonic_ms()
        took_ms = max(1, now - transfer.started_ms)
        if len(response) >= LARGE_RESPONSE_BYTES or transfer.rate is not None:
            # This replaces the rate of the connection, which the peer can inflate with other data.
            self.scores.record_rate(transfer.peer_id, now, rate=len(response) * 1000 // took_ms)
        self.scores.record_response(transfer.peer_id, subject, took_ms=_latency_ms(transfer))
        return response

    async def _process_response[T](
        self, peer_id: str, subject: str, request: asyncio.Task[bytes], handle_response: ResponseHandler[T]
    ) -> T:
        """Pass the response of a finished request to ``handle_response``, and ban the peer if it is invalid."""
        response = request.result()
        try:
            return await handle_response(peer_id, response)
        except AgentWorldError as error:
            if error.retryable or isinstance(error, NotFound | RequestFailed):
                raise  # not proof of a lie: the handler's own requests to other peers can fail too
            already_banned = self.scores.is_banned(peer_id, subject, monotonic_ms())
            log.log(
                logging.DEBUG if already_banned else logging.WARNING,
                "peer %s sent an invalid response to %s: %s",
                peer_id,
                subject,
                error,
            )
            self.scores.ban(peer_id, subject, monotonic_ms(), why=str(error))
            raise


class _WorldRequest(Protocol):
    @property
    def world_id(self) -> str: ...


def decode_request[RequestT: _WorldRequest](
    kind: type[RequestT], payload: bytes, *, world_id: str, limit: int
) -> RequestT:
    """Decode a peer's request of at most ``limit`` bytes as the message type ``kind``.

    Raises WrongWorld if the request is for another world, and another AgentWorldError if it is malformed.
    """
    request = decode(kind, payload, limit=limit)
    if request.world_id != world_id:
        raise WrongWorld("this node serves a different world", field="world_id", value=request.world_id)
    return request


def _latency_ms(transfer: PeerTransfer) -> int:
    """Return the time until a response began to arrive, or the time so far if no part of it was seen."""
    return monotonic_ms() - transfer.started_ms if transfer.latency_ms is None else transfer.latency_ms


def _retry_rank(error: AgentWorldError) -> tuple[bool, bool, bool]:
    """Return a sort key for request errors. The more likely a retry is to succeed, the earlier the error sorts."""
    return not error.retryable, isinstance(error, ProtocolUnavailable), isinstance(error, NotFound)
