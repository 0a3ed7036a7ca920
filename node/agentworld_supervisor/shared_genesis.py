"""Obtain the genesis of a shared world, by signing it together with the other founders or by fetching it from a node.

The hash of a genesis covers its signatures, so two differently signed copies would be two worlds. All signatures are
therefore collected by one party, the one that runs ``agentworld bootstrap``. The other founders keep fetching its draft
and send back their signatures.

The nodes of a running world respond to the same request with their genesis, which is how later parties obtain it. No
peer is trusted: the response must match the genesis hash in the invitation.

A genesis has the rules and the initial state, so a draft is sent only to the validators that it lists.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
import secrets
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import cast

from agentworld_client.nodes.clock_skew import find_skews
from agentworld_control.signature_collector import governance_signers
from agentworld_core.access import AccessPolicy
from agentworld_core.codec import decode, encode
from agentworld_core.errors import AgentWorldError, HashMismatch, InvalidField, NotAvailable, NotFound
from agentworld_core.ledger.early_votes import EarlyVotes, verify_early_votes
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.membership.drafts import Draft, read_draft, strip_signatures
from agentworld_core.membership.party_cards import Invitation
from agentworld_core.messages import Blocks, Directory, Genesis, GetBlocks
from agentworld_core.peer_admission import PeerAdmission
from agentworld_core.planning.genesis import check_founded_together
from agentworld_core.planning.topology import Topology
from agentworld_node.membership.draft_exchange import FOUNDING
from agentworld_node.network.interface import MIB, Network, Peer, PeerRefused, check_not_refused
from agentworld_node.network.tls import NetworkConfig, TlsNetwork
from agentworld_node.sync.block_sync import BLOCKS_PER_REQUEST, BYTES_PER_RESPONSE, GET_BLOCKS
from agentworld_node.sync.clocks import measure_offset, serve_time
from agentworld_node.sync.peer_requests import PeerRequester
from agentworld_supervisor.fleet import bind_address
from agentworld_supervisor.world_dir import WorldDir
from agentworld_util.clock import timestamp, unix_ms

MAX_DRAFT_BYTES = 4 * MIB
"""The size limit of a genesis draft, which must fit into a single network request."""
RESPONSE_TIMEOUT_SECONDS = 30.0
SIGNING_TIMEOUT_SECONDS = 120.0
"""The timeout for sending this party's signatures of a genesis to the party that collects them.

It is long because that party goes offline after the last signature, until its node has started.
"""
POLL_SECONDS = 0.25
PEERS_ASKED_FOR_VOTES, VOTES_TIMEOUT_SECONDS = 3, 5.0


class GenesisExchange:
    """Exchanges a shared world's genesis and its signatures with other parties, before this party's nodes run.

    It uses the network identity and the address of the party's first validator.
    """

    def __init__(self, network: Network, world_dir: WorldDir, topology: Topology):
        self._network = network
        self._world_dir = world_dir
        self._party = topology.party
        self._signers = governance_signers(world_dir, topology)

    async def collect(self, draft: Draft, *, on_waiting: Callable[[Draft], None]) -> Genesis:
        """Serve a genesis draft to the other founders, and return the genesis once enough of them have signed it.

        Signatures arrive over the network from ``agentworld join``, or in the draft's file in ``unsigned/``.
        ``on_waiting`` is called with the current draft on every poll.
        """

        async def handle_request(peer_id: str, data: bytes) -> bytes:
            nonlocal draft
            draft = self._store(draft, read_draft(data, file=peer_id) if data else None)
            return draft.encode()

        self._admit_only_founders(draft)
        self._network.serve(FOUNDING, handle_request)
        while not (draft := self._store(draft, None)).is_final:
            on_waiting(self._signed(draft))
            await asyncio.sleep(POLL_SECONDS)
        return cast("Genesis", draft.document)

    def _admit_only_founders(self, draft: Draft) -> None:
        """Disconnect and refuse all peers except for the validators that a genesis draft lists."""
        members = cast("Genesis", draft.document).directory.members
        policy = AccessPolicy(internal_key=secrets.token_hex(32), peers="Members")
        self._network.restrict(PeerAdmission(policy=policy, peer_ids=frozenset(member.peer_id for member in members)))

    def _store(self, draft: Draft, received: Draft | None) -> Draft:
        """Merge the signatures from the draft's file and from a ``received`` copy, then store and return the draft.

        A fully signed genesis must be on disk before any other party sees it. Otherwise this party could crash and then
        complete the genesis again with other signatures, which would give a different hash and so a second world.
        """
        name, files = draft.file_name, self._world_dir.unsigned()
        merged = draft.merged(read_draft(files[name], file=name)) if name in files else draft
        merged = self._signed_by_founder(merged if received is None else merged.merged(received))
        self._world_dir.save_unsigned({name: merged.encode()}, before=files)
        # If a user has signed the file in the meantime, it was not overwritten. The next poll merges it.
        return merged if self._world_dir.unsigned().get(name) == merged.encode() else draft

    def _signed_by_founder(self, draft: Draft) -> Draft:
        """Add this party's signatures to a genesis draft, but sign the genesis itself only if that completes it.

        The membership directory inside the genesis is signed immediately.

        Because the collecting party signs last, the draft that others see always lacks at least two signatures. No
        other party can then complete a copy alone, which would create a second genesis with a different hash.
        """
        signed = self._signed(draft)
        if signed.is_final:
            return signed
        genesis, with_own = cast("Genesis", draft.document), cast("Genesis", signed.document)
        return dataclasses.replace(draft, document=dataclasses.replace(genesis, directory=with_own.directory))

    async def fetch_draft(self, invitation: Invitation, signed_draft: Draft | None = None) -> Draft:
        """Fetch the genesis that an invitation names from any connected peer. It may still be missing signatures.

        ``signed_draft`` is sent with the request, so that the collecting party can merge its signatures. Raise
        HashMismatch if the peers have a different genesis, PeerRefused if they do not admit this party, and
        NotAvailable if none responds in time.
        """
        loop, mismatch = asyncio.get_running_loop(), None
        deadline = loop.time() + (RESPONSE_TIMEOUT_SECONDS if signed_draft is None else SIGNING_TIMEOUT_SECONDS)
        request = b"" if signed_draft is None else signed_draft.encode()

        async def parse_response(peer_id: str, response: bytes) -> tuple[Draft, Genesis]:
            nonlocal mismatch
            try:
                draft = read_draft(response, file=peer_id)
            except AgentWorldError as error:
                raise NotFound(error.message) from error
            document = draft.document
            if isinstance(document, Genesis) and invitation.genesis_hash in map(
                genesis_hash, (document, strip_signatures(document))
            ):
                return draft, document
            mismatch = draft
            raise NotFound("the peer has a different genesis")

        while loop.time() < deadline:
            fetched = None
            with contextlib.suppress(AgentWorldError):  # the peers may be other founders that are also fetching it
                fetched = await PeerRequester(self._network).request(
                    FOUNDING, request, parse_response, seconds=RESPONSE_TIMEOUT_SECONDS
                )
            if fetched is not None:
                draft, genesis = fetched
                check_founded_together(genesis)
                return draft
            if mismatch is not None and len(self._network.connected()) >= len(invitation.peers):
                break
            self._check_not_refused(invitation, at_least=len(invitation.peers))
            await asyncio.sleep(POLL_SECONDS)
        addresses = ", ".join(invitation.peers)
        if mismatch is not None:
            message = (
                f"the nodes at {addresses} have a different genesis than the invitation ({invitation.genesis_hash})"
            )
            raise HashMismatch(message, remedy="ask for a new invitation")
        self._check_not_refused(invitation, at_least=1)
        remedy = (
            "check that `agentworld bootstrap` or the world is running there, and that no firewall blocks these ports"
        )
        raise NotAvailable(f"no node responded at {addresses or 'the address of this party'}", remedy=remedy)

    def _check_not_refused(self, invitation: Invitation, *, at_least: int) -> None:
        """Raise PeerRefused with a remedy for a joining party, if at least that many peers refuse it."""
        try:
            check_not_refused(self._network, at_least=at_least)
        except PeerRefused as error:
            grant = invitation.grant
            if grant is None:
                cause = "the world lists none of its validators, and it has no invitation for a new party"
            elif grant.expires_at_ms <= unix_ms():
                cause = f"its invitation expired at {timestamp(grant.expires_at_ms)}"
            else:
                cause = "it was removed, or the parties or the inviting party's key have changed since its invitation"
            remedy = (
                "ask a party for a new invitation from `agentworld invite`, or have it admit the card that"
                f" `agentworld card {self._party}` writes, and try again. If you have already sent a card, set --data"
                " to the directory in which you created it"
            )
            message = f"the nodes at {', '.join(invitation.peers)} refuse party {self._party}: {cause}"
            raise PeerRefused(message, remedy=remedy) from error

    async def early_votes(self, genesis: Genesis) -> EarlyVotes:
        """Fetch the world's first blocks from a peer, and return the members that have provably voted for them.

        A genesis can list a party that never agreed to it, but a vote proves that the party takes part. The result is
        empty if no peer provides the blocks.
        """
        request = encode(GetBlocks(genesis.world_id, 1, BLOCKS_PER_REQUEST))

        async def parse_response(_peer_id: str, response: bytes) -> EarlyVotes:
            votes = verify_early_votes(genesis, decode(Blocks, response, limit=2 * BYTES_PER_RESPONSE).bundles)
            if not votes.blocks:
                raise NotFound("the peer has no blocks with valid votes")
            return votes

        peers = self._network.connected()[:PEERS_ASKED_FOR_VOTES]
        try:
            return await PeerRequester(self._network).request(
                GET_BLOCKS, request, parse_response, peers=peers, seconds=VOTES_TIMEOUT_SECONDS
            )
        except AgentWorldError:
            return EarlyVotes()  # the peers are still founding the world, or have pruned these blocks

    async def compare_clocks(self, directory: Directory) -> list[str]:
        """Measure the clock offsets to the connected members, and return a warning for each clock that is wrong."""
        members = [member for member in directory.members if member.peer_id in self._network.connected()]
        measured = await asyncio.gather(*(measure_offset(self._network, member.peer_id) for member in members))
        offsets = {
            member.member_id: offset for member, offset in zip(members, measured, strict=True) if offset is not None
        }
        own_name = "this machine"
        skews = find_skews(own_name, offsets)
        return [skew.describe("this machine's clock" if skew.node_id == own_name else "") for skew in skews]

    async def sign_until_complete(
        self, invitation: Invitation, draft: Draft, *, on_waiting: Callable[[Draft], None]
    ) -> Genesis:
        """Send this party's signatures to the collecting party until the genesis is complete, and return the genesis.

        A draft that is already complete is returned at once. ``on_waiting`` is called with the current draft before
        each attempt.
        """
        if draft.lacks():
            self._admit_only_founders(draft)
        while draft.lacks():
            on_waiting(draft)
            await asyncio.sleep(POLL_SECONDS)
            draft = await self.fetch_draft(invitation, self._signed(draft))
        return cast("Genesis", draft.document)

    def _signed(self, draft: Draft) -> Draft:
        """Return the draft signed with all of this party's eligible governance keys.

        A complete genesis is unchanged.
        """
        signers = [signer for signer in self._signers if draft.may_sign(signer.key_id)]
        return functools.reduce(Draft.signed, signers, draft)


@asynccontextmanager
async def open_genesis_exchange(
    world_dir: WorldDir, topology: Topology, invitation: Invitation
) -> AsyncIterator[GenesisExchange]:
    """Start a temporary network endpoint for exchanging the genesis with the parties at an invitation's addresses.

    It both dials and accepts connections, because one of two parties may be behind a NAT router.
    """
    first = topology.members[0]
    host, port = bind_address(first.address)
    config = NetworkConfig(seed=world_dir.identity(first.node_id).seed, listen_host=host, listen_port=port)
    network = TlsNetwork(config, libp2p=lambda: False)
    own_addresses = [node.address for node in topology.members]
    network.set_peers([Peer("", (address,)) for address in invitation.peers if address not in own_addresses])
    if invitation.grant is not None:
        network.restrict(PeerAdmission(own_pass=invitation.grant.issue_pass(network.peer_id)))
    serve_time(network)
    await network.start()
    try:
        yield GenesisExchange(network, world_dir, topology)
    finally:
        await network.stop()


async def fetch_pinned_genesis(world_dir: WorldDir, topology: Topology) -> Genesis:
    """Fetch a shared world's genesis from the peers in the World's ``spec.join.peers``.

    It must match ``spec.join.genesisHash``, but its content is not validated here. Raise InvalidField if either field
    is not set.
    """
    spec = topology.world.spec
    if spec.join is None or not spec.join.genesis_hash or not spec.join.peers:
        remedy = (
            f"send the output of `agentworld card {topology.party}` to the other parties,"
            " and run the `agentworld join` command that they send back"
        )
        raise InvalidField(
            "must set genesisHash and peers; this party has not joined a world yet", field="spec.join", remedy=remedy
        )
    invitation = Invitation(world_id=spec.world_id, genesis_hash=spec.join.genesis_hash, peers=spec.join.peers)
    async with open_genesis_exchange(world_dir, topology, invitation) as exchange:
        return cast("Genesis", (await exchange.fetch_draft(invitation)).document)
