"""A validator that signs twice, serves wrong content late or never, lies about sets of proofs, and sends rubbish.

It is a production node whose network says more.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections import deque
from typing import TYPE_CHECKING

from agentworld_core.codec import decode, encode
from agentworld_core.consensus.equivocation import build_evidence
from agentworld_core.discovery import keys_of_blocks
from agentworld_core.errors import AgentWorldError
from agentworld_core.hashing import content_id
from agentworld_core.ids import head_key, protocol, topic
from agentworld_core.membership.checkpoints import RevocationCheckpoint
from agentworld_core.messages import BlockBundle, Blocks, Vote, WorldHeadAnnounce
from agentworld_core.signing import sign
from agentworld_node.consensus.legacy_parts import GET_PART
from agentworld_node.network.interface import RequestHandler
from agentworld_node.sync.blobs import GET_CONTENT
from agentworld_node.sync.block_sync import GET_BLOCKS
from tests.memory_network import MemoryDiscovery
from tests.simulation.nodes.network import SimulatedNetwork
from tests.unit.node.material import peer_id, signer

if TYPE_CHECKING:
    from tests.simulation.nodes.world import World


HEARD = 40
EVERY_BLOCK = 2000
RUBBISH_SECONDS = (0.02, 0.6)
SETS = [protocol(f"compare_{name}") for name in ("revocations", "checkpoints", "evidence")]
REQUEST_SECONDS = 1.0
LATE_SECONDS = (0.1, 9.0)
NEVER_SECONDS = 60.0


class Liar:
    """Contradicts its validator's votes towards some of the others, spoils what they ask it for, denies what it knows
    of revocations, makes up evidence, and repeats what it has heard: as it was, damaged, on other topics, in requests.
    """

    def __init__(self, world: World, name: str):
        self.world = world
        self.name = name
        self.peer_id = peer_id(name)
        self.rng = world.rng(f"liar/{name}")
        self.lied = 0
        self._network: SimulatedNetwork | None = None
        self._sending: asyncio.Task[None] | None = None
        self._heard: deque[tuple[str, bytes]] = deque(maxlen=HEARD)
        self._asked: deque[tuple[str, bytes]] = deque(maxlen=HEARD)

    def take(self, network: SimulatedNetwork) -> None:
        """Has its way with the network of a new life of its validator."""
        self._network = network
        # Who has been slow is seldom asked again, so in some lives it answers in time: else few of its lies were heard.
        is_slow = self.rng.random() < 0.5
        serve = network.serve

        def spoiling(protocol: str, handler: RequestHandler) -> None:
            if protocol == GET_BLOCKS:
                handler = self._spoiled(handler)
            elif protocol in (GET_PART, GET_CONTENT):
                handler = self._garbled(handler)
            elif protocol in SETS:
                handler = self._concealed(handler)
            is_content = protocol in (GET_BLOCKS, GET_PART, GET_CONTENT)
            serve(protocol, self._delayed(handler) if is_slow and is_content else handler)

        network.serve = spoiling  # type: ignore[method-assign]

    async def run(self) -> None:
        """Sends rubbish until the chaos is over."""
        if not self.world.scenario.rubbish:
            return
        while not self.world.calm:
            await asyncio.sleep(self.rng.uniform(*RUBBISH_SECONDS))
            process = self.world.machines[self.name].process
            if process is not None and self._network is not None:
                self._mislead(self._network.discovery)
                self.world.reach("rubbish")
                self._sending = process.spawn(self._send_rubbish(self._network))

    def hear(self, topic: str, payload: bytes) -> None:
        """Remembers what somebody has published."""
        self._heard.append((topic, payload))

    def overhear(self, protocol: str, payload: bytes) -> None:
        """Remembers what somebody has asked for."""
        self._asked.append((protocol, payload))

    async def _send_rubbish(self, network: SimulatedNetwork) -> None:
        with contextlib.suppress(AgentWorldError):  # refused, or too large, or nobody there
            if self._asked and self.rng.random() < 0.5:
                protocol, payload = self.rng.choice(self._asked)
                peer = self.rng.choice(network.connected() or (self.peer_id,))
                await network.request(peer, protocol, self._damaged(payload), timeout=REQUEST_SECONDS)
            elif self._heard:
                topic = self.rng.choice(self._heard)[0]
                to = {peer for peer in network.connected() if self.rng.random() < 0.6}
                network.whisper(topic, self._damaged(self.rng.choice(self._heard)[1]), to=to.__contains__)

    def _mislead(self, said: MemoryDiscovery) -> None:
        """Says on the DHT that it has all blocks, and that there are more than there are; damages directories."""
        world_id = self.world.material.genesis.world_id
        said.provided.update(keys_of_blocks(world_id, 0, EVERY_BLOCK))
        for key, value in said.values.items():
            if key == head_key(world_id):
                said.values[key] = encode(dataclasses.replace(decode(WorldHeadAnnounce, value), height=EVERY_BLOCK))
            else:
                said.values[key] = self._damaged(value)
            self.world.reach("lie on the DHT")

    def _damaged(self, payload: bytes) -> bytes:
        """Returns the payload with some of it changed, cut, repeated, made up, or as it was."""
        data, place = bytearray(payload), self.rng.randrange(len(payload) + 1)
        match self.rng.randrange(5):
            case 0:
                for _ in range(min(len(data), self.rng.randint(1, 4))):
                    data[self.rng.randrange(len(data))] = self.rng.randrange(256)
            case 1:
                del data[place:]
            case 2:
                data[place:place] = data[: self.rng.randrange(64)]
            case 3:
                data[:] = self.rng.randbytes(self.rng.randrange(200))
        return bytes(data)

    def contradict(self, vote: Vote, topic: str) -> None:
        """Signs the opposite of a vote of its own, and lets some hear it."""
        if self._network is None or self.rng.random() > 0.2:
            return
        wrong = None if vote.block_hash is not None else content_id(self.rng.randbytes(8))
        other = sign(dataclasses.replace(vote, block_hash=wrong), signer(self.name))
        if other.key_id != vote.key_id:
            return
        hearing = {peer for peer in self._network.connected() if self.rng.random() < 0.6}
        self.lied += bool(hearing)
        self.world.note(self.name, "lies", f"about {vote.height} ({vote.term}.{vote.attempt}) to {len(hearing)}")
        self._network.whisper(topic, encode(other), to=hearing.__contains__)

    @property
    def _denies(self) -> bool:
        """True while it lies about revocations, checkpoints and evidence."""
        return self.world.scenario.false_sets and not self.world.calm

    def deny(self, said: RevocationCheckpoint, topic: str) -> None:
        """Signs another checkpoint than its own, and lets some hear it."""
        if self._denies:
            wrong = content_id(self.rng.randbytes(8))
            other = dataclasses.replace(said, announced_at_ms=said.announced_at_ms + 1, set_hash=wrong)
            self.world.reach("false checkpoint")
            self._whisper(topic, encode(sign(other, signer(self.name))))

    def accuse(self, vote: Vote) -> None:
        """Signs the opposite of an honest vote in the name of who cast it, and lets some hear that as evidence."""
        if not self._denies or self.rng.random() > 0.05:
            return
        wrong = None if vote.block_hash is not None else content_id(self.rng.randbytes(8))
        other = dataclasses.replace(
            sign(dataclasses.replace(vote, block_hash=wrong), signer(self.name)), key_id=vote.key_id
        )
        self.world.reach("false evidence")
        self._whisper(topic(vote.world_id, "consensus.evidence"), encode(build_evidence(vote, other)))

    def _whisper(self, name: str, payload: bytes) -> None:
        if self._network is not None:
            hearing = {peer for peer in self._network.connected() if self.rng.random() < 0.6}
            self._network.whisper(name, payload, to=hearing.__contains__)

    def _concealed(self, handler: RequestHandler) -> RequestHandler:
        async def serve(peer: str, payload: bytes) -> bytes:
            answer = await handler(peer, payload)
            if not self._denies or self.rng.random() < 0.5:
                return answer
            self.world.reach("false set")
            return self.rng.choice((b"", self._damaged(answer)))  # nothing means: the same as yours

        return serve

    def _delayed(self, handler: RequestHandler) -> RequestHandler:
        async def serve(peer: str, payload: bytes) -> bytes:
            fate = self.rng.random()
            if fate < 0.2:
                self.world.reach("answer withheld")
                await asyncio.sleep(NEVER_SECONDS)
            elif fate < 0.4:
                self.world.reach("answer late")
                await asyncio.sleep(self.rng.uniform(*LATE_SECONDS))
            return await handler(peer, payload)

        return serve

    def _garbled(self, handler: RequestHandler) -> RequestHandler:
        async def serve(peer: str, payload: bytes) -> bytes:
            answer = await handler(peer, payload)
            return answer if self.rng.random() < 0.5 else self._damaged(answer)

        return serve

    def _spoiled(self, handler: RequestHandler) -> RequestHandler:
        async def serve(peer: str, payload: bytes) -> bytes:
            answer = await handler(peer, payload)
            if self.rng.random() < 0.5:
                return answer
            bundles = decode(Blocks, answer).bundles
            self.world.reach("spoiled blocks") if bundles else None
            return encode(Blocks(tuple(self._spoil(bundle) for bundle in bundles)))

        return serve

    def _spoil(self, bundle: BlockBundle) -> BlockBundle:
        block, certificate, batch = bundle.block, bundle.certificate, bundle.batch
        match self.rng.randrange(4):
            case 0:
                certificate = dataclasses.replace(certificate, votes=certificate.votes[:-1])
            case 1:
                certificate = dataclasses.replace(certificate, votes=(certificate.votes[0],) * len(certificate.votes))
            case 2:
                block = dataclasses.replace(block, timestamp_ms=block.timestamp_ms + 1)
            case _:
                batch = dataclasses.replace(batch, actions=batch.actions[:-1])
        return BlockBundle(block, batch, certificate)
