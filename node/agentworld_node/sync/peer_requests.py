"""Hedged requests for data that any peer may have.

We ask the best peer first. If it fails, or takes longer than its usual response time, we also ask the next best peer,
and use the first valid response. The outcomes update the peer scores: a slow or failing peer is put in backoff, and a
peer that sends invalid data is banned.

We do not ask many peers at once, because on a slow link all large responses would then time out.
"""

from __future__ import annotations

import asyncio
import dataclasses
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import Protocol, TypeVar

from agentworld_client.util.clock import monotonic_ms
from agentworld_core.codec import decode
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, NotFound, WrongWorld
from agentworld_core.peer_scores import PeerScores
from agentworld_node.network.interface import Network, PeerUnavailable, ProtocolUnavailable, RequestFailed
from agentworld_node.storage.errors import BucketUnavailable
from agentworld_node.util.aio import start_shared_task

log = logging.getLogger(__name__)

REQUEST_TIMEOUT_SECONDS = 10.0

T = TypeVar("T")
ResponseHandler = Callable[[str, bytes], Awaitable[T]]
Send = Callable[..., Awaitable[bytes]]
"""A function that sends a request to one peer, with the signature of ``Network.request``."""


@dataclass(eq=False)
class PeerRequester:
    """Sends hedged requests for verifiable data to the best peers, and penalizes the peers that fail or lie."""

    network: Network
    scores: PeerScores = dataclasses.field(default_factory=PeerScores)

    def __post_init__(self) -> None:
        self._in_flight: Counter[str] = Counter()  # requests in flight, by peer

    async def request(
        self,
        protocol: str,
        payload: bytes,
        handle_response: ResponseHandler[T],
        *,
        peers: Sequence[str] | None = None,
        preferred: Collection[str] = (),
        not_found: set[str] | None = None,
        seconds: float = REQUEST_TIMEOUT_SECONDS,
        send: Send | None = None,
    ) -> T:
        """Send a request to one peer after another, and return the result of handling the first valid response.

        ``handle_response(peer_id, response)`` verifies a response and returns the result. It raises NotFound if the
        peer does not have the data. Any other error that is not retryable means that the response is invalid, and gets
        the peer banned.

        - ``peers`` are the candidates, by default all connected peers. Each is normally asked at most once.
        - ``preferred`` are the candidates that probably have the data. They are asked first.
        - ``not_found`` collects the peers that do not have the data. A peer is skipped while it is in this set, and is
          asked again if the caller removes it. Requests for the same data can share the set.
        - ``seconds`` is the timeout for each peer.
        - ``send`` replaces ``Network.request``. Peers are still scored under ``protocol``.

        The caller may change ``peers``, ``preferred`` and ``not_found`` while the request is in progress.

        If no response is valid, this raises the error after which a retry is most likely to succeed. NotFound therefore
        means that every peer has answered, and ProtocolUnavailable that no peer supports the protocol.
        """
        not_found = set() if not_found is None else not_found
        peers = self.network.connected() if peers is None else peers
        send = self.network.request if send is None else send
        tried, hedge_delay = set[str](), 0.0
        pending: dict[asyncio.Task[bytes], tuple[str, int]] = {}
        errors: list[AgentWorldError] = []
        try:
            while (candidates := [peer for peer in peers if peer not in not_found and peer not in tried]) or pending:
                if candidates:
                    peer_id = self._best_peer(candidates, protocol, preferred)
                    tried.add(peer_id)
                    pending[self._start_request(peer_id, protocol, payload, seconds, send)] = peer_id, monotonic_ms()
                    # Wait longer with each request in flight. On a slow link, concurrent responses would compete for
                    # the bandwidth and all time out.
                    hedge_delay = self.scores.timeout_ms(peer_id, protocol) / 1000 * len(pending)
                done, _ = await asyncio.wait(pending, timeout=hedge_delay, return_when=asyncio.FIRST_COMPLETED)
                for request in [task for task in pending if task in done]:
                    peer_id, _ = pending.pop(request)
                    try:
                        return await self._process_response(peer_id, protocol, request, handle_response)
                    except AgentWorldError as error:
                        errors.append(error)
                        if isinstance(error, NotFound):
                            not_found.add(peer_id)
                            tried.remove(peer_id)
        finally:
            for request, (peer_id, started_ms) in pending.items():
                # Cancel the requests that are no longer needed. Penalize a peer only if it is overdue.
                if request.cancel() and monotonic_ms() - started_ms >= self.scores.timeout_ms(peer_id, protocol):
                    reason = f"responded to {protocol} more slowly than usual"
                    self.scores.record_failure(
                        peer_id, protocol, monotonic_ms(), waited_ms=monotonic_ms() - started_ms, why=reason
                    )
        raise min(errors, key=_retry_rank, default=PeerUnavailable("no peer is connected"))

    def _best_peer(self, peers: Sequence[str], protocol: str, preferred: Collection[str]) -> str:
        """Return the peer to ask next: by fewest penalties, then preferred peers first, then shortest expected wait."""
        now = monotonic_ms()

        def rank(peer_id: str) -> tuple[tuple[bool, bool, int], bool, int]:
            expected_wait_ms = (self.scores.latency(peer_id, protocol).mean_ms + 1) * (self._in_flight[peer_id] + 1)
            return self.scores.penalty_rank(peer_id, now), peer_id not in preferred, expected_wait_ms

        return min(peers, key=rank)

    def _start_request(
        self, peer_id: str, protocol: str, payload: bytes, seconds: float, send: Send
    ) -> asyncio.Task[bytes]:
        """Start a request to one peer as a task, and count it as in flight until the task is done."""

        def on_done(_request: asyncio.Task[bytes]) -> None:
            self._in_flight -= Counter((peer_id,))

        self._in_flight[peer_id] += 1
        request = start_shared_task(self._send_request(peer_id, protocol, payload, seconds, send), name="ask-peer")
        # Use a callback instead of ``finally``: a task that is canceled before it starts runs none of its code.
        request.add_done_callback(on_done)
        return request

    async def _send_request(self, peer_id: str, protocol: str, payload: bytes, seconds: float, send: Send) -> bytes:
        """Send a request to one peer, record its response time or failure in the scores, and return the response."""
        started_ms = monotonic_ms()
        try:
            response = await send(peer_id, protocol, payload, timeout=seconds)
        except ProtocolUnavailable:
            raise
        except AgentWorldError as error:
            if isinstance(error, RequestFailed) and error.remote_wire == NotFound.wire:
                raise NotFound(error.message) from error
            if isinstance(error, RequestFailed) and error.remote_code == BucketUnavailable.code:
                # The peer itself works. Backing off from it for its bucket's outage would delay the sync of new blocks.
                raise BucketUnavailable(error.message) from error
            self.scores.record_failure(
                peer_id, protocol, monotonic_ms(), waited_ms=monotonic_ms() - started_ms, why=str(error)
            )
            raise
        self.scores.record_response(peer_id, protocol, took_ms=monotonic_ms() - started_ms)
        return response

    async def _process_response(
        self, peer_id: str, protocol: str, request: asyncio.Task[bytes], handle_response: ResponseHandler[T]
    ) -> T:
        """Pass the response of a finished request to ``handle_response``, and ban the peer if it is invalid."""
        response = request.result()
        try:
            return await handle_response(peer_id, response)
        except AgentWorldError as error:
            if error.retryable or isinstance(error, NotFound | RequestFailed):
                raise  # not proof of a lie: the handler's own requests to other peers can fail too
            already_banned = self.scores.is_banned(peer_id, protocol, monotonic_ms())
            log.log(
                logging.DEBUG if already_banned else logging.WARNING,
                "peer %s sent an invalid response to %s: %s",
                peer_id,
                protocol,
                error,
            )
            self.scores.ban(peer_id, protocol, monotonic_ms(), why=str(error))
            raise


class _WorldRequest(Protocol):
    @property
    def world_id(self) -> str: ...


RequestT = TypeVar("RequestT", bound=_WorldRequest)


def decode_request(kind: type[RequestT], payload: bytes, *, world_id: str, limit: int) -> RequestT:
    """Decode a peer's request of at most ``limit`` bytes as the message type ``kind``.

    Raises WrongWorld if the request is for another world, and another AgentWorldError if it is malformed.
    """
    request = decode(kind, payload, limit=limit)
    if request.world_id != world_id:
        raise WrongWorld("this node serves a different world", field="world_id", value=request.world_id)
    return request


def _retry_rank(error: AgentWorldError) -> tuple[bool, bool, bool]:
    """Return a sort key for request errors. The more likely a retry is to succeed, the earlier the error sorts."""
    return not error.retryable, isinstance(error, ProtocolUnavailable), isinstance(error, NotFound)
