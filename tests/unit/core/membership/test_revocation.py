"""Tests for verifying key revocations, and for the set that stores them."""

import dataclasses

import pytest

from agentworld_core.errors import InvalidSignature, StateMismatch, Unauthorized, WrongWorld
from agentworld_core.membership.directory import DirectoryChanges, key_entry, revoked_key, with_keys
from agentworld_core.membership.revocation import RevocationSet, check_revocation, set_hash
from agentworld_core.messages import MAX_REVOKED
from tests.unit.core.membership.worlds import first_directory, signed, signer, statement, successor

pytestmark = pytest.mark.quick


FOUR = {"a": 1, "b": 1, "c": 1, "d": 1}
LEAKED = signer("a").key_id


def test_revocation_needs_the_governance_threshold():
    directory = first_directory(FOUR, governance=("g1", "g2", "g3"), threshold=2)
    check_revocation(statement(LEAKED, "g1", "g3"), directory)
    with pytest.raises(Unauthorized):
        check_revocation(statement(LEAKED, "g1"), directory)
    with pytest.raises(Unauthorized):
        check_revocation(statement(LEAKED, "a", "b"), directory)
    with pytest.raises(Unauthorized):
        check_revocation(statement(LEAKED), directory)


def test_revocation_with_any_changed_field_is_rejected():
    directory = first_directory(FOUR)
    honest = statement(LEAKED, "gov")
    check_revocation(honest, directory)
    for change in ({"key_id": signer("b").key_id}, {"reason": "other"}, {"revoked_at_ms": 1}, {"requester_id": "x"}):
        with pytest.raises(InvalidSignature):
            check_revocation(dataclasses.replace(honest, **change), directory)
    with pytest.raises(WrongWorld):
        check_revocation(dataclasses.replace(honest, world_id="borealis"), directory)


def test_revoked_governance_key_can_sign_only_its_own_revocation():
    directory = first_directory(FOUR, governance=("g1", "g2"), threshold=1)
    own = signer("g1").key_id
    check_revocation(statement(own, "g1"), directory)
    with pytest.raises(Unauthorized):
        check_revocation(statement(LEAKED, "g1"), directory, revoked_key_ids=[own])
    check_revocation(statement(own, "g1"), directory, revoked_key_ids=[own])


def test_last_usable_governance_key_is_revoked_only_by_force():
    directory = first_directory(FOUR, governance=("g1", "g2"), threshold=1)
    first, last = signer("g1").key_id, signer("g2").key_id
    check_revocation(statement(first, "g2"), directory)
    with pytest.raises(StateMismatch) as caught:
        check_revocation(statement(last, "g2"), directory, revoked_key_ids=[first])
    assert caught.value.field == "key_id"
    check_revocation(statement(last, "g2"), directory, revoked_key_ids=[first], forced=True)


def test_revocation_beyond_the_directory_limit_requires_force():
    directory, full = first_directory(FOUR), {f"{number:032x}" for number in range(MAX_REVOKED)}
    with pytest.raises(StateMismatch, match="4096"):
        check_revocation(statement(LEAKED, "gov"), directory, revoked_key_ids=full)
    check_revocation(statement(LEAKED, "gov"), directory, revoked_key_ids=full, forced=True)


def test_revocation_that_makes_the_threshold_unreachable_is_rejected():
    directory = first_directory(FOUR, governance=("g1", "g2"), threshold=2)
    with pytest.raises(StateMismatch):
        check_revocation(statement(signer("g1").key_id, "g1", "g2"), directory)


def test_listed_revocation_stays_valid_after_its_signer_is_replaced():
    one = first_directory(FOUR)
    proof = statement(LEAKED, "gov")
    members = with_keys(one, "a", [key_entry(signer("a2").public_key, 2)])
    new_governance = [key_entry(signer("gov2").public_key, 2)]
    changes = DirectoryChanges(members=members, governance=new_governance, revoked=[revoked_key(proof)])
    two = successor(one, changes, "gov", "gov2")
    check_revocation(proof, two)
    with pytest.raises(Unauthorized):
        check_revocation(statement(signer("b").key_id, "gov"), two)
    with pytest.raises(Unauthorized):
        check_revocation(statement(LEAKED, "gov", reason="another"), two)


def test_revocation_set_keeps_the_first_entry_per_key_and_hashes_in_any_order():
    one, two = statement(LEAKED, "gov"), statement(signer("b").key_id, "gov")
    left, right = RevocationSet([one]), RevocationSet()
    assert left.hash != right.hash
    assert right.add(two)
    assert right.add(one)
    assert not right.add(one)
    assert not right.add(statement(LEAKED, "gov", reason="later"))
    assert right.get(LEAKED) == one
    assert (left.key_ids < right.key_ids, right.get(two.key_id)) == (True, two)
    left.add(two)
    assert left.hash == right.hash == set_hash([signer("b").key_id, LEAKED])
    assert left.as_message("aurora") == right.as_message("aurora")
    assert LEAKED in left
    assert len(left) == 2


def test_listing_a_revocation_removes_the_key_from_its_member():
    one = first_directory(FOUR)
    two = successor(one, DirectoryChanges(revoked=[revoked_key(statement(LEAKED, "gov"))]))
    assert two.members[0].keys == ()
    assert signed(two, "gov") == two
