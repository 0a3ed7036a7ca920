"""A node's key directory: reloading without a restart, choosing a valid key, and tolerating damaged files."""

import dataclasses
import errno
from pathlib import Path

import pytest

from agentworld_core.membership.directory import with_keys
from agentworld_core.membership.revocation import RevocationSet
from agentworld_core.messages import Directory, KeyEntry
from agentworld_core.signing import Ed25519Signer
from agentworld_node.keyring import KeyDir, NodeKeyring
from tests.unit.core.membership.worlds import first_directory, statement

pytestmark = pytest.mark.quick


ONE, TWO = Ed25519Signer(b"\x01" * 32), Ed25519Signer(b"\x02" * 32)


def entry(signer: Ed25519Signer, generation: int) -> KeyEntry:
    return KeyEntry(signer.key_id, signer.public_key, generation)


def keyring_of(folder: Path, trusted: list[KeyEntry]) -> NodeKeyring:
    """Return the keyring of member a. Its membership directory always lists the current content of ``trusted``."""

    def directory_at(_: int) -> Directory:
        current = first_directory({"a": 1})
        return dataclasses.replace(current, members=with_keys(current, "a", trusted))

    return NodeKeyring(node_id="a", folder=KeyDir(folder), revocations=RevocationSet(), directory_at=directory_at)


def write_keys(folder: Path, *signers: Ed25519Signer, active: str) -> None:
    for generation, signer in enumerate(signers, 1):
        (folder / f"g{generation}.pem").write_bytes(signer.pem())
    (folder / "active").write_text(active)


def signs(keyring: NodeKeyring) -> str | None:
    signer = keyring.signer_at(1)
    return None if signer is None else signer.key_id


def test_active_key_is_chosen_and_a_new_key_is_loaded_on_reload(tmp_path):
    write_keys(tmp_path, ONE, active=ONE.key_id + "\n")
    folder = KeyDir(tmp_path)
    both = [entry(ONE, 1), entry(TWO, 2)]
    assert folder.choose(both).key_id == ONE.key_id
    assert not folder.reload()
    (tmp_path / "g2.pem").write_bytes(TWO.pem())
    assert folder.reload()
    assert folder.keys.active_key_id == ONE.key_id
    (tmp_path / "active").write_text(TWO.key_id)
    assert folder.reload()
    assert folder.choose(both).key_id == TWO.key_id


def test_untrusted_or_revoked_active_key_falls_back_to_a_valid_key(tmp_path):
    write_keys(tmp_path, ONE, TWO, active=TWO.key_id)
    folder = KeyDir(tmp_path)
    assert folder.choose([entry(ONE, 1)]).key_id == ONE.key_id
    assert folder.choose([entry(ONE, 1), entry(TWO, 2)], revoked={TWO.key_id}).key_id == ONE.key_id
    assert folder.choose([entry(ONE, 1)], revoked={ONE.key_id}) is None
    assert folder.choose([]) is None


def test_rekey_replaces_a_node_with_a_valid_key_unless_it_has_a_new_key(tmp_path):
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


def test_invalid_key_file_is_reported_and_other_keys_stay_usable(tmp_path):
    (tmp_path / "g1.pem").write_bytes(ONE.pem())
    (tmp_path / "g2.pem").write_bytes(b"not a key")
    (tmp_path / "active").write_text("f" * 32)
    folder = KeyDir(tmp_path)
    assert list(folder.keys.signers) == [ONE.key_id]
    assert any("g2.pem" in problem for problem in folder.keys.problems)
    assert any("active" in problem for problem in folder.keys.problems)


@pytest.mark.parametrize("method", ["iterdir", "read_bytes", "read_text"])
def test_loaded_keys_survive_a_transient_read_error(tmp_path, monkeypatch, method):
    write_keys(tmp_path, ONE, active=ONE.key_id)
    folder = KeyDir(tmp_path)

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
def test_valid_key_stays_in_memory_when_its_file_is_deleted(tmp_path, left):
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


def test_key_deleted_by_a_rotation_is_kept_without_warning_until_revoked(tmp_path):
    write_keys(tmp_path, ONE, active=ONE.key_id)
    keyring = keyring_of(tmp_path, [entry(ONE, 1)])
    (tmp_path / "g1.pem").unlink()
    (tmp_path / "g2.pem").write_bytes(TWO.pem())
    (tmp_path / "active").write_text(TWO.key_id)
    keyring.reload(1)
    assert (signs(keyring), keyring.folder.keys.problems) == (ONE.key_id, ()), "this node is behind"
    keyring.revocations.add(statement(ONE.key_id))
    assert signs(keyring) is None, "a revocation applies before the next reload"
    keyring.reload(1)
    assert [*keyring.folder.keys.signers] == [TWO.key_id]


@pytest.mark.slow
def test_missing_key_directory_gives_no_keys_and_reports_a_problem(tmp_path):
    folder = KeyDir(tmp_path / "absent")
    assert folder.keys.signers == {}
    assert folder.keys.problems
    assert KeyDir(None).choose([entry(ONE, 1)]) is None
