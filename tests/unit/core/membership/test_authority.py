"""Tests that only governance can change the membership, and neither the validators nor a block's proposer."""

import dataclasses

import pytest

from agentworld_core.errors import AgentWorldError, InvalidSignature, Unauthorized
from agentworld_core.membership.directory import (
    DirectoryChanges,
    check_next_directory,
    key_entry,
    next_directory,
    quorum_weight,
)
from agentworld_core.membership.revocation import check_revocation
from agentworld_core.membership.rotation import Wait
from agentworld_core.messages import Directory
from agentworld_core.planning.member_changes import WantedMember, plan_members
from tests.unit.core.ledger.chains import Chain
from tests.unit.core.membership.worlds import (
    first_directory,
    member,
    signed,
    signer,
    statement,
    successor,
    with_member,
)

FOUR = first_directory({"a": 1, "b": 1, "c": 1, "d": 1})


def with_e(current: Directory) -> Directory:
    """Return the unsigned membership directory of the next epoch, with the additional member ``e``."""
    return next_directory(current, DirectoryChanges(members=with_member(current, member("e"))), now_ms=2000)


@pytest.mark.parametrize("signers", [(), ("a",), ("a", "b", "c", "d"), ("e",)])
def test_validator_signatures_cannot_add_a_member(signers):
    with pytest.raises(Unauthorized):
        check_next_directory(FOUR, signed(with_e(FOUR), *signers))
    check_next_directory(FOUR, signed(with_e(FOUR), "gov"))


def test_one_governance_key_below_the_threshold_cannot_change_or_revoke_anything(text_snapshot):
    current = first_directory({"a": 1}, governance=("g1", "g2", "g3"), threshold=2)
    taken_over = [key_entry(signer("g1").public_key, 1)]
    for changes in (
        DirectoryChanges(members=with_member(current, member("eve"))),
        DirectoryChanges(governance=taken_over, governance_threshold=1),
        DirectoryChanges(governance_threshold=1),
    ):
        with pytest.raises(Unauthorized, match=r"2 signatures") as caught:
            check_next_directory(current, successor(current, changes, "g1"))
        assert str(caught.value) == text_snapshot
    with pytest.raises(Unauthorized, match=r"2 signatures") as caught:
        check_revocation(statement(signer("g2").key_id, "g1"), current, forced=True)
    assert str(caught.value) == text_snapshot
    # The other two keys can revoke the stolen key without its signature.
    check_revocation(statement(signer("g1").key_id, "g2", "g3"), current)


def test_signatures_copied_from_other_documents_are_rejected():
    current = first_directory({"a": 1}, governance=("g1", "g2", "g3"), threshold=2)
    one, other = (successor(current, DirectoryChanges(reason=why), "g1", "g2") for why in ("one", "other"))
    said, meant = (statement(signer(name).key_id, "g1", "g2") for name in ("x", "y"))
    halves = (one.signatures[0], other.signatures[1])
    for mixed in (
        dataclasses.replace(one, signatures=other.signatures),
        dataclasses.replace(one, signatures=halves),
        dataclasses.replace(other, signatures=said.signatures),
    ):
        with pytest.raises(InvalidSignature):
            check_next_directory(current, mixed)
    for signatures in (meant.signatures, (said.signatures[0], meant.signatures[1]), one.signatures):
        with pytest.raises(InvalidSignature):
            check_revocation(dataclasses.replace(said, signatures=signatures), current)


def test_proposer_cannot_add_a_member_through_its_block():
    chain = Chain()
    first = chain.state.directory_at(1)
    chain.commit(term=3)
    with pytest.raises(Unauthorized):
        chain.commit(directory=signed(with_e(first), "a"), term=3)
    chain.commit(term=3)
    chain.commit(term=3)
    assert chain.state.directory_at(4) == first, "writing in a term makes nobody a member and changes no weight"


def test_pending_change_delays_the_next_one_until_it_is_active():
    wanted = [WantedMember(item, synced=True) for item in (*FOUR.members, member("e"), member("f"))]
    five = with_e(FOUR)
    assert plan_members(wanted, FOUR, five) == Wait("DirectoryPending")
    step = plan_members(wanted, five, None)
    assert isinstance(step, DirectoryChanges)
    assert quorum_weight(next_directory(five, step, now_ms=2000)) == 5


@pytest.mark.parametrize("name", ["", " ", "Not an id", "a" * 300])
def test_invalid_member_id_is_rejected(name):
    """Such a directory cannot even be encoded or decoded."""
    wrong = dataclasses.replace(member("e"), member_id=name)
    with pytest.raises(AgentWorldError) as caught:
        check_next_directory(FOUR, signed(next_directory(FOUR, DirectoryChanges(members=[wrong]), now_ms=2000), "gov"))
    assert (caught.value.field or "").endswith("members[0].member_id")
