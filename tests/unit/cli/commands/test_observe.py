"""Errors of ``agentworld observe`` name the option that the user typed."""

import errno
import os

import pytest
from typer.testing import CliRunner

from agentworld_cli.app import app

pytestmark = pytest.mark.quick


def test_missing_genesis_file_error_names_the_option(tmp_path, text_snapshot):
    missing = tmp_path / "genesis.cbor"
    typed = ["--world", "aurora", "--genesis-hash", "ab" * 32, "--peer", "127.0.0.1:1", "--genesis-file", str(missing)]
    result = CliRunner().invoke(app, ["observe", *typed, "--node-data", str(tmp_path / "data")])
    assert result.exit_code == 1
    says = " ".join(result.stderr.split())
    assert "--genesis-file" in says
    assert says.replace(os.strerror(errno.ENOENT), "<ENOENT>") == text_snapshot
