"""A fake peer that serves a signed set with arbitrary items, including invalid ones."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from agentworld_core.codec import encode
from agentworld_core.hashing import content_id
from agentworld_core.ids import protocol
from agentworld_core.peer_scores import PeerScores
from agentworld_node.metrics import Metrics
from agentworld_node.network.interface import Network
from agentworld_node.sync.signed_set import RefusedMessages, SignedSet, SignedSetExchange


class PeerSet(SignedSet[Any]):
    """A read-only set of unverified items, with the topic, request name and labels of the set class ``like``."""

    def __init__(self, like: type[SignedSet[Any]], *items: Any):
        self.gossip, self.request, self._like, self._items = like.gossip, like.request, like, items

    @property
    def digest(self) -> str:
        return content_id(b"".join(encode(item) for item in self._items))

    def items(self) -> Iterable[Any]:
        return self._items

    def label(self, item: Any) -> int:
        return self._like.label(self, item)

    def decode(self, payload: bytes) -> Any:
        raise AssertionError

    def needs(self, item: Any, storing: Sequence[Any]) -> bool:
        raise AssertionError

    def check(self, item: Any) -> None:
        raise AssertionError

    async def add(self, item: Any) -> bool:
        raise AssertionError


def offer(peer: Network, like: type[SignedSet[Any]], *items: Any) -> list[bytes]:
    """Make ``peer`` serve these items, and return a list that records the requests that it receives."""
    refused = RefusedMessages(Metrics(), PeerScores())
    exchange = SignedSetExchange(PeerSet(like, *items), world_id="aurora", network=peer, refused=refused)
    asked: list[bytes] = []

    async def serve(peer_id: str, question: bytes) -> bytes:
        asked.append(question)
        return await exchange._serve(peer_id, question)

    peer.serve(protocol(like.request), serve)
    return asked
