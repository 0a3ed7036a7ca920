"""MCP tokens from a directory with one file per agent."""

import pytest

from agentworld_client.mcp.token_directory import RELOAD_MS, TokenDirectory
from agentworld_core.errors import InvalidField

pytestmark = pytest.mark.quick


ADA, BOB = "a" * 32, "b" * 32


def test_deleting_a_file_revokes_one_token_and_is_logged_once(tmp_path, caplog):
    (tmp_path / "ada").write_text(ADA)
    (tmp_path / "bob").write_text(BOB)
    tokens = TokenDirectory(tmp_path, ["ada", "bob"], now_ms=0)
    assert tokens.find_agent(ADA, now_ms=0) == "ada"
    (tmp_path / "ada").unlink()
    assert tokens.find_agent(ADA, now_ms=RELOAD_MS) is None
    assert tokens.find_agent(BOB, now_ms=2 * RELOAD_MS) == "bob"
    assert len(caplog.records) == 1


def test_shared_token_works_for_no_agent(tmp_path, caplog):
    (tmp_path / "ada").write_text(ADA)
    tokens = TokenDirectory(tmp_path, ["ada", "bob"], now_ms=0)
    (tmp_path / "bob").write_text(ADA)
    assert tokens.find_agent(ADA, now_ms=RELOAD_MS) is None
    assert "ada, bob have the same token" in caplog.text
    assert ADA not in caplog.text


def test_directory_without_a_usable_token_is_an_error(tmp_path):
    with pytest.raises(InvalidField, match=r"--tokens: cannot read .*/ada"):
        TokenDirectory(tmp_path, ["ada"], now_ms=0)
