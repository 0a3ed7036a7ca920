"""``verify``, ``inspect``, ``diff``, ``export``, ``import`` and ``compare`` on data directories, without a node."""

import asyncio
import dataclasses
import json
from pathlib import Path
from typing import Any

import pytest
from typer.testing import Result

from agentworld_cli.app import FAILED, NO_ANSWER, NOT_VERIFIED, USAGE
from agentworld_core.codec import encode
from agentworld_core.ledger.block import block_hash_of
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_node.ledger.blocks import GENESIS, put_bundle
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.storage.errors import BlobCorrupt
from agentworld_node.storage.world_file import WorldFile
from tests.unit.cli.test_cli import invoke
from tests.unit.client.chain_source import a_chain, forged
from tests.unit.core.ledger.chains import Chain, with_fields
from tests.unit.core.world.agents import action
from tests.unit.node.storage.damage import flip_blob


def fill(folder: Path, chain: Chain) -> Path:
    async def work() -> None:
        ledger = Ledger.open(folder, chain.genesis)
        for bundle in chain.bundles:
            assert await ledger.apply(bundle)
            await ledger.wait_until_idle()
        ledger.close()

    asyncio.run(work())
    return folder


@pytest.fixture(scope="module")
def chain() -> Chain:
    return a_chain()


@pytest.fixture(scope="module")
def data(chain: Chain, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the data directory of a stopped node. Tests share it and must not modify it."""
    return fill(tmp_path_factory.mktemp("node") / "data", chain)


@pytest.fixture(scope="module")
def forked(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the data directory of a node that has a different block 8."""
    other = a_chain(last=[action("ada", "agent.move", {"to": [3, 3]}, 4)])
    return fill(tmp_path_factory.mktemp("fork") / "data", other)


def contents(folder: Path) -> dict[str, bytes]:
    return {str(path.relative_to(folder)): path.read_bytes() for path in sorted(folder.rglob("*")) if path.is_file()}


def document(result: Result) -> Any:
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


def write_data_dir(folder: Path, chain: Chain, bundles: list[Any], blobs: dict[str, bytes] | None = None) -> Path:
    """Write a data directory with the given blocks, without validating them."""
    folder.mkdir(exist_ok=True)
    with WorldFile(folder / "world.sqlite") as world:
        world.put([encode(chain.genesis), *chain.blobs.values(), *(blobs or {}).values()])
        world.set_facts(**{GENESIS: genesis_hash(chain.genesis)})
        for bundle in bundles:
            put_bundle(world, bundle)
    return folder


class TestVerify:
    @pytest.mark.parametrize("words", [(), ("--replay",), ("--no-replay",)])
    def test_data_directory_is_verified_without_being_modified(self, data, chain, words):
        before = contents(data)
        report = document(invoke("verify", data, *words, "--genesis-hash", genesis_hash(chain.genesis), "-o", "json"))
        assert (report["height"], report["state_root"]) == (8, chain.state.state_root)
        assert report["replayed"] == ("--no-replay" not in words)
        assert contents(data) == before

    def test_height_range_limits_the_verification(self, data, chain):
        report = document(invoke("verify", data, "--from", 5, "--to", 7, "-o", "json"))
        assert (report["from_height"], report["height"]) == (4, 7)
        assert report["state_root"] == chain.bundles[6].block.state_root
        assert "4 to 7" in invoke("verify", data, "--from", 5, "--to", 7).stdout
        assert invoke("verify", data, "--to", 9).exit_code == NO_ANSWER
        assert invoke("verify", data, "--from", 7, "--to", 6).exit_code == FAILED
        assert invoke("verify", data, "--from", 0).exit_code == USAGE
        assert invoke("verify", data, "--genesis-hash", "abc").exit_code == USAGE

    def test_wrong_genesis_exits_with_4(self, data):
        result = invoke("verify", data, "--genesis-hash", "a" * 64, "-o", "json")
        assert result.exit_code == NOT_VERIFIED
        error = json.loads(result.stderr)["error"]
        assert (error["height"], error["place"]) == (0, "genesis")
        assert invoke("inspect", "block", 1, "--source", data, "--genesis-hash", "b" * 64).exit_code == NOT_VERIFIED

    def test_tampered_block_exits_with_4_and_reports_height_and_field(self, tmp_path, chain):
        folder = write_data_dir(tmp_path, chain, [*chain.bundles[:4], with_fields(chain.bundles[4], "block", tick=9)])
        result = invoke("verify", folder, "-o", "json")
        error = json.loads(result.stderr)["error"]
        assert (result.exit_code, error["height"]) == (NOT_VERIFIED, 5)
        assert error["place"] == "certificate.block_hash"

    def test_wrong_result_is_detected_only_by_replay_and_names_the_action(self, tmp_path, chain):
        move = action("bob", "agent.move", {"to": [8, 8]}, 4)
        receipt = dataclasses.replace(chain.executions[0].receipts[0], position=0, message="forged")
        bundle, blobs = forged(chain, [move], receipt=receipt)
        folder = write_data_dir(tmp_path, chain, [*chain.bundles, bundle], blobs)
        assert document(invoke("verify", folder, "--no-replay", "-o", "json"))["height"] == 9
        result = invoke("verify", folder, "-o", "json")
        error = json.loads(result.stderr)["error"]
        assert (result.exit_code, error["height"], error["place"]) == (NOT_VERIFIED, 9, "block.receipts_root")
        assert error["difference"]["position"] == 0
        assert move.action_id in invoke("verify", folder, "--replay").stderr

    def test_corrupt_block_is_reported(self, tmp_path, chain):
        folder = write_data_dir(tmp_path, chain, list(chain.bundles))
        flip_blob(folder, block_hash_of(chain.bundles[4].block))
        result = invoke("verify", folder, "-o", "json")
        assert (result.exit_code, json.loads(result.stderr)["error"]["code"]) == (FAILED, BlobCorrupt.code)

    def test_missing_or_empty_source_is_reported(self, tmp_path, text_snapshot):
        for place in (tmp_path / "none", tmp_path):
            result = invoke("verify", place)
            assert (result.exit_code, result.stderr.startswith("error ")) == (FAILED, True)
        write_data_dir(tmp_path / "empty", a_chain(), [])
        result = invoke("verify", tmp_path / "empty")
        assert (result.exit_code, result.stderr) == (FAILED, text_snapshot)


class TestInspect:
    def questions(self, chain: Chain) -> list[tuple[str, str, str]]:
        last = chain.bundles[7]
        return [
            ("block", "8", last.block.state_root),
            ("block", last.certificate.block_hash, last.block.state_root),
            ("state", "meta", "tick"),
            ("agent", "bob", "[5, 5]"),
            ("object", "lamp", '{"lit": true}'),
            ("receipt", chain.bundles[6].batch.actions[0].action_id, "unauthorized"),
            ("receipt", f'"{chain.bundles[6].batch.actions[0].action_id[:8].upper()}…"', "unauthorized"),
            ("block", chain.state.block_hash[:8] + "...", chain.state.block_hash),
            ("snapshot", (chain.bundles[5].block.snapshot_ref or "")[:12], "Snapshot 6"),
            ("segment", last.block.segments[0].content_hash[:12], "mailbox.cleared"),
            ("snapshot", "6", chain.bundles[5].block.snapshot_ref or ""),
            ("segment", last.block.segments[0].content_hash, "mailbox.cleared"),
        ]

    def test_every_kind_of_item_is_shown_with_its_proof(self, data, chain):
        before = contents(data)
        for kind, name, says in self.questions(chain):
            result = invoke("inspect", kind, name, "--source", data, "--genesis-hash", genesis_hash(chain.genesis))
            assert (result.exit_code, says in result.stdout) == (0, True), (kind, result.output)
            assert "checked" in result.stdout
            assert document(invoke("inspect", kind, name, "--source", data, "-o", "json"))["proof"]
        assert contents(data) == before

    def test_height_option_reads_a_past_state(self, data, text_snapshot):
        found = document(invoke("inspect", "object", "lamp", "--height", 5, "--source", data, "-o", "json"))
        assert (found["height"], found["value"]["data"]) == (5, {"lit": False})
        result = invoke("inspect", "object", "lamp", "--height", 3, "--source", data)
        assert (result.exit_code, result.stderr) == (FAILED, text_snapshot)
        assert invoke("inspect", "object", "lamp", "--height", 99, "--source", data).exit_code == NO_ANSWER

    @pytest.mark.parametrize(
        ("kind", "name"),
        [
            ("block", "99"), ("block", "x"), ("block", "a" * 64), ("state", "x" * 300), ("agent", "No Such"),
            ("object", "none"), ("receipt", "a" * 64), ("receipt", "1"), ("snapshot", "1"), ("segment", "a" * 64),
        ],
    )  # fmt: skip
    def test_missing_item_or_invalid_id_is_an_error_without_traceback(self, data, kind, name):
        result = invoke("inspect", kind, name, "--source", data)
        assert (result.exit_code, result.stdout) == (FAILED, "")
        assert result.stderr.startswith("error ")
        assert "Traceback" not in result.stderr


class TestDiff:
    def test_changed_keys_and_values_are_shown(self, data, chain):
        result = invoke("diff", 3, 8, "--source", data, "--genesis-hash", genesis_hash(chain.genesis))
        assert result.exit_code == 0, result.output
        assert "position: [0, 0] → [5, 5]" in result.stdout
        assert "object/lamp" in result.stdout
        assert " by bob in action " in result.stdout
        assert "nonce/" not in result.stdout
        assert "nonce/" in invoke("diff", 3, 8, "--source", data, "--all").stdout
        found = document(invoke("diff", 3, 8, "--source", data, "-o", "json"))
        assert (found["from_height"], found["to_root"]) == (3, chain.state.state_root)
        assert {item["group"] for item in found["keys"]} == {"agent", "object", "meta", "near", "nonce"}
        assert {item["key"]: item["after"] for item in found["keys"]}["agent/bob"]["position"] == [5, 5]

    def test_invalid_heights_and_wrong_genesis_have_distinct_exit_codes(self, data):
        assert invoke("diff", 1, 99, "--source", data).exit_code == NO_ANSWER
        assert invoke("diff", 1, -1, "--source", data).exit_code == USAGE
        assert invoke("diff", 1, 2, "--source", data, "--genesis-hash", "c" * 64).exit_code == NOT_VERIFIED
        assert document(invoke("diff", 4, 4, "--source", data, "-o", "json"))["keys"] == []


class TestArchives:
    def test_data_directory_is_exported_verified_imported_and_verified_again(
        self, data, chain, tmp_path, text_snapshot
    ):
        archive, trust = tmp_path / "world.tar", ("--genesis-hash", genesis_hash(chain.genesis))
        report = document(invoke("export", archive, "--source", data, *trust, "-o", "json"))
        assert (report["height"], report["snapshot_height"]) == (8, 6)
        assert (report["genesis_hash"], report["state_root"]) == (genesis_hash(chain.genesis), chain.state.state_root)
        for words in ((), ("--no-replay",)):
            assert document(invoke("verify", archive, *words, *trust, "-o", "json"))["height"] == 8
        assert document(invoke("inspect", "agent", "bob", "--source", archive, "-o", "json"))["height"] == 8
        assert "object/lamp" in invoke("diff", 3, 8, "--source", archive).stdout
        folder = tmp_path / "data"
        imported = document(invoke("import", archive, "--node-data", folder, *trust, "-o", "json"))
        assert (imported["replayed"], imported["state_root"]) == (True, chain.state.state_root)
        assert document(invoke("verify", folder, "--replay", "-o", "json"))["state_root"] == chain.state.state_root
        result = invoke("export", tmp_path / "five.tar", "--to", 5, "--source", folder)
        assert (result.exit_code, "archive hash" in result.stdout) == (0, True)
        result = invoke("import", tmp_path / "five.tar", "--node-data", tmp_path / "five")
        assert result.stdout.splitlines()[-1] == text_snapshot

    def test_failed_export_writes_nothing(self, data, tmp_path):
        (tmp_path / "mine").write_text("mine")
        assert invoke("export", tmp_path / "mine", "--source", data).exit_code == FAILED
        assert invoke("export", tmp_path / "world.tar", "--source", data, "--to", 99).exit_code == NO_ANSWER
        wrong = ("--genesis-hash", "d" * 64)
        assert invoke("export", tmp_path / "world.tar", "--source", data, *wrong).exit_code == NOT_VERIFIED
        assert [path.name for path in tmp_path.iterdir()] == ["mine"]

    def test_invalid_archive_is_reported_and_nothing_is_written(self, tmp_path, text_snapshot):
        (tmp_path / "world.tar").write_bytes(b"garbage" * 200)
        for words in (("verify",), ("import", "--node-data", tmp_path / "data")):
            result = invoke(*words, tmp_path / "world.tar", "-o", "json")
            assert result.exit_code == FAILED, result.output
            assert json.loads(result.stderr)["error"]["message"] == text_snapshot
        assert [path.name for path in tmp_path.iterdir()] == ["world.tar"]
        assert invoke("import", tmp_path / "none.tar", "--node-data", tmp_path / "data").exit_code == FAILED
        assert invoke("import", tmp_path / "world.tar").exit_code == USAGE


class TestCompare:
    """``agentworld compare`` finds the first height at which two sources diverge."""

    def test_identical_sources_agree(self, data, text_snapshot):
        found = document(invoke("compare", data, "--source", data, "-o", "json"))
        assert found == {"agreed": 8, "compared": 8, "probes": 1, "divergence": None, "outcome": None}
        assert invoke("compare", data, "-s", data).stdout == text_snapshot

    def test_different_batches_are_reported_with_height_and_position(self, data, forked, text_snapshot):
        result = invoke("compare", forked, "--source", data, "--replay", "-o", "json")
        assert result.exit_code == NOT_VERIFIED
        found = json.loads(result.stdout)["divergence"]
        assert (found["height"], found["position"]) == (8, 0)
        assert [item["right"] for item in found["verdicts"]] == [True, True]
        text = invoke("compare", forked, "--source", data, "--replay")
        assert text.exit_code == NOT_VERIFIED
        tokens = ("height 8", "4 of 8", "position 0", "certificate")
        assert all(token in text.stdout for token in tokens)
        lines = [" ".join(line.split()) for line in text.stdout.splitlines() if any(token in line for token in tokens)]
        assert lines == text_snapshot
        assert invoke("compare", forked, "--source", data, "--to", 7).exit_code == 0
        assert invoke("compare", forked, "--source", data, "--to", 9).exit_code == NO_ANSWER

    def test_different_results_identify_the_action_and_the_wrong_source(self, data, chain, tmp_path, text_snapshot):
        moves = [action("ada", "agent.move", {"to": [9, 9]}, 5), action("bob", "agent.move", {"to": [8, 8]}, 4)]
        longer = a_chain()
        longer.commit(*moves)
        right = fill(tmp_path / "right", longer)
        event = next(item for item in longer.executions[-1].events if item.caused_by == moves[1].action_id)
        bundle, blobs = forged(chain, moves, event=dataclasses.replace(event, tick=77))
        wrong = write_data_dir(tmp_path / "wrong", chain, [*chain.bundles, bundle], blobs)
        result = invoke("compare", wrong, "--source", right, "--replay", "-o", "json")
        assert result.exit_code == NOT_VERIFIED, result.output
        found = json.loads(result.stdout)["divergence"]
        assert (found["height"], found["position"], found["difference"]["position"]) == (9, -1, 1)
        assert found["difference"]["action_id"] == moves[1].action_id
        assert [item["right"] for item in found["verdicts"]] == [True, False]
        text = invoke("compare", wrong, "--source", right, "--replay").stdout
        lines = [" ".join(line.split()) for line in text.splitlines() if moves[1].action_id in line]
        assert "position 1" in lines[0]
        assert lines[0] == text_snapshot
