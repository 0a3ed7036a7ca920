"""How a party on one machine comes by its genesis: it founds the world with others, or asks a node for it.

All signatures go through the founder, so that there is one genesis: its hash covers who has signed its directory. Nodes
of a running world answer the same request with theirs. Nobody is believed: the invitation has the hash.
"""

from __future__ import annotations

import asyncio
import functools
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from typing import cast

from agentworld_client.signatures import governance_signers
from agentworld_core.errors import AgentWorldError, HashMismatch, InvalidField, NotAvailable
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.membership.cards import Invitation
from agentworld_core.membership.drafts import Draft, bare, read_draft
from agentworld_core.messages import Genesis
from agentworld_core.planning.cluster import Topology
from agentworld_core.planning.genesis import check_founded_together
from agentworld_node.consensus.board import FOUNDING
from agentworld_node.local.fleet import listening_at
from agentworld_node.local.home import WorldFolder
from agentworld_node.network.port import MIB, Network, Peer
from agentworld_node.network.tls import NetworkConfig, TlsNetwork

MAX_DRAFT_BYTES = 4 * MIB
"""A genesis travels in one request."""
ANSWER_SECONDS = 30.0
STARTS_SECONDS = 120.0
"""With the last signature the founder leaves the meeting, and answers again once its node has started."""
POLL_SECONDS = 0.25


class Meeting:
    """A party among the others before its world begins, with the identity and address of its first validator."""

    def __init__(self, network: Network, home: WorldFolder, topology: Topology):
        self._network = network
        self._home = home
        self._signers = governance_signers(home, topology)

    async def collect(self, draft: Draft, *, waits: Callable[[Draft], None]) -> Genesis:
        """Returns a genesis once enough founders have signed it, by ``agentworld join`` or in ``unsigned``."""

        def take(data: bytes, source: str) -> Draft:
            nonlocal draft
            draft = self._signed(draft.merged(read_draft(data, file=source)) if data else draft)
            return draft

        async def answer(peer_id: str, data: bytes) -> bytes:
            return take(data, peer_id).encode()

        self._network.serve(FOUNDING, answer)
        while True:
            found = self._home.unsigned()
            if not take(found.get(draft.file_name, b""), draft.file_name).lacks():
                return cast("Genesis", draft.document)
            self._home.save_unsigned({draft.file_name: draft.encode()}, before=found)
            waits(draft)
            await asyncio.sleep(POLL_SECONDS)

    async def ask(self, invitation: Invitation, copy: Draft | None = None) -> Draft:
        """Returns the genesis of an invitation as a peer has it; the founder takes the signatures of a copy."""
        loop, wrong = asyncio.get_running_loop(), None
        deadline = loop.time() + (ANSWER_SECONDS if copy is None else STARTS_SECONDS)
        while loop.time() < deadline:
            for peer_id in self._network.connected():
                try:
                    data = b"" if copy is None else copy.encode()
                    data = await self._network.request(peer_id, FOUNDING, data, timeout=ANSWER_SECONDS)
                    draft = read_draft(data, file=peer_id)
                except AgentWorldError:
                    continue  # another founder, which asks like this one
                found = draft.document
                if isinstance(found, Genesis) and invitation.genesis_hash in map(genesis_hash, (found, bare(found))):
                    check_founded_together(found)
                    return draft
                wrong = draft
            if wrong is not None and len(self._network.connected()) >= len(invitation.peers):
                break
            await asyncio.sleep(POLL_SECONDS)
        where = ", ".join(invitation.peers)
        if wrong is not None:
            says = f"the nodes at {where} have another genesis than {invitation.genesis_hash}"
            raise HashMismatch(says, remedy="ask for the invitation again")
        remedy = "see that `agentworld found`, or the world, runs there, and that no firewall closes these ports"
        raise NotAvailable(f"nobody answers at {where or 'the address of this party'}", remedy=remedy)

    async def agree(self, invitation: Invitation, draft: Draft, *, waits: Callable[[Draft], None]) -> Genesis:
        """Returns the genesis once it is complete; a founder signs it meanwhile, as often as that takes."""
        while draft.lacks():
            waits(draft)
            await asyncio.sleep(POLL_SECONDS)
            draft = await self.ask(invitation, self._signed(draft))
        return cast("Genesis", draft.document)

    def _signed(self, draft: Draft) -> Draft:
        """Returns a genesis with the signature of this party; one that is complete stays as it is, and so its hash."""
        signers = [signer for signer in self._signers if draft.lacks() and draft.may_sign(signer.key_id)]
        return functools.reduce(Draft.signed, signers, draft)


@asynccontextmanager
async def meeting(home: WorldFolder, topology: Topology, peers: Sequence[str]) -> AsyncIterator[Meeting]:
    """Yields a meeting that dials these addresses, and may be dialled: one of two parties may be behind a router."""
    first = topology.members[0]
    host, port = listening_at(first.address)
    config = NetworkConfig(seed=home.identity(first.node_id).seed, listen_host=host, listen_port=port)
    network = TlsNetwork(config, libp2p=lambda: False)
    own = [node.address for node in topology.members]
    network.set_peers([Peer("", (address,)) for address in peers if address not in own])
    await network.start()
    try:
        yield Meeting(network, home, topology)
    finally:
        await network.stop()


async def pinned_genesis(home: WorldFolder, topology: Topology) -> Genesis:
    """Returns the genesis that ``spec.join`` names, from its peers; whether it is valid is not checked yet."""
    spec = topology.world.spec
    if spec.join is None or not spec.join.genesis_hash or not spec.join.peers:
        remedy = (
            f"send the others `agentworld card {topology.party}`, and run the `agentworld join` that they send back"
        )
        raise InvalidField(
            "has no genesisHash and peers: this party has no world yet", field="spec.join", remedy=remedy
        )
    invitation = Invitation(world_id=spec.world_id, genesis_hash=spec.join.genesis_hash, peers=spec.join.peers)
    async with meeting(home, topology, invitation.peers) as met:
        return cast("Genesis", (await met.ask(invitation)).document)
