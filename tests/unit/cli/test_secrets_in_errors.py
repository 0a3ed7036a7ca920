"""Error messages end up in logs and bug reports, so they never show a password or the secret of a share link."""

import subprocess
import sys

import pytest
from typer.testing import CliRunner

from agentworld_cli.app import app
from agentworld_cli.formats import Output
from agentworld_cli.output import print_error
from agentworld_core.errors import InvalidField
from agentworld_util.redaction import without_credentials

LINK = "https://127.0.0.1:1/invite/SECRET.fingerprint"
WITH_PASSWORD = "http://ada:SECRET@127.0.0.1:1"


@pytest.mark.parametrize("output", ["table", "json"])
@pytest.mark.parametrize("address", [LINK, WITH_PASSWORD])
def test_local_only_command_redacts_the_secret_of_a_remote_address(address, output, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    result = CliRunner().invoke(app, ["time", "pause", "-g", address, "-o", output])
    assert "127.0.0.1:1" in result.stderr
    assert "SECRET" not in result.stderr


@pytest.mark.parametrize("output", list(Output))
def test_secrets_are_redacted_in_every_part_of_an_error(output, capsys):
    print_error(
        InvalidField(f"{LINK} is old", field="WORLD", value=LINK, remedy=f"try '{WITH_PASSWORD}' ~/invite/ada.card"),
        output,
    )
    printed = capsys.readouterr().err
    assert "SECRET" not in printed
    assert all(text in printed for text in (" is old", "try 'http://127.0.0.1:1' ~/invite/ada.card"))


def test_every_address_of_a_list_is_redacted():
    shown = without_credentials(f"{WITH_PASSWORD},{LINK},{WITH_PASSWORD}")
    assert shown == "http://127.0.0.1:1,https://127.0.0.1:1/invite/…,http://127.0.0.1:1"


@pytest.mark.parametrize(
    "words",
    [[LINK], ["version", LINK], ["governance", LINK], ["verify", "--to", WITH_PASSWORD], ["version", "-o", LINK]],
    ids=["as command", "extra argument", "as subcommand", "as number", "as choice"],
)
def test_a_usage_error_hides_the_secret_of_a_misplaced_address(words):
    result = CliRunner().invoke(app, words)
    assert result.exit_code == 2
    assert ("'--to'" if "--to" in words else "127.0.0.1:1") in result.stderr  # a bad number is not quoted
    assert "SECRET" not in result.stderr


def test_an_error_can_be_printed_by_a_python_without_ssl():
    program = """
import sys
sys.modules["_ssl"] = None
from agentworld_cli.error_handler import guarded
guarded(lambda: __import__("ssl"))
"""
    words = [sys.executable, "-c", program]
    ended = subprocess.run(words, check=False, capture_output=True, text=True, timeout=120)
    assert ("_ssl" in ended.stderr, "Traceback" in ended.stderr) == (True, False)
