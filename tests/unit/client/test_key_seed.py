"""Agent keys that derive from a seed file."""

import pytest

from agentworld_client.identity.agent_keys import SEED_VARIABLE, derive_key
from agentworld_core.errors import InvalidField
from agentworld_core.signing import Ed25519Signer
from agentworld_util.secret_files import read_secret

SEED = "a" * 64


def test_derived_keys_never_change_and_differ_by_agent():
    from_openssl = Ed25519Signer(bytes.fromhex("2bce560fba7eb1919237270fcf9f299d11e41d19fea6a672fc0f86506ade4cd4"))
    assert derive_key(SEED, "ada").key_id == from_openssl.key_id != derive_key(SEED, "bob").key_id


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("line_end", ["", "\n", "\r\n"])
def test_line_ending_and_encoding_are_not_part_of_the_seed(tmp_path, line_end, encoding):
    (tmp_path / "seed").write_bytes(f"{SEED}{line_end}".encode(encoding))
    assert read_secret(tmp_path / "seed", field=SEED_VARIABLE) == SEED


@pytest.mark.parametrize("data", [None, b"", b"aaaaaaaa", SEED.encode() + b"\xff", b"a" * 5000], ids=range(5))
def test_unusable_seed_file_is_named_without_its_content(tmp_path, data):
    if data is not None:
        (tmp_path / "seed").write_bytes(data)
    with pytest.raises(InvalidField, match=f"{SEED_VARIABLE}: .*/seed") as raised:
        read_secret(tmp_path / "seed", field=SEED_VARIABLE)
    assert "aaaaaaaa" not in str(raised.value)
