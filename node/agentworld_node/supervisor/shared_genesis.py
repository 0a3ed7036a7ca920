"""How a party on one machine comes by its genesis: it founds the world with others, or asks a node for it.

All signatures go through the founder, so that there is one genesis: its hash covers who has signed its directory. Nodes
of a running world answer the same request with theirs. Nobody is believed: the invitation has the hash.
"""

from __future__ import annotations

import asyncio
import dataclasses
import functools
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from typing import cast

from agentworld_client.clock_skew import find_skews
from agentworld_control.signature_collector import governance_signers
from agentworld_core.codec import decode, encode
from agentworld_core.errors import AgentWorldError, HashMismatch, InvalidField, NotAvailable
from agentworld_core.ledger.early_votes import EarlyVotes, verify_early_votes
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.membership.drafts import Draft, read_draft, strip_signatures
from agentworld_core.membership.party_cards import Invitation
from agentworld_core.messages import Blocks, Directory, Genesis, GetBlocks
from agentworld_core.planning.genesis import check_founded_together
from agentworld_core.planning.topology import Topology
from agentworld_node.network.interface import MIB, Network, Peer
from agentworld_node.network.tls import NetworkConfig, TlsNetwork
from agentworld_node.supervisor.fleet import listening_at
from agentworld_node.supervisor.world_dir import WorldFolder
from agentworld_node.sync.block_sync import BLOCKS_PER_REQUEST, BYTES_PER_ANSWER, GET_BLOCKS
from agentworld_node.sync.clocks import measure_offset, serve_time
from agentworld_node.sync.genesis_check import FOUNDING

MAX_DRAFT_BYTES = 4 * MIB
"""A genesis travels in one request."""
ANSWER_SECONDS = 30.0
STARTS_SECONDS = 120.0
"""With the last signature the founder leaves the meeting, and answers again once its node has started."""
POLL_SECONDS = 0.25
PEERS_ASKED_FOR_VOTES, VOTES_SECONDS = 3, 5.0


class Meeting:
    """A party among the others before its world begins, with the identity and address of its first validator."""

    def __init__(self, network: Network, home: WorldFolder, topology: Topology):
        self._network = network
        self._home = home
        self._signers = governance_signers(home, topology)

    async def collect(self, draft: Draft, *, waits: Callable[[Draft], None]) -> Genesis:
        """Returns a genesis once enough founders have signed it, by ``agentworld join`` or in ``unsigned``."""

        async def answer(peer_id: str, data: bytes) -> bytes:
            nonlocal draft
            draft = self._store(draft, read_draft(data, file=peer_id) if data else None)
            return draft.encode()

        self._network.serve(FOUNDING, answer)
        while not (draft := self._store(draft, None)).is_final:
            waits(self._signed(draft))
            await asyncio.sleep(POLL_SECONDS)
        return cast("Genesis", draft.document)

    def _store(self, draft: Draft, received: Draft | None) -> Draft:
        """Merge the file in ``unsigned`` and a received copy into the draft, then store and return the result.

        No party sees a complete genesis before it is on disk. Otherwise a founder that crashed would complete another
        one, with other signatures, after its restart.
        """
        name, files = draft.file_name, self._home.unsigned()
        merged = draft.merged(read_draft(files[name], file=name)) if name in files else draft
        merged = self._signed_by_founder(merged if received is None else merged.merged(received))
        self._home.save_unsigned({name: merged.encode()}, before=files)
        # If a person has signed the file meanwhile, it was not overwritten. The next poll merges it.
        return merged if self._home.unsigned().get(name) == merged.encode() else draft

    def _signed_by_founder(self, draft: Draft) -> Draft:
        """Sign the first round at once, and the second round only as its last signer.

        The draft that others see then lacks at least two signatures. So a party that signs a copy of the file cannot
        complete a second genesis while the others complete one here.
        """
        signed = self._signed(draft)
        if signed.is_final:
            return signed
        genesis, with_own = cast("Genesis", draft.document), cast("Genesis", signed.document)
        return dataclasses.replace(draft, document=dataclasses.replace(genesis, directory=with_own.directory))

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
                if isinstance(found, Genesis) and invitation.genesis_hash in map(
                    genesis_hash, (found, strip_signatures(found))
                ):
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

    async def early_votes(self, genesis: Genesis) -> EarlyVotes:
        """Fetch the first blocks from a peer, and return the members that have provably voted for them."""
        question = encode(GetBlocks(genesis.world_id, 1, BLOCKS_PER_REQUEST))
        for peer_id in self._network.connected()[:PEERS_ASKED_FOR_VOTES]:
            try:
                answer = await self._network.request(peer_id, GET_BLOCKS, question, timeout=VOTES_SECONDS)
                bundles = decode(Blocks, answer, limit=2 * BYTES_PER_ANSWER).bundles
            except AgentWorldError:
                continue  # This peer is still founding the world, or has pruned these blocks.
            if (votes := verify_early_votes(genesis, bundles)).blocks:
                return votes
        return EarlyVotes()

    async def compare_clocks(self, directory: Directory) -> list[str]:
        """Return a sentence for each wrong clock among this machine and the connected members."""
        members = [member for member in directory.members if member.peer_id in self._network.connected()]
        measured = await asyncio.gather(*(measure_offset(self._network, member.peer_id) for member in members))
        offsets = {one.member_id: offset for one, offset in zip(members, measured, strict=True) if offset is not None}
        own = "this machine"
        skews = find_skews(own, offsets)
        return [skew.describe("this machine's clock" if skew.node_id == own else "") for skew in skews]

    async def agree(self, invitation: Invitation, draft: Draft, *, waits: Callable[[Draft], None]) -> Genesis:
        """Returns the genesis once it is complete; a founder signs it meanwhile, as often as that takes."""
        while draft.lacks():
            waits(draft)
            await asyncio.sleep(POLL_SECONDS)
            draft = await self.ask(invitation, self._signed(draft))
        return cast("Genesis", draft.document)

    def _signed(self, draft: Draft) -> Draft:
        """Returns a genesis with the signature of this party, unless it is complete."""
        signers = [signer for signer in self._signers if draft.may_sign(signer.key_id)]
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
    serve_time(network)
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
