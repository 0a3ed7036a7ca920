"""Key files: never overwritten by accident, readable only by their owner, and rejected with helpful errors."""

import base64
import os
import traceback

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
)

from agentworld_client.identity.agent_keys import kept
from agentworld_client.keys import generate, load, save
from agentworld_core.codec import encode
from agentworld_core.errors import InvalidField, NotFound
from agentworld_core.ledger.fork_state import export_fork_state
from agentworld_core.ledger.solo import solo_genesis
from agentworld_core.messages import pieces_of
from agentworld_core.signing import Ed25519Signer
from agentworld_core.world.actions import sign_action
from tests.unit.core.ledger.chains import Chain, make_genesis
from tests.unit.core.world.agents import register

pytestmark = pytest.mark.quick


def test_saved_key_loads_and_is_readable_only_by_its_owner(tmp_path):
    signer, path = generate(), tmp_path / "deep" / "ada.pem"
    save(signer, path)
    assert load(path).key_id == signer.key_id
    assert os.stat(path).st_mode & 0o077 == 0
    assert [item.name for item in path.parent.iterdir()] == ["ada.pem"]


def test_key_file_is_not_overwritten_by_default(tmp_path, text_snapshot):
    first, second, path = generate(), generate(), tmp_path / "ada.pem"
    save(first, path)
    with pytest.raises(InvalidField) as caught:
        save(second, path)
    assert str(caught.value) == text_snapshot
    assert load(path).key_id == first.key_id
    save(second, path, overwrite=True)
    assert load(path).key_id == second.key_id
    assert len(list(tmp_path.iterdir())) == 1


def test_save_syncs_the_directory_after_creating_the_file(tmp_path, monkeypatch):
    names: list[list[str]] = []
    monkeypatch.setattr("agentworld_util.files.sync_directory", lambda folder: names.append(os.listdir(folder)))
    save(generate(), tmp_path / "ada.pem")
    assert "ada.pem" in names[-1]


def test_unwritable_path_is_reported(tmp_path, text_snapshot):
    (tmp_path / "file").write_text("")
    with pytest.raises(InvalidField, match=r"file.ada\.pem"):
        save(generate(), tmp_path / "file" / "ada.pem")
    (tmp_path / "folder").mkdir()
    with pytest.raises(InvalidField) as caught:
        save(generate(), tmp_path / "folder", overwrite=True)
    assert caught.value.message.partition(":")[0] == text_snapshot


def forms(signer: Ed25519Signer) -> dict[str, bytes]:
    """Return the key in the encodings that other programs and editors produce."""
    key = Ed25519PrivateKey.from_private_bytes(signer.seed)
    der = key.private_bytes(Encoding.DER, PrivateFormat.PKCS8, NoEncryption())
    openssh = key.private_bytes(Encoding.PEM, PrivateFormat.OpenSSH, NoEncryption())
    return {
        "UTF-16": signer.pem().decode().encode("utf-16"),
        "CRLF": signer.pem().replace(b"\n", b"\r\n"),
        "DER": der,
        "OpenSSH": openssh,
        "base64": base64.b64encode(der),
        "blank lines": signer.pem().replace(b"\n", b"\n\n \n"),
        "indented": b"  " + signer.pem().replace(b"\n", b"\n  "),
        "OpenSSH from Notepad": b"\xef\xbb\xbf" + openssh.replace(b"\n", b"\r\n").strip(),
        "base64 from PowerShell": base64.encodebytes(der).decode().encode("utf-16"),
        "both halves": base64.b64encode(signer.seed + signer.public_key),
    }


def test_an_endless_file_is_not_read_as_a_key():
    with pytest.raises(InvalidField, match="/dev/zero: is larger than 65536 bytes"):
        load("/dev/zero")


def test_other_key_encodings_are_accepted(tmp_path):
    signer = generate()
    for name, data in forms(signer).items():
        (tmp_path / name).write_bytes(data)
        assert load(str(tmp_path / name)).key_id == signer.key_id, name


def test_unusable_key_file_is_rejected_with_a_specific_remedy(tmp_path, text_snapshot):
    signer, path = generate(), tmp_path / "my key"
    key, locked = Ed25519PrivateKey.from_private_bytes(signer.seed), BestAvailableEncryption(b"secret")
    public = key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    cases = {
        "encrypted": key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, locked),
        "public": public,
        "public-base64": public.splitlines()[1],
        "raw-base64": base64.b64encode(signer.seed),
        "unrelated halves": base64.b64encode(signer.seed + generate().public_key),
        "binary": b"\xff" * 32,
        "truncated": signer.pem()[:60],
        "corrupt": signer.pem().replace(b"MC4C", b"MC4D"),
        "two-keys": signer.pem() + generate().pem(),
        "empty": b"",
    }
    messages = {}
    for name, data in cases.items():
        path.write_bytes(data)
        with pytest.raises(InvalidField) as caught:
            load(path)
        messages[name] = str(caught.value)
        assert signer.pem().decode().split("\n")[1][-30:] not in "".join(traceback.format_exception(caught.value))
    assert f"openssl pkey -in '{path}'" in messages["encrypted"]
    assert messages == text_snapshot


def test_missing_or_invalid_key_file_is_reported(tmp_path, text_snapshot):
    with pytest.raises(NotFound) as caught:
        load(tmp_path / "none")
    assert str(caught.value) == text_snapshot
    (tmp_path / "garbage").write_bytes(b"garbage")
    with pytest.raises(InvalidField, match="garbage"):
        load(tmp_path / "garbage")
    with pytest.raises(InvalidField) as unreadable:
        load(tmp_path)
    assert unreadable.value.message.partition(":")[0] == text_snapshot


@pytest.mark.slow
def test_agent_inherited_by_a_fork_reuses_its_stored_key(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    before, chain = make_genesis(), Chain()
    ada = kept("ada", before)
    chain.commit(sign_action(register("ada"), ada), register("bob"))
    after = solo_genesis(
        "other",
        ada,
        ada,
        parameters=before.parameters,
        created_at_ms=1,
        modules=pieces_of(encode(export_fork_state(chain.state))),
    )
    kept("bob", before)  # differs from the key that Bob registered with
    assert kept("ada", after).key_id == ada.key_id == kept("ada", after).key_id
    assert kept("bob", after).key_id != kept("bob", before).key_id
