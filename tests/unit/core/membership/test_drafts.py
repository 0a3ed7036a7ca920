"""Tests for drafts, which collect m-of-n governance signatures for one document, separately and in any order."""

import dataclasses

import pytest

from agentworld_core.errors import InvalidField, Unauthorized
from agentworld_core.ledger.genesis import check_genesis
from agentworld_core.membership.directory import (
    DirectoryChanges,
    check_first_directory,
    check_next_directory,
    key_entry,
    next_directory,
)
from agentworld_core.membership.drafts import Draft, read_draft, same_document
from agentworld_core.membership.revocation import check_revocation
from agentworld_core.messages import Directory, Genesis, Revocation
from agentworld_core.signing import Ed25519Signer, unsigned
from tests.unit.core.ledger.chains import make_genesis

ADA, BOB, EVE, ZOE = (Ed25519Signer(bytes([number]) * 32) for number in (201, 202, 203, 204))
NAMES = {ADA.key_id: "ada", BOB.key_id: "bob"}


def genesis(threshold: int = 2) -> Genesis:
    """Return an unsigned genesis that ``threshold`` of the governance keys ada, bob and eve must sign."""
    made = make_genesis()
    keys = sorted((key_entry(signer.public_key, 1) for signer in (ADA, BOB, EVE)), key=lambda entry: entry.key_id)
    directory = dataclasses.replace(made.directory, governance=tuple(keys), governance_threshold=threshold)
    return unsigned(dataclasses.replace(made, directory=unsigned(directory)))


def signed_genesis() -> Genesis:
    found = Draft(document=genesis()).signed(ADA).signed(BOB).signed(ADA).document
    assert isinstance(found, Genesis)
    return found


CURRENT = signed_genesis().directory


def directory_draft(**changes: object) -> Draft:
    proposed = next_directory(CURRENT, DirectoryChanges(reason="test", **changes), now_ms=5)  # type: ignore[arg-type]
    return Draft(document=proposed, current=CURRENT, names=NAMES)


def revocation_draft(world_id: str = CURRENT.world_id) -> Draft:
    key_id = CURRENT.members[0].keys[0].key_id
    statement = Revocation(
        world_id=world_id, key_id=key_id, reason="stolen", revoked_at_ms=1, requester_id="root", signatures=()
    )
    return Draft(document=statement, current=CURRENT, names=NAMES)


def test_separately_signed_copies_merge_into_a_valid_directory():
    draft = directory_draft()
    one, other = draft.signed(ADA), draft.signed(BOB)
    assert [lack.count for lack in one.lacks()] == [1]
    assert one.missing().startswith("1 more of ")
    assert f"bob ({BOB.key_id})" in one.missing()
    assert EVE.key_id in one.missing()
    whole = one.merged(read_draft(other.encode(), file="copy"))
    assert whole.missing() == ""
    assert isinstance(whole.document, Directory)
    check_next_directory(CURRENT, whole.document)


def test_new_governance_keys_must_also_sign():
    keys = [key_entry(signer.public_key, 1) for signer in (ADA, ZOE)]
    draft = directory_draft(governance=keys).signed(ADA).signed(BOB)
    assert [(lack.count, [key.key_id for key in lack.keys]) for lack in draft.lacks()] == [(1, [ZOE.key_id])]
    whole = draft.signed(ZOE).document
    assert isinstance(whole, Directory)
    check_next_directory(CURRENT, whole)


def test_genesis_is_signed_after_its_directory_is_complete():
    draft = Draft(document=genesis())
    one, other = draft.signed(ADA), draft.signed(BOB)
    both = one.merged(other)
    assert isinstance(both.document, Genesis)
    check_first_directory(both.document.directory)
    assert both.missing().startswith("2 more of ")
    whole = both.signed(ADA).merged(both.signed(EVE))
    assert whole.lacks() == ()
    assert isinstance(whole.document, Genesis)
    check_genesis(whole.document)
    assert same_document(draft, whole)


def test_a_revocation_needs_the_threshold():
    draft = revocation_draft().signed(ADA)
    assert draft.lacks()
    whole = draft.signed(EVE).document
    assert isinstance(whole, Revocation)
    check_revocation(whole, CURRENT)


def test_key_outside_governance_cannot_sign(text_snapshot):
    with pytest.raises(Unauthorized) as caught:
        revocation_draft().signed(ZOE)
    assert str(caught.value) == text_snapshot


def test_signature_of_a_revoked_key_is_not_counted():
    signed = revocation_draft().signed(ADA).signed(BOB)
    later = dataclasses.replace(revocation_draft(), revoked=(BOB.key_id,))
    assert [lack.count for lack in later.merged(signed).lacks()] == [1]


@pytest.mark.parametrize(
    "copy",
    [
        dataclasses.replace(revocation_draft("other"), current=CURRENT).signed(BOB).signed(EVE),
        directory_draft(governance_threshold=1).signed(BOB).signed(EVE),
        Draft(document=signed_genesis()),
    ],
    ids=["of another world", "another document", "a genesis"],
)
def test_merge_ignores_signatures_of_other_documents(copy):
    """Each signature is valid, but for a different document."""
    for draft in (revocation_draft().signed(ADA), directory_draft().signed(ADA)):
        assert draft.merged(copy) == draft


def test_invalid_signatures_are_dropped_when_a_draft_is_read():
    draft = directory_draft().signed(ADA).signed(BOB)
    assert isinstance(draft.document, Directory)
    first, second = draft.document.signatures
    swapped = (
        dataclasses.replace(first, signature=second.signature),
        second,
    )
    forged = dataclasses.replace(draft, document=dataclasses.replace(draft.document, signatures=swapped))
    assert [lack.count for lack in read_draft(forged.encode(), file="forged").lacks()] == [1]


def test_draft_with_a_wrong_current_directory_is_rejected():
    """Otherwise an attacker could show the signers a harmless diff for a harmful change."""
    other = dataclasses.replace(CURRENT, reason="another")
    with pytest.raises(InvalidField, match="previous_hash"):
        read_draft(dataclasses.replace(directory_draft(), current=other).encode(), file="directory-2.cbor")


@pytest.mark.parametrize("data", [b"", b"\xa0", b"\x81\x01", b"-----BEGIN", directory_draft().encode()[:-1]])
def test_file_that_is_not_a_draft_is_rejected_with_a_remedy(data):
    with pytest.raises(InvalidField, match=r"^FILE: ") as caught:
        read_draft(data, file="FILE")
    assert "agentworld governance prepare" in (caught.value.remedy or "")
