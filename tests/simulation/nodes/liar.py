"""A Byzantine validator for the whole-node simulator.

It is a production node whose network layer is wrapped to send additional messages and to tamper with its responses.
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
    """Misbehaves on behalf of one validator.

    It sends conflicting votes to some peers, corrupts or delays its responses, misreports its revocations, and forges
    evidence. It also replays overheard gossip and requests, unchanged, corrupted or on other topics.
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

    def wrap_network(self, network: SimulatedNetwork) -> None:
        """Wrap the request handlers of the validator's network. This is called at every start of the node."""
        self._network = network
        # Peers rarely ask a slow node again. Respond promptly after some restarts, or few corrupt responses would be
        # seen.
        is_slow = self.rng.random() < 0.5
        serve = network.serve

        def spoiling(protocol: str, handler: RequestHandler) -> None:
            if protocol == GET_BLOCKS:
                handler = self._spoiled(handler)
            elif protocol == GET_CONTENT:
                handler = self._garbled(handler)
            elif protocol in SETS:
                handler = self._concealed(handler)
            is_content = protocol in (GET_BLOCKS, GET_CONTENT)
            serve(protocol, self._delayed(handler) if is_slow and is_content else handler)

        network.serve = spoiling  # type: ignore[method-assign]

    async def run(self) -> None:
        """Send garbage and poison the DHT until the chaos phase ends, if the scenario enables it."""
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
        """Record a gossip message for later replay."""
        self._heard.append((topic, payload))

    def overhear(self, protocol: str, payload: bytes) -> None:
        """Record a request for later replay."""
        self._asked.append((protocol, payload))

    async def _send_rubbish(self, network: SimulatedNetwork) -> None:
        with contextlib.suppress(AgentWorldError):  # rejected, too large, or the peer is down
            if self._asked and self.rng.random() < 0.5:
                protocol, payload = self.rng.choice(self._asked)
                peer = self.rng.choice(network.connected() or (self.peer_id,))
                await network.request(peer, protocol, self._damaged(payload), timeout=REQUEST_SECONDS)
            elif self._heard:
                topic = self.rng.choice(self._heard)[0]
                to = {peer for peer in network.connected() if self.rng.random() < 0.6}
                network.whisper(topic, self._damaged(self.rng.choice(self._heard)[1]), to=to.__contains__)

    def _mislead(self, discovery: MemoryDiscovery) -> None:
        """Claim on the DHT to have all blocks and an inflated height, and corrupt the other published values."""
        world_id = self.world.material.genesis.world_id
        discovery.provided.update(keys_of_blocks(world_id, 0, EVERY_BLOCK))
        for key, value in discovery.values.items():
            if key == head_key(world_id):
                discovery.values[key] = encode(
                    dataclasses.replace(decode(WorldHeadAnnounce, value), height=EVERY_BLOCK)
                )
            else:
                discovery.values[key] = self._damaged(value)
            self.world.reach("lie on the DHT")

    def _damaged(self, payload: bytes) -> bytes:
        """Return the payload with bytes changed, truncated, partly repeated, replaced with noise, or unchanged."""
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
        """Sometimes sign a vote that conflicts with the validator's own, and send it to some peers."""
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
        """Whether it currently lies about revocations, checkpoints and evidence."""
        return self.world.scenario.false_sets and not self.world.calm

    def deny(self, checkpoint: RevocationCheckpoint, topic: str) -> None:
        """Sign a revocation checkpoint with a wrong hash, and send it to some peers."""
        if self._denies:
            wrong = content_id(self.rng.randbytes(8))
            other = dataclasses.replace(checkpoint, announced_at_ms=checkpoint.announced_at_ms + 1, set_hash=wrong)
            self.world.reach("false checkpoint")
            self._whisper(topic, encode(sign(other, signer(self.name))))

    def accuse(self, vote: Vote) -> None:
        """Sometimes forge a vote that conflicts with an honest one, and send the pair to some peers as evidence."""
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
            return self.rng.choice((b"", self._damaged(answer)))  # an empty response means that the sets are equal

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
            if bundles:
                self.world.reach("spoiled blocks")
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
