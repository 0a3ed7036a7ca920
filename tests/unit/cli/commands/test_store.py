"""The text output, the JSON output and the exit codes of ``agentworld store``."""

import json
import re
import shlex

import pytest
from typer.testing import CliRunner, Result

from agentworld_cli.app import FAILED, NOT_VERIFIED, USAGE, app
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.storage.errors import DataDirLocked
from agentworld_node.storage.world_file import WorldFile
from tests.unit.node.maintenance.conftest import chain, folder, made_folder
from tests.unit.node.maintenance.data_dirs import needed_blobs
from tests.unit.node.storage.damage import lose_blob

pytestmark = pytest.mark.quick


__all__ = ["chain", "folder", "made_folder"]


def invoke(*words: object) -> Result:
    return CliRunner().invoke(app, ["store", *(str(word) for word in words)])


def wording(result: Result) -> str:
    """Return a command's output on one line, without table borders and with placeholders for hashes and numbers."""
    text = re.sub(r"[\u2500-\u257f]", " ", result.output)
    return " ".join(re.sub(r"\b[0-9a-f]{12,}|\d[\d.,]*", "N", text).split())


def error_code(*words: object) -> str:
    """Run a command that must fail, and return the code of its error."""
    result = invoke(*words, "-o", "json")
    assert result.exit_code == FAILED
    return json.loads(result.output)["error"]["code"]


@pytest.mark.slow
def test_check_reports_damage_and_suggests_a_repair_command_that_fixes_it(folder, chain, text_snapshot):
    lost = needed_blobs(chain, 4)["receipts"]
    lose_blob(folder, lost)
    result = invoke("check", "--node-data", folder)
    assert (result.exit_code, lost in result.output) == (NOT_VERIFIED, True)
    next_step = shlex.split(result.output.rpartition("agentworld store ")[2])
    told = json.loads(invoke("check", "--node-data", folder, "-o", "json").output)
    assert told["findings"] == [{"hash": lost, "problem": "missing", "kind": "receipts", "height": 4}]
    result = invoke(*next_step, "-o", "json")
    assert (result.exit_code, json.loads(result.output)["mended"]) == (0, {"execution": 1})
    result = invoke("check", "--node-data", folder)
    assert result.exit_code == 0
    assert result.output.splitlines()[-1] == text_snapshot


def test_repair_lists_unrepairable_damage_with_remedies(folder, chain):
    lost = needed_blobs(chain, 4)["journal"]
    for name in (lost, genesis_hash(chain.genesis)):
        lose_blob(folder, name)
    (folder / "pool.cbor").write_bytes(b"garbage")
    result = invoke("repair", "--node-data", folder)
    assert result.exit_code == NOT_VERIFIED
    assert all(word in result.output for word in (lost, "--genesis-file", "pool.cbor"))
    (folder / "votes.sqlite").unlink()
    result = invoke("repair", "--node-data", folder)
    assert (result.exit_code, "--votes-lost" in result.output) == (NOT_VERIFIED, True)


def test_gc_reports_the_freed_space_and_fails_if_it_stays_over_the_limit(folder, text_snapshot):
    with WorldFile(folder / "world.sqlite") as world:
        world.put([b"nobody's"])
    assert wording(invoke("gc", "--node-data", folder, "--dry-run")) == text_snapshot(name="dry run")
    told = json.loads(invoke("gc", "--node-data", folder, "-o", "json").output)
    assert told["removed"] == {"blobs": 1, "bytes": 8}
    result = invoke("gc", "--node-data", folder, "--max-bytes", 1)
    assert result.exit_code == FAILED
    assert wording(result) == text_snapshot(name="over the limit")


def test_pins_are_added_listed_and_removed(folder, text_snapshot):
    assert wording(invoke("pins", "list", "--node-data", folder)) == text_snapshot(name="no pins")
    assert "block 12" in invoke("pins", "add", 12, "--node-data", folder, "--note", "audit [2026]").output
    assert "audit [2026]" in invoke("pins", "list", "--node-data", folder).output
    (pin,) = json.loads(invoke("pins", "list", "--node-data", folder, "-o", "json").output)
    assert (pin["kind"], pin["height"], pin["note"]) == ("block", 12, "audit [2026]")
    assert wording(invoke("pins", "add", 3, "--node-data", folder)) == text_snapshot(name="snapshot no longer stored")
    assert wording(invoke("pins", "remove", pin["hash"], "--node-data", folder)) == text_snapshot(name="removed")


def test_copy_works_while_the_node_runs_but_check_repair_and_gc_do_not(folder, tmp_path, chain):
    ledger = Ledger.open(folder, chain.genesis)
    for command in ("check", "repair", "gc"):
        assert error_code(command, "--node-data", folder) == DataDirLocked.code
    told = json.loads(invoke("copy", tmp_path / "copy", "--node-data", folder, "-o", "json").output)
    ledger.close()
    assert told["bytes"] > 50_000
    assert invoke("check", "--node-data", tmp_path / "copy").exit_code == 0


@pytest.mark.parametrize(
    "command", [["check"], ["repair"], ["gc"], ["copy", "/nowhere"], ["pins", "list"], ["pins", "add", "1"]]
)
def test_every_command_refuses_a_directory_that_is_not_a_data_directory(tmp_path, command):
    result = invoke(*command, "--node-data", tmp_path)
    assert (result.exit_code, "--node-data" in result.output, "world.sqlite" in result.output) == (FAILED, True, True)
    assert error_code(*command, "--node-data", tmp_path) == "not_found"
    assert list(tmp_path.iterdir()) == []
    assert invoke(*command).exit_code == USAGE
