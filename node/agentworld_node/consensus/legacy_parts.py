"""Transfer the batches of compact proposals in 64 KiB parts, for compatibility with release 0.1.0.

Nodes of that release support only protocol version 0, and can neither serve nor fetch an undecided batch as a whole.
Once no such node takes part in any world, this module can be deleted, along with the ``parts`` of a compact proposal.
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
from agentworld_node.sync.peer_requests import decode_request

GET_PART = protocol("get_part")
MAX_REQUEST_BYTES = 256
MAX_RESPONSE_BYTES = PART_BYTES + 16


@message(34, "get_part")
class GetPart:
    """A request for one 64 KiB part of a proposal's batch, by the content id of the part."""

    world_id: Id
    part: Hash  #: content id


@message(35, "part")
class Part:
    """The response to GetPart: the bytes that have the requested content id."""

    data: Annotated[bytes, bytes_up_to(PART_BYTES)]  #: piece of the encoded batch


_EMPTY_RESPONSE = encode(Contents((b"",), ()))


@dataclass(frozen=True)
class LegacyPartExchange:
    """Serves parts of batches to legacy nodes, and assembles whole batches from the parts that legacy nodes serve."""

    world_id: str
    network: Network
    batches: OfferedBatches
    metrics: Metrics

    def start(self) -> None:
        """Register the handler for GetPart requests."""
        self.network.serve(GET_PART, self._serve)

    async def request(
        self, offers: Mapping[str, ProposalOffer], peer_id: str, _subject: str, request: bytes, **timeout: float
    ) -> bytes:
        """Request a proposal's batch of actions from a peer, and return the encoded ``Contents`` response.

        A node of release 0.1.0 cannot serve the batch as a whole. ``offers`` holds the compact proposal that each peer
        has sent, which lists the batch's 64 KiB parts. If this peer has sent one, fetch those parts from it and join
        them. The list and the parts come from the same peer, so that peer is to blame if the result is invalid.
        """
        try:
            response = await self.network.request(peer_id, GET_CONTENT, request, **timeout)
        except ProtocolUnavailable:
            response = _EMPTY_RESPONSE
        if response != _EMPTY_RESPONSE or peer_id not in offers:
            return response
        part_requests = [encode(GetPart(self.world_id, part)) for part in offers[peer_id].parts]
        part_responses = await asyncio.gather(
            *(self.network.request(peer_id, GET_PART, data, **timeout) for data in part_requests)
        )
        try:
            batch = b"".join(decode(Part, data, limit=MAX_RESPONSE_BYTES).data for data in part_responses)
        except AgentWorldError:
            return b""  # not a valid response either, so the caller rejects it
        return encode(Contents((batch,), ()))

    async def _serve(self, _peer_id: str, payload: bytes) -> bytes:
        request = decode_request(GetPart, payload, world_id=self.world_id, limit=MAX_REQUEST_BYTES)
        for batch in self.batches.served.values():
            if request.part in batch.parts:
                start = batch.parts.index(request.part) * PART_BYTES
                self.metrics.count("agentworld_parts_total", outcome="served")
                return encode(Part(batch.data[start : start + PART_BYTES]))
        raise NotFound("is not part of a proposal that this node has", field="part", value=request.part)
