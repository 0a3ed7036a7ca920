"""``agentworld card``, ``bootstrap`` and ``join``, in the cases that need no running world."""

import dataclasses
import json
import shutil
import textwrap
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from typer.testing import CliRunner, Result

from agentworld_cli.app import FAILED, NO_ANSWER, app
from agentworld_cli.governance.card_files import load_card
from agentworld_core.codec import encode_value
from agentworld_core.errors import InvalidField
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.membership import party_cards
from agentworld_core.membership.drafts import Draft, read_draft, strip_signatures
from agentworld_core.membership.party_cards import Invitation, read_card, read_invitation
from agentworld_supervisor import shared_genesis
from agentworld_supervisor.ports import free_port
from tests.unit.control.parties import Party, SharedChain, SharedWorld, party


@pytest.fixture(autouse=True)
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "home"))
    monkeypatch.delenv("AGENTWORLD_DATA", raising=False)


def run(*words: object) -> Result:
    return CliRunner().invoke(app, list(map(str, words)))


def card(name: str, *words: object) -> Any:
    result = run("card", name, *words, "-o", "json")
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


def refused(*words: object, exit_code: int = FAILED) -> str:
    result = run(*words)
    assert result.exit_code == exit_code, result.output
    return " ".join(result.output.split())


def warnings_of(*words: object) -> list[str]:
    return [line for line in run(*words).output.splitlines() if line.startswith("warning")]


def error_of(*words: object, exit_code: int = FAILED) -> str:
    """Return the error of a failed command, without the output that precedes it."""
    return refused(*words, exit_code=exit_code).rpartition("error (")[2]


def test_card_is_stable_and_keeps_its_keys_when_the_address_changes():
    first = card("ada", "--address", "ada.example:4001")
    assert card("ada") == first
    moved = card("ada", "--address", "ada.example:4002", "--address", "[2001:db8::1]:4002")
    assert moved["governance_key_id"] == first["governance_key_id"]
    assert [member.member_id for member in load_card("ada.card").members] == ["ada-0", "ada-1"]


@pytest.mark.parametrize(
    "address",
    [
        *("ada.example", "http://ada.example:4001", "ada.example:70000", "::1:4001", "ada..example:4001"),
        *("0.0.0.0:4001", "[::]:4001", "[::ffff:0.0.0.0]:4001", "224.0.0.1:4001", "255.255.255.255:4001"),
        *("198.18.0.256:4001", "198.18.1:4001", "[fe80::1]:4001", "[1:2]:4001", "0.0.0.1:4001"),
    ],
)
def test_invalid_address_is_refused_and_creates_no_files(address, tmp_path):
    message = refused("card", "ada", "--address", address)
    assert "--address" in message
    assert "host:port" in message
    assert not list(tmp_path.iterdir())


@pytest.mark.quick
def test_a_loopback_address_gets_a_warning(tmp_path, monkeypatch, text_snapshot):
    (warning,) = warnings_of("card", "ada", "--address", "localhost:4001")
    assert "localhost:4001" in warning
    assert warning == text_snapshot
    assert "warning" not in run("card", "bo", "--address", "bo.example:4001").output
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "laptop"))
    (warning,) = [line for line in warnings_of("bootstrap", "shared", "ada.card", "bo.card") if "ada-0" in line]
    assert "loopback" in warning


@pytest.mark.parametrize(
    ("address", "other", "warning"),
    [
        ("192.168.1.5:4001", "1.2.3.4:4001", "private"),
        ("169.254.1.5:4001", "[2600::1]:4001", "private"),
        ("localhost.localdomain:4001", "bo.example:4001", "loopback"),
        ("192.168.1.5:4001", "10.0.0.2:4001", ""),
        ("192.168.1.5:4001", "bo.example:4001", ""),
    ],
)
def test_an_address_that_another_founder_cannot_dial_gets_a_warning(
    tmp_path, monkeypatch, address, other, warning, text_snapshot
):
    texts = [card("ada", "--address", address)["card"], card("bo", "--address", other)["card"]]
    monkeypatch.setenv(
        "XDG_DATA_HOME", str(tmp_path / "laptop")
    )  # `bootstrap` only writes the genesis, and dials nothing
    warnings = [line for line in warnings_of("bootstrap", "shared", *texts) if "ada-0" in line or "bo-0" in line]
    assert [("ada-0" in line, warning in line) for line in warnings] == ([(True, True)] if warning else [])
    assert warnings == text_snapshot


def test_an_undialable_address_from_a_manifest_gets_a_warning(tmp_path, text_snapshot):
    manifest = party("ada", join={"addresses": ["0.0.0.0:4001"]})
    texts = [Party(tmp_path / "ada", SharedChain(), manifest).card().text()]
    texts.append(Party(tmp_path / "bo", SharedChain(), party("bo")).card().text())
    (warning,) = [line for line in warnings_of("bootstrap", "shared", *texts) if "0.0.0.0:4001" in line]
    assert "ada-0" in warning
    assert warning == text_snapshot


@pytest.mark.parametrize(
    "template",
    ["Here is my card: {}.", "({})", "<{}>", "*{}*", "$ {}", "{}\n\nBest regards\nAda", "{0}\n> {0}", "_{}_\u200b"],
)
def test_cards_and_invitations_are_found_in_surrounding_text(template):
    text = card("ada")["card"]
    assert load_card(template.format("\n".join(textwrap.wrap(text, 70)))) == load_card(text)
    invitation = Invitation(world_id="shared", genesis_hash="0" * 64, peers=["ada.example:4001"])
    assert read_invitation(template.format(invitation.text()), field="INVITATION") == invitation


def test_a_reply_that_quotes_another_card_is_refused(text_snapshot):
    own, quoted = card("ada")["card"], card("bo")["card"]
    with pytest.raises(InvalidField) as ambiguous:
        read_card(f"Mine: {own}\n> {quoted}", field="CARD")
    with pytest.raises(InvalidField) as truncated:
        read_card(f"Mine: {own[:-9]}\n> {quoted}", field="CARD")
    assert [ambiguous.value.message, truncated.value.message] == text_snapshot


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_card_is_read_when_wrapped_quoted_or_reencoded(encoding, tmp_path):
    text = card("ada")["card"]
    (tmp_path / "mail").write_bytes("".join(f"> {line}\r\n" for line in textwrap.wrap(text, 70)).encode(encoding))
    assert load_card("mail") == load_card(text) == load_card("ada.card")


def test_truncated_or_modified_card_is_refused(text_snapshot):
    text = card("ada", "--address", "ada.example:4001")["card"]
    whole, other = read_card(text, field=""), read_card(card("bo")["card"], field="")
    member = whole.members[0]
    messages = {}
    for case, wrong in {
        "last character missing": text[:-1],
        "truncated": text[:200],
        "weight changed": dataclasses.replace(whole, members=(dataclasses.replace(member, weight=9),)).text(),
        "signature missing": dataclasses.replace(whole, signatures=whole.signatures[:-1]).text(),
        "two parties": dataclasses.replace(whole, members=(member, *other.members)).text(),
        "invitation": "aw1abc",
    }.items():
        with pytest.raises(InvalidField) as caught:
            read_card(wrong, field="CARD")
        messages[case] = caught.value.message
    assert messages == text_snapshot


VALUES = st.recursive(
    st.integers(0, 9) | st.binary(max_size=40) | st.text(max_size=9), lambda more: st.lists(more, max_size=3)
)


@given(VALUES)
def test_arbitrary_token_content_raises_invalid_field(value):
    assert encode_value(value)
    with pytest.raises(InvalidField):
        read_card(party_cards._encode_token(party_cards.CARD, value), field="CARD")
    with pytest.raises(InvalidField):
        read_invitation(party_cards._encode_token(party_cards.INVITATION, [value, value, [value]]), field="INVITATION")


def test_bootstrap_without_a_local_party_writes_a_genesis_to_sign(tmp_path, monkeypatch, text_snapshot):
    for name in ("ada", "bo", "cy"):
        card(name, "--address", f"{name}.example:4001")
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "laptop"))
    assert error_of("bootstrap", "shared", "ada.card", "ada.card") == text_snapshot
    assert error_of("bootstrap", "shared", "ada.card") == text_snapshot
    output = run("bootstrap", "shared", "ada.card", "bo.card", "cy.card").output
    assert "fourth" in output
    for name in ("ada", "bo", "ada"):
        key = tmp_path / "home" / "agentworld" / name / "keys" / f"{name}-governance" / "g1.pem"
        assert run("governance", "sign", "genesis.cbor", "--key", key).exit_code == 0
    assert not read_draft((tmp_path / "genesis.cbor").read_bytes(), file="").lacks()


def test_bootstrap_is_refused_if_no_party_has_an_address(text_snapshot):
    assert error_of("bootstrap", "shared", card("ada")["card"], card("bo")["card"]) == text_snapshot


def test_join_reports_unreachable_peers_invalid_invitations_and_ambiguous_parties(monkeypatch, text_snapshot):
    card("ada")
    monkeypatch.setattr(shared_genesis, "RESPONSE_TIMEOUT_SECONDS", 0.3)
    nowhere = Invitation(world_id="shared", genesis_hash="0" * 64, peers=[f"127.0.0.1:{free_port()}"]).text()
    assert "127.0.0.1" in refused("join", nowhere, exit_code=NO_ANSWER)
    assert error_of("join", nowhere[:-3]).replace(nowhere[:-3], "<invitation>") == text_snapshot
    card("bo")
    assert "ada, bo" in refused("join", nowhere)


@pytest.mark.quick
def test_joining_again_points_to_the_existing_party_and_creates_no_second_one(tmp_path, monkeypatch):
    monkeypatch.setattr(shared_genesis, "RESPONSE_TIMEOUT_SECONDS", 0.3)
    shared = SharedWorld(tmp_path / "home" / "agentworld", ("ada", "bo"))
    shutil.rmtree(shared["bo"].home.folder)
    shared["ada"].home.save_manifests([party("ada")])
    for pinned in (shared.pinned, genesis_hash(strip_signatures(shared.genesis))):
        again = Invitation(world_id="aurora", genesis_hash=pinned, peers=[f"127.0.0.1:{free_port()}"]).text()
        assert "agentworld up ada" in refused("join", f"\u201cagentworld join {again}\u201d")
    assert [folder.name for folder in (tmp_path / "home" / "agentworld").glob("[!.]*")] == ["ada"]


@pytest.mark.quick
@pytest.mark.parametrize("has_own_keys", [True, False])
def test_a_founder_that_returns_with_rotated_keys_is_not_told_to_replace_itself(tmp_path, monkeypatch, has_own_keys):
    shared = SharedWorld(tmp_path / "lost")
    for key in ("di-0", "di-governance"):
        shared["di"].home.make_key(key, 2, asked=2)
    if has_own_keys:
        shutil.copytree(shared["di"].home.folder / "keys", tmp_path / "home" / "agentworld" / "di" / "keys")

    async def answer_with_genesis(*_arguments: object) -> Draft:
        return Draft(document=shared.genesis)

    monkeypatch.setattr(shared_genesis.GenesisExchange, "fetch_draft", answer_with_genesis)
    monkeypatch.setattr("agentworld_cli.commands.join.up", lambda **_options: None)
    invitation = Invitation(world_id="aurora", genesis_hash=shared.pinned, peers=[f"127.0.0.1:{free_port()}"])
    result = run("join", invitation.text(), "--as", "di", "--detach")
    assert result.exit_code == 0, result.output
    assert ("--replace" in result.output, "prepare admit" in result.output) == (not has_own_keys, not has_own_keys)


def test_founders_with_the_same_address_get_a_warning(tmp_path, monkeypatch, text_snapshot):
    texts = [card(name, "--address", "127.0.0.1:4001")["card"] for name in ("ada", "bo")]
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "laptop"))
    warnings = [line for line in warnings_of("bootstrap", "shared", *texts) if "127.0.0.1:4001" in line]
    assert warnings
    assert warnings == text_snapshot


@pytest.mark.long
def test_join_gives_up_after_its_default_timeout(silent_address):
    card("ada")
    invitation = Invitation(world_id="shared", genesis_hash="0" * 64, peers=[silent_address]).text()
    assert silent_address in refused("join", invitation, exit_code=NO_ANSWER)
