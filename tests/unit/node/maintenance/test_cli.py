"""The text output, the JSON output and the exit codes of ``agentworld store``."""

from __future__ import annotations

import json
import shlex
from pathlib import Path

import pytest
from typer.testing import CliRunner, Result

from agentworld_core.ledger.genesis import genesis_hash
from agentworld_node.cli.app import FAILED, NOT_VERIFIED, USAGE, app
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.storage.world_file import WorldFile
from tests.unit.core.ledger.chains import Chain
from tests.unit.node.maintenance.data_dirs import needed_blobs
from tests.unit.node.storage.damage import lose_blob


def invoke(*words: object) -> Result:
    return CliRunner().invoke(app, ["store", *(str(word) for word in words)])


def test_check_reports_damage_and_suggests_a_repair_command_that_fixes_it(folder: Path, chain: Chain) -> None:
    lost = needed_blobs(chain, 4)["receipts"]
    lose_blob(folder, lost)
    result = invoke("check", "--data", folder)
    assert (result.exit_code, lost in result.output) == (NOT_VERIFIED, True)
    next_step = shlex.split(result.output.partition("mend it: agentworld store ")[2])
    told = json.loads(invoke("check", "--data", folder, "-o", "json").output)
    assert told["findings"] == [{"hash": lost, "problem": "missing", "kind": "receipts", "height": 4}]
    result = invoke(*next_step, "-o", "json")
    assert (result.exit_code, json.loads(result.output)["mended"]) == (0, {"execution": 1})
    result = invoke("check", "--data", folder)
    assert (result.exit_code, "nothing is damaged, nothing is missing" in result.output) == (0, True)


def test_repair_lists_unrepairable_damage_with_remedies(folder: Path, chain: Chain) -> None:
    lost = needed_blobs(chain, 4)["journal"]
    for name in (lost, genesis_hash(chain.genesis)):
        lose_blob(folder, name)
    (folder / "pool.cbor").write_bytes(b"garbage")
    result = invoke("repair", "--data", folder)
    assert result.exit_code == NOT_VERIFIED
    assert all(word in result.output for word in (lost, "--genesis-file", "waiting actions"))
    (folder / "votes.sqlite").unlink()
    result = invoke("repair", "--data", folder)
    assert (result.exit_code, "--votes-lost" in result.output) == (NOT_VERIFIED, True)


def test_gc_reports_the_freed_space_and_fails_if_it_stays_over_the_limit(folder: Path) -> None:
    with WorldFile(folder / "world.sqlite") as world:
        world.put([b"nobody's"])
    assert "would be removed" in invoke("gc", "--data", folder, "--dry-run").output
    told = json.loads(invoke("gc", "--data", folder, "--quarantine", "-o", "json").output)
    assert told["removed"] == {"blobs": 1, "bytes": 8}
    result = invoke("gc", "--data", folder, "--max-bytes", 1)
    assert (result.exit_code, "over the limit" in result.output) == (FAILED, True)


def test_pins_are_added_listed_and_removed(folder: Path) -> None:
    assert "nothing is pinned" in invoke("pins", "list", "--data", folder).output
    assert "block 12" in invoke("pins", "add", 12, "--data", folder, "--note", "audit [2026]").output
    assert "audit [2026]" in invoke("pins", "list", "--data", folder).output
    (pin,) = json.loads(invoke("pins", "list", "--data", folder, "-o", "json").output)
    assert (pin["kind"], pin["height"], pin["note"]) == ("block", 12, "audit [2026]")
    assert "snapshot of this block is no longer stored" in invoke("pins", "add", 3, "--data", folder).output
    assert "no longer pinned" in invoke("pins", "remove", pin["hash"], "--data", folder).output


def test_copy_works_while_the_node_runs_but_check_repair_and_gc_do_not(
    folder: Path, tmp_path: Path, chain: Chain
) -> None:
    ledger = Ledger.open(folder, chain.genesis)
    for command in ("check", "repair", "gc"):
        result = invoke(command, "--data", folder)
        assert (result.exit_code, "another process uses this data folder" in result.output) == (FAILED, True)
    told = json.loads(invoke("copy", tmp_path / "copy", "--data", folder, "-o", "json").output)
    ledger.close()
    assert told["bytes"] > 50_000
    assert invoke("check", "--data", tmp_path / "copy").exit_code == 0


@pytest.mark.parametrize(
    "command", [["check"], ["repair"], ["gc"], ["copy", "/nowhere"], ["pins", "list"], ["pins", "add", "1"]]
)
def test_every_command_refuses_a_directory_that_is_not_a_data_directory(tmp_path: Path, command: list[str]) -> None:
    result = invoke(*command, "--data", tmp_path)
    assert (result.exit_code, "is not the data folder of a node" in result.output) == (FAILED, True)
    assert list(tmp_path.iterdir()) == []
    assert invoke(*command).exit_code == USAGE
