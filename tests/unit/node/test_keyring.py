"""A node's key directory: reloading without a restart, choosing a valid key, and tolerating damaged files."""

import dataclasses
import errno
from pathlib import Path

import pytest

from agentworld_core.membership.directory import with_keys
from agentworld_core.membership.revocation import RevocationSet
from agentworld_core.messages import Directory, KeyEntry
from agentworld_core.signing import Ed25519Signer
from agentworld_node.keyring import KeyFolder, NodeKeyring
from tests.unit.core.membership.worlds import first_directory, statement

ONE, TWO = Ed25519Signer(b"\x01" * 32), Ed25519Signer(b"\x02" * 32)


def entry(signer: Ed25519Signer, generation: int) -> KeyEntry:
    return KeyEntry(signer.key_id, signer.public_key, generation)


def keyring_of(folder: Path, trusted: list[KeyEntry]) -> NodeKeyring:
    """Return the keyring of member a. Its membership directory always lists the current content of ``trusted``."""

    def directory_at(_: int) -> Directory:
        current = first_directory({"a": 1})
        return dataclasses.replace(current, members=with_keys(current, "a", trusted))

    return NodeKeyring(node_id="a", folder=KeyFolder(folder), revocations=RevocationSet(), directory_at=directory_at)


def signs(keyring: NodeKeyring) -> str | None:
    signer = keyring.signer_at(1)
    return None if signer is None else signer.key_id


def test_the_active_key_signs_and_a_new_one_is_taken_up(tmp_path: Path):
    (tmp_path / "g1.pem").write_bytes(ONE.pem())
    (tmp_path / "active").write_text(ONE.key_id + "\n")
    folder = KeyFolder(tmp_path)
    both = [entry(ONE, 1), entry(TWO, 2)]
    chosen = folder.choose(both)
    assert chosen is not None
    assert chosen.key_id == ONE.key_id
    assert not folder.reload()
    (tmp_path / "g2.pem").write_bytes(TWO.pem())
    assert folder.reload()
    assert folder.keys.active_key_id == ONE.key_id
    (tmp_path / "active").write_text(TWO.key_id)
    assert folder.reload()
    chosen = folder.choose(both)
    assert chosen is not None
    assert chosen.key_id == TWO.key_id


def test_an_active_key_that_is_not_trusted_or_is_revoked_gives_way_to_one_that_counts(tmp_path: Path):
    (tmp_path / "g1.pem").write_bytes(ONE.pem())
    (tmp_path / "g2.pem").write_bytes(TWO.pem())
    (tmp_path / "active").write_text(TWO.key_id)
    folder = KeyFolder(tmp_path)
    only_old = folder.choose([entry(ONE, 1)])
    assert only_old is not None
    assert only_old.key_id == ONE.key_id
    spared = folder.choose([entry(ONE, 1), entry(TWO, 2)], revoked={TWO.key_id})
    assert spared is not None
    assert spared.key_id == ONE.key_id
    assert folder.choose([entry(ONE, 1)], revoked={ONE.key_id}) is None
    assert folder.choose([]) is None


def test_new_validators_replace_who_can_vote_but_not_who_has_got_a_key_for_that(tmp_path: Path):
    keyring = keyring_of(tmp_path, [entry(ONE, 1)])
    old = keyring.directory_at(1)
    renewal = dataclasses.replace(old, members=with_keys(old, "a", [entry(TWO, 2)]))
    assert not keyring.is_replaced_by(renewal, 1), "its key is lost"
    (tmp_path / "g1.pem").write_bytes(ONE.pem())
    keyring.folder.reload()
    assert keyring.is_replaced_by(renewal, 1)
    assert keyring.is_replaced_by(old, 1), "outvoted by others"
    (tmp_path / "g2.pem").write_bytes(TWO.pem())
    keyring.folder.reload()
    assert not keyring.is_replaced_by(renewal, 1), "it takes over the blocks of then, and has kept the older key"


def test_a_broken_key_file_is_reported_and_the_others_stay_usable(tmp_path: Path):
    (tmp_path / "g1.pem").write_bytes(ONE.pem())
    (tmp_path / "g2.pem").write_bytes(b"not a key")
    (tmp_path / "active").write_text("f" * 32)
    folder = KeyFolder(tmp_path)
    assert list(folder.keys.signers) == [ONE.key_id]
    assert any("g2.pem" in problem for problem in folder.keys.problems)
    assert any("active" in problem for problem in folder.keys.problems)


@pytest.mark.parametrize("method", ["iterdir", "read_bytes", "read_text"])
def test_keys_that_cannot_be_read_for_now_stay(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, method: str):
    (tmp_path / "g1.pem").write_bytes(ONE.pem())
    (tmp_path / "active").write_text(ONE.key_id)
    folder = KeyFolder(tmp_path)

    def refuse(*_: object, **__: object) -> None:
        raise OSError(errno.EMFILE, "Too many open files")

    with monkeypatch.context() as full:
        full.setattr(Path, method, refuse)
        assert not folder.reload()
    assert folder.choose([entry(ONE, 1)]) is not None
    assert "Too many open files" in str(folder.keys.problems)
    folder.reload()
    assert folder.keys.problems == ()


@pytest.mark.parametrize("left", ["an older key", "nothing", "no folder"])
def test_a_key_that_counts_is_not_lost_with_its_file_while_the_node_runs(tmp_path: Path, left: str):
    keys = tmp_path / "keys"
    keys.mkdir()
    (keys / "g2.pem").write_bytes(TWO.pem())
    (keys / "active").write_text(TWO.key_id)
    trusted = [entry(TWO, 2)]
    keyring = keyring_of(keys, trusted)
    (keys / "g2.pem").unlink()
    if left == "an older key":
        (keys / "g1.pem").write_bytes(ONE.pem())
        (keys / "active").write_text(ONE.key_id)
    elif left == "no folder":
        (keys / "active").unlink()
        keys.rmdir()
    for _ in range(2):
        keyring.reload(1)
        assert signs(keyring) == TWO.key_id
    assert any(TWO.key_id in problem and "generation 2" in problem for problem in keyring.folder.keys.problems)
    trusted[:] = [entry(ONE, 1)]
    keyring.reload(1)
    assert TWO.key_id not in keyring.folder.keys.signers, "what no node trusts goes"


def test_a_revoked_key_goes_with_its_file_and_the_end_of_a_rotation_is_no_problem(tmp_path: Path):
    (tmp_path / "g1.pem").write_bytes(ONE.pem())
    (tmp_path / "active").write_text(ONE.key_id)
    keyring = keyring_of(tmp_path, [entry(ONE, 1)])
    (tmp_path / "g1.pem").unlink()
    (tmp_path / "g2.pem").write_bytes(TWO.pem())
    (tmp_path / "active").write_text(TWO.key_id)
    keyring.reload(1)
    assert (signs(keyring), keyring.folder.keys.problems) == (ONE.key_id, ()), "this node is behind"
    keyring.revocations.add(statement(ONE.key_id))
    keyring.reload(1)
    assert [*keyring.folder.keys.signers] == [TWO.key_id]


@pytest.mark.slow
def test_a_missing_folder_is_no_keys_and_a_complaint(tmp_path: Path):
    folder = KeyFolder(tmp_path / "absent")
    assert folder.keys.signers == {}
    assert folder.keys.problems
    assert KeyFolder(None).choose([entry(ONE, 1)]) is None
