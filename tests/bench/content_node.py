"""Nodes that exchange content: providers in processes of their own, honest or not, and the one that fetches.

``python -m tests.bench.content_node KIND LARGE SMALL`` has the blobs of ``make_blobs(LARGE, SMALL)`` and serves them.
"""

from __future__ import annotations

import asyncio
import os
import random
import sys
from collections.abc import Iterable

from agentworld_core.codec import decode, encode
from agentworld_core.content import ANSWER_BYTES, Contents
from agentworld_core.hashing import content_id
from agentworld_node.network.port import Peer, RequestHandler, peer_at
from agentworld_node.network.tls import NetworkConfig, TlsNetwork
from agentworld_node.sync.asking import PeerAsker
from agentworld_node.sync.content import Content
from tests.integration.network.support import eventually
from tests.unit.node.material import WORLD

SMALL_BYTES = 4096
SEED = 20_250_102


def make_blobs(large: int, small: int) -> tuple[dict[str, bytes], dict[str, bytes]]:
    """Returns two blobs of so many bytes, and so many of 4 KiB, by content id; the same each time."""
    chance = random.Random(SEED)
    sizes = ((large, 2), (SMALL_BYTES, small))
    first, second = ({content_id(blob): blob for blob in map(chance.randbytes, [size] * n)} for size, n in sizes)
    return first, second


class Corrupting(TlsNetwork):
    """The network of a node that sends other bytes than its blobs have."""

    def serve(self, protocol: str, handler: RequestHandler) -> None:
        async def corrupted(peer_id: str, question: bytes) -> bytes:
            answer = decode(Contents, await handler(peer_id, question), limit=ANSWER_BYTES)
            return encode(Contents(tuple(data[:-1] + bytes((data[-1] ^ 1,)) for data in answer.data), answer.pieces))

        super().serve(protocol, corrupted)


class Stalling(TlsNetwork):
    """The network of a node that takes questions and never answers."""

    def serve(self, protocol: str, _handler: RequestHandler) -> None:
        async def stall(_peer_id: str, _question: bytes) -> bytes:
            await asyncio.Event().wait()
            raise AssertionError("nobody sets this event")

        super().serve(protocol, stall)


KINDS = {"honest": TlsNetwork, "corrupting": Corrupting, "stalling": Stalling}


async def _provide(kind: str, large: int, small: int) -> None:
    blobs = {blob_id: blob for some in make_blobs(large, small) for blob_id, blob in some.items()}
    network = KINDS[kind](NetworkConfig(seed=os.urandom(32)))
    Content(world_id=WORLD, asker=PeerAsker(network), read=lambda ids: map(blobs.get, ids)).start()
    await network.start()
    print(f"/ip4/127.0.0.1/tcp/{network.port}/p2p/{network.peer_id}", flush=True)
    await asyncio.Event().wait()


class Fetcher:
    """A node that has nothing and is connected with some providers, named by their addresses."""

    def __init__(self, providers: Iterable[str]):
        self.peers: list[Peer] = list(map(peer_at, providers))
        self._network = TlsNetwork(NetworkConfig(seed=os.urandom(32)))
        self._asker = PeerAsker(self._network)

    async def start(self) -> None:
        """Returns once all providers are connected."""
        await self._network.start()
        self._network.set_peers(self.peers)
        await eventually(lambda: len(self._network.connected()) == len(self.peers))

    async def stop(self) -> None:
        await self._network.stop()

    async def fetch(self, blob_ids: Iterable[str]) -> dict[str, bytes]:
        """Returns blobs as a node does that has not asked anybody before."""
        self._asker = PeerAsker(self._network)
        content = Content(world_id=WORLD, asker=self._asker)
        return await content.fetch(blob_ids)

    def banned(self) -> set[str]:
        """Returns the peers that have sent something wrong during the last fetch."""
        return {peer.peer_id for peer in self.peers if self._asker.scores.score(peer.peer_id).bans}


if __name__ == "__main__":
    asyncio.run(_provide(sys.argv[1], int(sys.argv[2]), int(sys.argv[3])))
