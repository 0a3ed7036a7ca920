"""Tests for building and signing the genesis of a planned world."""

import pytest

from agentworld_core.codec import decode, encode
from agentworld_core.errors import InvalidField
from agentworld_core.ids import peer_id_of
from agentworld_core.membership.directory import check_first_directory, check_threshold, key_entry
from agentworld_core.messages import Genesis, KeyEntry
from agentworld_core.planning.genesis import build_genesis, sign_genesis
from agentworld_core.planning.topology import Topology, plan_world
from agentworld_core.signing import Ed25519Signer
from tests.unit.core.manifests.samples import validator, world


def signer(name: str) -> Ed25519Signer:
    return Ed25519Signer(name.encode().ljust(32, b"."))


ROOT = signer("root")


def peer_ids(plan: Topology) -> dict[str, str]:
    return {node.name: peer_id_of(signer("net" + node.name).public_key) for node in plan.members}


def keys(plan: Topology) -> dict[str, KeyEntry]:
    own = {node.key: key_entry(signer(node.name).public_key, 1) for node in plan.members}
    return {**own, "aurora-governance": key_entry(ROOT.public_key, 1)}


def genesis_of(plan: Topology) -> Genesis:
    return build_genesis(plan, peer_ids(plan), keys(plan), created_at_ms=1_000)


def test_signed_genesis_verifies_and_is_deterministic():
    plan = plan_world(world(validators={"replicas": 4}), [], [])
    genesis = sign_genesis(genesis_of(plan), [ROOT])
    check_first_directory(genesis.directory)
    check_threshold(genesis, genesis.directory)
    assert [member.member_id for member in genesis.directory.members] == [f"aurora-{n}" for n in range(4)]
    assert decode(Genesis, encode(genesis)) == genesis
    assert encode(sign_genesis(genesis_of(plan), [ROOT])) == encode(genesis)


def test_leaving_validators_are_not_in_the_genesis():
    plan = plan_world(world(), [validator("v", drain=True)], [])
    assert [member.member_id for member in genesis_of(plan).directory.members] == ["aurora-0"]


def test_too_few_governance_signers_are_rejected(text_snapshot):
    plan = plan_world(world(), [], [])
    with pytest.raises(InvalidField) as caught:
        sign_genesis(genesis_of(plan), [signer("stranger")])
    assert (caught.value.field, caught.value.value) == ("governance", 0)
    assert str(caught.value) == text_snapshot


def test_genesis_requires_peer_ids_governance_keys_and_validators():
    plan = plan_world(world(), [], [])
    with pytest.raises(InvalidField, match="aurora-0"):
        build_genesis(plan, {}, keys(plan), created_at_ms=1)
    with pytest.raises(InvalidField, match="aurora-governance"):
        build_genesis(plan, peer_ids(plan), {}, created_at_ms=1)
    with pytest.raises(InvalidField, match=r"spec\.validators\.replicas: .*\(got '0'\)"):
        genesis_of(plan_world(world(validators={"replicas": 0}), [], []))
