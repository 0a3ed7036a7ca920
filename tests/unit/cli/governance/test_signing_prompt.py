"""A prompt presents as fact only what the signer's machine has verified."""

import contextlib
import dataclasses
import re
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from typer.testing import CliRunner

from agentworld_cli.app import app
from agentworld_cli.commands import join as join_command
from agentworld_core.errors import NotAvailable
from agentworld_core.ledger.early_votes import EarlyVotes, verify_early_votes
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.membership.directory import DirectoryChanges, next_directory
from agentworld_core.membership.drafts import Draft
from agentworld_core.membership.parties import removal_changes
from agentworld_core.membership.party_cards import Invitation
from agentworld_core.messages import Directory, Revocation
from tests.unit.control.founders import Founders
from tests.unit.control.parties import Party, SharedChain, party
from tests.unit.core.ledger.chains import Chain
from tests.unit.core.world.agents import register

pytestmark = pytest.mark.quick


@pytest.fixture
def founders(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Founders:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "bo"))
    monkeypatch.delenv("AGENTWORLD_DATA", raising=False)
    return Founders(tmp_path)


def first_epoch(founders: Founders) -> Directory:
    return founders.complete("ada", "bo", "cy").document.directory


def change(founders: Founders, changes: DirectoryChanges) -> Draft:
    current = first_epoch(founders)
    return Draft(document=next_directory(current, changes, now_ms=2), current=current)


def sign(draft: Draft) -> str:
    Path("document.cbor").write_bytes(draft.encode())
    result = CliRunner().invoke(app, ["governance", "sign", "document.cbor"], env={"COLUMNS": "400"})
    assert result.exit_code == 0, result.output
    return result.output


def mislabelled_revocation(founders: Founders) -> Draft:
    """Return a revocation of cy's key, in a file whose names and directory both attribute that key to ada."""
    key_id, current = founders["cy"].signer.key_id, first_epoch(founders)
    swapped = {"ada-0": "cy-0", "cy-0": "ada-0"}
    members = [dataclasses.replace(m, member_id=swapped.get(m.member_id, m.member_id)) for m in current.members]
    revocation = Revocation(
        world_id="aurora", key_id=key_id, reason="lost", revoked_at_ms=1, requester_id="governance", signatures=()
    )
    forged = dataclasses.replace(current, members=tuple(members))
    return Draft(document=revocation, current=forged, names={key_id: "ada"})


def test_owner_of_a_revoked_key_comes_from_the_local_directory(founders):
    founders["bo"].home.save_genesis(founders.complete("ada", "bo", "cy").document)
    output = sign(mislabelled_revocation(founders))
    assert f"the revocation of key cy ({founders['cy'].signer.key_id})" in output
    assert 'warning: the file attributes this key to "ada"' in output


def test_owner_is_marked_unverified_without_a_local_directory(founders):
    output = sign(mislabelled_revocation(founders))
    assert f'the revocation of key {founders["cy"].signer.key_id} ("ada", unverified)' in output
    assert "cannot verify whose key this is" in output


def test_names_of_missing_signers_are_not_taken_from_the_file(founders):
    draft = change(founders, DirectoryChanges(governance_threshold=2))
    output = sign(dataclasses.replace(draft, names={founders["cy"].signer.key_id: "mallory"}))
    assert "mallory" not in output
    assert "2 more of ada, cy, di must sign" in output


def test_a_reason_cannot_forge_lines_of_the_prompt(founders):
    output = sign(change(founders, DirectoryChanges(governance_threshold=2, reason="x)\nit changes nothing\n(")))
    assert "it changes nothing" not in output.splitlines()
    assert "reason in parentheses is the proposer's own text" in output


def test_changed_roles_and_activation_delay_are_shown(founders):
    first, *others = first_epoch(founders).members
    draft = change(founders, DirectoryChanges(members=[dataclasses.replace(first, roles=first.roles[1:]), *others]))
    output = sign(dataclasses.replace(draft, document=dataclasses.replace(draft.document, activation_delay=1000)))
    assert "member ada-0, roles" in output
    assert "1000 blocks" in output


def test_a_genesis_shows_which_listed_parties_have_signed(founders):
    assert "Valid signatures so far: ada." in sign(founders.signed("ada"))


def test_missing_signatures_of_a_replacement_leave_out_the_lost_key(founders, tmp_path):
    card = Party(tmp_path / "new", SharedChain(), party("bo")).card()
    rest = removal_changes(first_epoch(founders), ["bo"])
    changes = DirectoryChanges(members=[*rest.members, *card.members], governance=[*rest.governance, card.governance])
    draft = change(founders, changes)
    assert draft.missing() == "ada, cy and di must sign; bo signs by joining"
    assert founders.signed("ada", "cy", draft=draft).missing() == "di must sign; bo signs by joining"


def test_join_distinguishes_signers_from_parties_that_are_only_listed(founders, monkeypatch):
    draft = founders.complete("ada", "bo", "cy")
    exchange = SimpleNamespace(
        fetch_draft=AsyncMock(return_value=draft),
        early_votes=AsyncMock(return_value=EarlyVotes(7, frozenset({"ada-0", "bo-0", "cy-0"}))),
        compare_clocks=AsyncMock(return_value=[]),
        sign_until_complete=AsyncMock(side_effect=NotAvailable("the test ends here")),
    )
    monkeypatch.setattr(join_command, "open_genesis_exchange", lambda *_: contextlib.nullcontext(exchange))
    invitation = Invitation(world_id="aurora", genesis_hash=genesis_hash(draft.document), peers=[])
    output = CliRunner().invoke(app, ["join", invitation.text(), "--as", "eve"]).output
    lines = dict(re.findall(r"(?m)^  (\w+): .*; (.*)", output))
    assert lines["ada"] == "has signed, has voted"
    assert lines["di"] == "has NOT signed, no vote seen up to block 7"


def test_only_votes_in_certified_blocks_of_this_genesis_count():
    chain = Chain()
    chain.commit(register("ada"))
    chain.commit(register("bo"))
    first, second = chain.bundles
    voters = {vote.validator_id for bundle in chain.bundles for vote in bundle.certificate.votes}
    assert verify_early_votes(chain.genesis, chain.bundles) == EarlyVotes(2, frozenset(voters))
    assert (
        verify_early_votes(chain.genesis, [first, dataclasses.replace(second, certificate=first.certificate)]).blocks
        == 1
    )
    assert verify_early_votes(dataclasses.replace(chain.genesis, created_at_ms=1), chain.bundles) == EarlyVotes()
