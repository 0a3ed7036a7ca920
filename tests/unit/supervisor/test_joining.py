"""A local party that is not a member yet: its passes, and the peers to which it shows a genesis draft."""

import asyncio
import dataclasses

import pytest

from agentworld_control.party import build_invitation
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.membership.drafts import Draft, strip_signatures
from agentworld_core.membership.party_cards import read_invitation
from agentworld_core.membership.passes import create_grant
from agentworld_node.network.interface import Peer, PeerRefused
from agentworld_supervisor.joining import prepare_peering, save_invitation
from agentworld_supervisor.shared_genesis import GenesisExchange
from agentworld_util.clock import unix_ms
from tests.memory_network import MemoryHub
from tests.unit.control.parties import SharedWorld
from tests.unit.node.material import peer_id
from tests.waiting import eventually

pytestmark = pytest.mark.quick


def test_an_invited_party_uses_its_invitation_until_it_is_a_member(tmp_path):
    world = SharedWorld(tmp_path)
    first, fay, eve = world.genesis.directory, world.join("fay").card(), world.join("eve")
    second = dataclasses.replace(first, epoch=2, members=(*first.members, *fay.members))
    grant = create_grant(world["ada"].signer, second, seed=b"s" * 32, now_ms=unix_ms())
    invitation = build_invitation(second, world.pinned, grant=grant)
    assert read_invitation(f"> agentworld join {invitation.text()}\n> Ada", field="text") == invitation
    save_invitation(eve.home, invitation)
    topology, own = eve.declared.topology(), eve.card().members[0]

    entries, passes = prepare_peering(eve.home, topology, directory=first)
    assert passes == {own.peer_id: grant.issue_pass(own.peer_id)}
    assert {row["peer_id"] for row in entries} == {member.peer_id for member in second.members}

    third = dataclasses.replace(first, epoch=3, members=(*first.members, own))
    entries, passes = prepare_peering(eve.home, topology, directory=third)
    assert ({row["peer_id"] for row in entries}, passes) == ({member.peer_id for member in first.members}, {})
    assert not (eve.home.folder / "invitation").exists()


@pytest.mark.parametrize("command", ["bootstrap", "join"])
async def test_a_genesis_draft_is_exchanged_only_with_its_founders(tmp_path, command):
    world, hub = SharedWorld(tmp_path), MemoryHub()
    genesis = strip_signatures(world.genesis)
    invitation, draft = build_invitation(genesis.directory, genesis_hash(genesis)), Draft(document=genesis)
    own, founder = (hub.network(member.peer_id) for member in genesis.directory.members[:2])
    stranger = hub.network(peer_id("stranger"))
    for network in (own, founder, stranger):
        network.set_peers([] if network is own else [Peer(own.peer_id)])
        await network.start()
    exchange = GenesisExchange(own, world["ada"].home, world["ada"].declared.topology())
    waits: list[Draft] = []
    task = asyncio.create_task(
        exchange.collect(draft, on_waiting=waits.append)
        if command == "bootstrap"
        else exchange.sign_until_complete(invitation, draft, on_waiting=waits.append)
    )
    try:
        await eventually(lambda: waits)
        assert own.connected() == (founder.peer_id,)
        mal = world.join("mal")
        refused = GenesisExchange(stranger, mal.home, mal.declared.topology())
        with pytest.raises(PeerRefused, match="agentworld invite"):
            await refused.fetch_draft(dataclasses.replace(invitation, peers=invitation.peers[:1]))
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
