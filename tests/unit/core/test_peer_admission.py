"""The peers that a node admits, depending on its access policy, its membership directories and its peers file."""

import dataclasses

import pytest

from agentworld_core.access import AccessPolicy, InternalKey
from agentworld_core.ledger.chain import ChainLinks, ScheduledDirectory
from agentworld_core.messages import Round
from agentworld_core.peer_admission import build_admission
from tests.unit.node.material import PARAMETERS, WORLD, make_genesis, peer_id

CLOSED = AccessPolicy(internal_key="a" * 64, peers="Members", allowed_peers=(peer_id("auditor"),))
NAMES = ("v0", "v1", "v2", "listed", "auditor", "stranger")


def chain_at(height: int) -> ChainLinks:
    """Return a chain in which v2 replaces v0 from height 10 on."""
    schedule = tuple(
        ScheduledDirectory(make_genesis(names).directory, "", first_height)
        for names, first_height in ((("v0", "v1"), 1), (("v1", "v2"), 10))
    )
    return ChainLinks(
        world_id=WORLD,
        genesis_hash="",
        parameters=PARAMETERS,
        height=height,
        block_hash="",
        state_root="",
        round=Round(0, 0),
        time_ms=0,
        directories=schedule,
    )


@pytest.mark.parametrize(
    ("policy", "height", "admitted"),
    [
        (None, 8, NAMES),
        (dataclasses.replace(CLOSED, peers="Anyone"), 8, NAMES),
        (CLOSED, 8, ("v0", "v1", "v2", "listed", "auditor")),
        (CLOSED, 9, ("v1", "v2", "listed", "auditor")),
    ],
    ids=["no access file", "open", "a change is pending", "the change is active"],
)
def test_peers_that_are_admitted_by_id(policy, height, admitted):
    admission = build_admission(policy, chain_at(height), listed=[peer_id("listed")], now_ms=0)
    assert tuple(name for name in NAMES if admission.admits(peer_id(name))) == admitted
    assert not admission.needs_relay


def test_a_listed_address_without_an_id_admits_no_peer():
    assert not build_admission(CLOSED, chain_at(9), listed=[""], now_ms=0).admits("")


def test_a_proof_must_be_for_this_key_and_this_peer():
    admission, gateway = build_admission(CLOSED, chain_at(9), listed=[], now_ms=0), peer_id("gateway")
    invalid = [
        "",
        "\ud800",
        CLOSED.key.token,
        CLOSED.key.node_proof(peer_id("v1")),
        InternalKey("b" * 64).node_proof(gateway),
    ]
    assert not admission.admits(gateway, invalid)
    assert admission.admits(gateway, [*invalid, CLOSED.key.node_proof(gateway)])
