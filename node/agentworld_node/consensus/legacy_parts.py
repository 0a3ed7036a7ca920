"""Exchange undecided batches in parts of 64 KiB, for nodes of 0.1.0 that support only protocol version 0.

When no such node takes part in any world, this module can go, and with it what an offer says of parts.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Annotated

from agentworld_core.blob_protocol import Contents
from agentworld_core.codec import Hash, Id, bytes_up_to, decode, encode, message
from agentworld_core.consensus.compact_proposals import PART_BYTES, OfferedBatches, ProposalOffer
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, NotFound
from agentworld_core.ids import protocol
from agentworld_node.metrics import Metrics
from agentworld_node.network.interface import Network, ProtocolUnavailable
from agentworld_node.sync.blobs import GET_CONTENT
from agentworld_node.sync.peer_requests import question_of

GET_PART = protocol("get_part")
QUESTION_BYTES = 256
ANSWER_BYTES = PART_BYTES + 16


@message(34, "get_part")
class GetPart:
    """Asks for a part of a batch by its content id."""

    world_id: Id
    part: Hash  #: content id


@message(35, "part")
class Part:
    """The answer to GetPart: bytes whose content id is the one that was asked for."""

    data: Annotated[bytes, bytes_up_to(PART_BYTES)]  #: piece of the encoded batch


_NOTHING = encode(Contents((b"",), ()))


@dataclass(frozen=True)
class OlderNodes:
    """Gives older nodes the parts of batches that this node serves, and lets them answer for whole batches."""

    world_id: str
    network: Network
    batches: OfferedBatches
    metrics: Metrics

    def start(self) -> None:
        """Serves parts."""
        self.network.serve(GET_PART, self._serve)

    async def request(
        self, offers: Mapping[str, ProposalOffer], peer_id: str, _subject: str, question: bytes, **timeout: float
    ) -> bytes:
        """Returns the answer of a peer to the question for one batch; one that is older gives the parts of its offer.

        The list of parts is the peer's own, so a wrong batch is the fault of that peer.
        """
        try:
            answer = await self.network.request(peer_id, GET_CONTENT, question, **timeout)
        except ProtocolUnavailable:
            answer = _NOTHING
        if answer != _NOTHING or peer_id not in offers:
            return answer
        questions = [encode(GetPart(self.world_id, part)) for part in offers[peer_id].parts]
        answers = await asyncio.gather(*(self.network.request(peer_id, GET_PART, one, **timeout) for one in questions))
        try:
            batch = b"".join(decode(Part, one, limit=ANSWER_BYTES).data for one in answers)
        except AgentWorldError:
            return b""  # which is no answer to the question either
        return encode(Contents((batch,), ()))

    async def _serve(self, _peer_id: str, payload: bytes) -> bytes:
        question = question_of(GetPart, payload, world_id=self.world_id, limit=QUESTION_BYTES)
        for batch in self.batches.served.values():
            if question.part in batch.parts:
                start = batch.parts.index(question.part) * PART_BYTES
                self.metrics.count("agentworld_parts_total", outcome="served")
                return encode(Part(batch.data[start : start + PART_BYTES]))
        raise NotFound("is no part of a proposal that is here", field="part", value=question.part)
