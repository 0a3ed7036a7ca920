"""The validators that a shared world admits although they are not members: by a pass, or by a proposed directory."""

import base64
import dataclasses
from typing import Any

import pytest

from agentworld_core.access import AccessPolicy
from agentworld_core.ledger.chain import ScheduledDirectory
from agentworld_core.membership.directory import key_entry
from agentworld_core.membership.drafts import DRAFT_LIFETIME_MS
from agentworld_core.membership.parties import with_party_labels
from agentworld_core.membership.passes import Grant, create_grant, issue_own_pass
from agentworld_core.messages import Directory
from agentworld_core.peer_admission import PeerAdmission, build_admission
from agentworld_node.network.gate import parse_proofs
from tests.unit.core.test_peer_admission import chain_at
from tests.unit.node.material import WORLD, make_genesis, member, peer_id, signer

pytestmark = pytest.mark.quick


CLOSED = AccessPolicy(internal_key="a" * 64, peers="Members")
NOW_MS = 1_800_000_000_000
GUEST = peer_id("guest")


def directory(epoch: int, *parties: str) -> Directory:
    """Build a directory. A party is ``NAME``, or ``NAME:GOVERNANCE:IDENTITY`` if it has replaced one of these keys."""
    members, keys = [], []
    for party in parties:
        name, governance, identity = party.split(":") if ":" in party else (party,) * 3
        keys.append(key_entry(signer(governance).public_key, 1))
        validator = dataclasses.replace(member(f"{name}-0"), peer_id=peer_id(identity))
        members.append(with_party_labels(validator, governance=keys[-1].key_id, address=""))
    template = make_genesis(["v0"]).directory
    return dataclasses.replace(template, epoch=epoch, members=tuple(members), governance=tuple(keys))


FIRST = directory(1, "ada", "bo", "cy")


def rule(*later: Directory, now_ms: int = NOW_MS, **options: Any) -> PeerAdmission:
    schedule = tuple(ScheduledDirectory(item, "", item.epoch) for item in (FIRST, *later))
    chain = dataclasses.replace(chain_at(9), directories=schedule)
    return build_admission(CLOSED, chain, listed=[], now_ms=now_ms, **options)


def invite(party: str = "ada", current: Directory = FIRST) -> Grant:
    return create_grant(signer(party), current, seed=b"s" * 32, now_ms=NOW_MS)


def test_an_invitation_admits_only_the_peer_id_of_its_pass_until_it_expires():
    proofs = parse_proofs(invite().issue_pass(GUEST).encode())
    assert rule().admits(GUEST, proofs)
    assert not rule().admits(peer_id("eavesdropper"), proofs)
    assert rule(now_ms=NOW_MS + DRAFT_LIFETIME_MS - 1).admits(GUEST, proofs)
    assert not rule(now_ms=NOW_MS + DRAFT_LIFETIME_MS).admits(GUEST, proofs)


def test_a_pass_cannot_be_made_or_changed_without_the_secrets():
    data = base64.b64decode(invite().issue_pass(GUEST))
    changed = [base64.b64encode(data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]).decode() for at in range(len(data))]
    forged = [
        Grant(invite().certificate, b"t" * 32),
        invite("stranger"),
        invite(current=dataclasses.replace(FIRST, world_id="other")),
    ]
    assert not rule().admits(GUEST, [*changed, *(grant.issue_pass(GUEST) for grant in forged), "", "\ufffd", "AAAA"])


@pytest.mark.parametrize(
    ("parties", "is_valid"),
    [
        (("ada", "bo", "cy", "di"), True),
        (("ada", "bo:new:bo", "cy"), True),
        (("ada", "bo:bo:new", "cy"), True),
        (("ada:new:ada", "bo", "cy"), False),
        (("ada", "bo"), False),
        (("ada", "bo", "cy:new:new"), False),
    ],
    ids=["admission", "rotation", "new identity", "rotation of the inviter", "removal", "replacement"],
)
def test_an_invitation_ends_with_its_key_or_when_any_party_leaves(parties, is_valid):
    second, third = directory(2, *parties), directory(3, *parties)
    assert rule(second, third).admits(GUEST, [invite().issue_pass(GUEST)]) == is_valid
    governance = parties[0].split(":")[1] if ":" in parties[0] else "ada"
    assert rule(second, third).admits(GUEST, [invite(governance, second).issue_pass(GUEST)])


def test_a_revoked_key_admits_no_peer():
    assert not rule(revoked=[signer("ada").key_id]).admits(GUEST, [invite().issue_pass(GUEST)])


def test_a_party_vouches_for_its_new_identity_until_that_is_replaced_or_the_party_is_removed():
    own = [issue_own_pass(signer("bo"), GUEST, world_id=WORLD, now_ms=NOW_MS)]
    assert own == [issue_own_pass(signer("bo"), GUEST, world_id=WORLD, now_ms=NOW_MS + 1000)]
    assert rule(directory(2, "ada", "bo")).admits(GUEST, own)
    assert not rule(directory(2, "ada", "cy")).admits(GUEST, own)
    replaced = directory(2, "ada", "bo:bo:guest", "cy"), directory(3, "ada", "bo:bo:newer", "cy")
    assert not rule(*replaced).admits(GUEST, own)


def test_a_proposed_member_is_admitted():
    assert not rule().admits(GUEST)
    assert rule(proposed=[directory(2, "ada", "bo", "cy", "guest")]).admits(GUEST)
