"""Requests for what any peer may have: the best peer is asked first, the next one as well when the first is slow."""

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

REQUEST_SECONDS = 10.0

T = TypeVar("T")
Take = Callable[[str, bytes], Awaitable[T]]
Send = Callable[..., Awaitable[bytes]]
"""Asks one peer, as ``Network.request`` does."""


@dataclass(eq=False)
class PeerAsker:
    """The one way to ask peers for something that proves itself; it knows whom to ask, and marks who fails."""

    network: Network
    scores: PeerScores = dataclasses.field(default_factory=PeerScores)

    def __post_init__(self) -> None:
        self._busy: Counter[str] = Counter()  # requests in flight, by peer

    async def ask(
        self,
        protocol: str,
        question: bytes,
        take: Take[T],
        *,
        peers: Sequence[str] | None = None,
        likely: Collection[str] = (),
        lacking: set[str] | None = None,
        seconds: float = REQUEST_SECONDS,
        send: Send | None = None,
    ) -> T:
        """Returns what ``take(peer_id, answer)`` makes of the first answer that it accepts.

        ``take`` raises NotFound when the peer does not have what was asked for. For any other error that is not
        retryable the answer is wrong, and the peer is banned. Each of ``peers`` is asked at most once, by default all
        that are connected; those that are ``likely`` to have it come first. ``seconds`` is the time that each has.
        Questions about the same thing may share ``lacking``: who does not have it is added, and not asked again while
        it is there. All three may change meanwhile. Marks are by ``protocol``, also where ``send`` asks in another way.

        When no answer is accepted, it raises the error that leaves most hope. So NotFound means that every peer has
        answered, and ProtocolUnavailable that none of them knows the request.
        """
        lacking = set() if lacking is None else lacking
        peers = self.network.connected() if peers is None else peers
        send = self.network.request if send is None else send
        tried, patience = set[str](), 0.0
        asked: dict[asyncio.Task[bytes], tuple[str, int]] = {}
        errors: list[AgentWorldError] = []
        try:
            while (left := [one for one in peers if one not in lacking and one not in tried]) or asked:
                if left:
                    peer_id = self._best(left, protocol, likely)
                    tried.add(peer_id)
                    asked[self._begin(peer_id, protocol, question, seconds, send)] = peer_id, monotonic_ms()
                    # Each further one waits longer: on a slow line, several answers at once would all be too late.
                    patience = self.scores.timeout_ms(peer_id, protocol) / 1000 * len(asked)
                done, _ = await asyncio.wait(asked, timeout=patience, return_when=asyncio.FIRST_COMPLETED)
                for request in [one for one in asked if one in done]:
                    peer_id, _ = asked.pop(request)
                    try:
                        return await self._taken(peer_id, protocol, request, take)
                    except AgentWorldError as error:
                        errors.append(error)
                        if isinstance(error, NotFound):
                            lacking.add(peer_id)
                            tried.remove(peer_id)
        finally:
            for request, (peer_id, began) in asked.items():
                # Another peer has answered. This one is to blame only if it had its usual time.
                if request.cancel() and monotonic_ms() - began >= self.scores.timeout_ms(peer_id, protocol):
                    why = f"slower than usual in answering {protocol}"
                    self.scores.record_failure(
                        peer_id, protocol, monotonic_ms(), waited_ms=monotonic_ms() - began, why=why
                    )
        raise min(errors, key=_retry_rank, default=PeerUnavailable("no peer is connected"))

    def _best(self, peers: Sequence[str], protocol: str, likely: Collection[str]) -> str:
        """Returns the peer to ask next: without trouble, likely to have it, and soon done with it."""
        now = monotonic_ms()

        def order(peer_id: str) -> tuple[tuple[bool, bool, int], bool, int]:
            waiting = (self.scores.latency(peer_id, protocol).mean_ms + 1) * (self._busy[peer_id] + 1)
            return self.scores.penalty_rank(peer_id, now), peer_id not in likely, waiting

        return min(peers, key=order)

    def _begin(self, peer_id: str, protocol: str, question: bytes, seconds: float, send: Send) -> asyncio.Task[bytes]:
        def ended(_request: asyncio.Task[bytes]) -> None:
            self._busy -= Counter((peer_id,))

        self._busy[peer_id] += 1
        request = start_shared_task(self._request(peer_id, protocol, question, seconds, send), name="ask-peer")
        # A task that is cancelled before its first step runs none of its own code.
        request.add_done_callback(ended)
        return request

    async def _request(self, peer_id: str, protocol: str, question: bytes, seconds: float, send: Send) -> bytes:
        began = monotonic_ms()
        try:
            answer = await send(peer_id, protocol, question, timeout=seconds)
        except ProtocolUnavailable:
            raise
        except AgentWorldError as error:
            if isinstance(error, RequestFailed) and error.remote_wire == NotFound.wire:
                raise NotFound(error.message) from error
            if isinstance(error, RequestFailed) and error.remote_code == BucketUnavailable.code:
                # The peer itself works. Pausing it for its bucket's outage would delay the sync of new blocks.
                raise BucketUnavailable(error.message) from error
            self.scores.record_failure(
                peer_id, protocol, monotonic_ms(), waited_ms=monotonic_ms() - began, why=str(error)
            )
            raise
        self.scores.record_response(peer_id, protocol, took_ms=monotonic_ms() - began)
        return answer

    async def _taken(self, peer_id: str, protocol: str, request: asyncio.Task[bytes], take: Take[T]) -> T:
        answer = request.result()
        try:
            return await take(peer_id, answer)
        except AgentWorldError as error:
            if error.retryable or isinstance(error, NotFound | RequestFailed):
                raise  # also what ``take`` asks other peers may fail
            known = self.scores.is_banned(peer_id, protocol, monotonic_ms())
            log.log(logging.DEBUG if known else logging.WARNING, "%s answers %s wrongly: %s", peer_id, protocol, error)
            self.scores.ban(peer_id, protocol, monotonic_ms(), why=str(error))
            raise


class _Question(Protocol):
    @property
    def world_id(self) -> str: ...


Q = TypeVar("Q", bound=_Question)


def question_of(kind: type[Q], payload: bytes, *, world_id: str, limit: int) -> Q:
    """Returns what a peer asks; raises a typed error for a malformed question, and for one about another world."""
    question = decode(kind, payload, limit=limit)
    if question.world_id != world_id:
        raise WrongWorld("this node serves another world", field="world_id", value=question.world_id)
    return question


def _retry_rank(error: AgentWorldError) -> tuple[bool, bool, bool]:
    """Returns a sort key of errors: those come first after which the same question may be answered later."""
    return not error.retryable, isinstance(error, ProtocolUnavailable), isinstance(error, NotFound)
