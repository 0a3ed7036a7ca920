"""Data written by released versions is intact when opened, replays to the same state, and can be continued."""

import asyncio
import contextlib
import json
import lzma
import sqlite3

import pytest
import yaml

from agentworld_client import keys
from agentworld_client.access.credentials import Credentials
from agentworld_client.agent import connect
from agentworld_client.audit.archive import ArchiveSource
from agentworld_client.audit.inspector import Inspector
from agentworld_client.audit.verifier import Verifier
from agentworld_client.errors import GatewayError
from agentworld_client.gateway import GatewayClient
from agentworld_core.access import ACCESS_FILE
from agentworld_core.manifests.resources import without_retired_fields
from agentworld_core.planning.node_config import NodeConfig
from agentworld_core.world.modules.state_records import ModuleStateRecord
from agentworld_node.alerts.queue import OPEN_ALERTS_NOTE, AlertQueue
from agentworld_node.ledger.archive_import import import_archive
from agentworld_node.ledger.offline import DataDirSource
from agentworld_node.maintenance.check import check
from agentworld_node.maintenance.pins import list_pins
from agentworld_sandbox import WasmSandbox
from tests.archives import extract
from tests.compat.conftest import (
    RELEASE,
    RELEASE_2,
    RELEASE_3,
    RELEASE_4,
    RELEASE_5,
    RELEASE_6,
    RELEASE_7,
    RELEASE_8,
    RELEASES,
    since,
    started,
)
from tests.unit.cli.test_cli import invoke
from tests.unit.node.maintenance.data_dirs import files_below

STATE_ROOTS = {
    RELEASE: "5e245fd7f8407662bd5d4bd712f6d72fc6e153d721a5e13a7966f8127ea07261",
    RELEASE_2: "6f56b2fd80cbde8976511a483acef348f62cc702316fdfdd7daa2d231f08d6e2",
    RELEASE_3: "172312188b2670c2e3e8c2174c072e2737eb7aa868c7368bb109aba74ca5feb3",
    RELEASE_4: "e43e7bcee50d80bca6c39764721be29232c74a8716e48040edec7880c91dedf3",
    RELEASE_5: "108483a082d8ece8909a91f73f0c45cac6cfcea7f4aa0b690ee9ad40673b77ae",
    RELEASE_6: "c569cc2923a0c1de610596081b9a3deab33ac0e1450ad01f09355e04ced13b55",
    RELEASE_7: "3aa1a52afa94c05270388649599204ea00f05aece80f0d8c56157dadacea0344",
    RELEASE_8: "e77e9bceff7da4d7f12f4a2ae3b5038e576f94e2a0296571832c70f3949208aa",
}
"""The state root that each release computed at height 10."""
DENIED_ROOT = "fa4e728def4197a2e790ac8000bf91f9fd5bc664abb923a3ee62b4314f6e04e6"
"""The state root of release 1 after one module denied an action that another module had already recorded."""


def test_released_data_directory_passes_the_check_and_is_not_modified(stopped):
    data = stopped / "nodes" / "relic-0" / "data"
    before = files_below(data)
    report = check(data)
    assert (report.is_intact, report.height, report.snapshots, report.unreferenced.blobs) == (True, 10, (4, 8), 0)
    assert [(item.pin.height, item.pin.note) for item in list_pins(data)] == [(4, "kept")]
    assert files_below(data) == before


@pytest.mark.parametrize("kind", ["world", "node", "archive"])
async def test_released_data_replays_to_the_same_state_root(release, stopped, kind):
    folder = stopped if kind == "world" else stopped / "nodes" / "relic-0"
    source = ArchiveSource(release / "export.tar") if kind == "archive" else DataDirSource(folder)
    verifier = Verifier(await source.genesis(), replay=True, sandbox=WasmSandbox.with_user_cache())
    report = await verifier.verify(source)
    assert (report.height, report.state_root) == (10, STATE_ROOTS[release])
    if isinstance(source, ArchiveSource):
        source.check_rest(verifier.chain)
    source.close()


async def test_release_1_world_keeps_module_state_written_by_denied_actions():
    source = ArchiveSource(RELEASE / "denied.tar")
    verifier = Verifier(await source.genesis(), replay=True, sandbox=WasmSandbox.with_user_cache())
    assert (await verifier.verify(source)).state_root == DENIED_ROOT
    assert ModuleStateRecord.read(verifier.chain.tree, "notes") == ModuleStateRecord(b"\1")
    source.close()


@pytest.mark.parametrize(
    ("archive", "state_root"),
    [
        (RELEASE_2 / "denied.tar", "e00bb3defdaa9f6ff4d77a4c040ec70e7162a5257d68ba640d0ec9192e237de4"),
        (RELEASE_2 / "rules.tar.xz", "7a66df81de2cf3ec426ca61c17c51103c609c1bda21163682f3baa1cc7e8f2a6"),
        (RELEASE_3 / "denied.tar", "3816b8836ae206072c301e61d332bd8b1d25716c91fe12024347b2ca2f1aa88e"),
        (RELEASE_3 / "rules.tar.xz", "4b7245d7fc84624e24662623bbafa29aa8cece913653237d1b776c8f9cd025b1"),
        (RELEASE_4 / "denied.tar", "b718d3749b6807842f309e5a3e1d5e74a4fc1a7c38854fd36f9f39b08c9d50e3"),
        (RELEASE_4 / "rules.tar.xz", "026b95c394925e6f727d28fd2151178e114d9e33a816601725604aed03118356"),
        (RELEASE_5 / "denied.tar", "c8eac8f89dbdc8f0c3f014c1e86c5381e414a151bdb744a7884095f3540e31ea"),
        (RELEASE_5 / "rules.tar.xz", "abd321f794477f3324a0901cfc8c2c0ff7160eba7d50461d5358d44c76f87a07"),
        (RELEASE_6 / "denied.tar", "a1c59fb95461edd819170c90593b6f89f67840e6526c5908d8c73969b39a9bef"),
        (RELEASE_6 / "rules.tar.xz", "301ea5de9056152a9ce153eb6c3800e0ec231a847578cf5a08a98547b5409bde"),
        (RELEASE_7 / "denied.tar", "4d183f4f995eefdd991468d4562dfbf58b754503c848dd82b45c8b336fbfee66"),
        (RELEASE_7 / "rules.tar.xz", "30e64a7f326c022d6f8b96dd0606511869021810ba30d1bb86c2b704d6ce3e3a"),
        (RELEASE_8 / "denied.tar", "e4e71466fd481974fb1af36ce33bbf1b07c970e3326a77a185cf35893df15d2f"),
        (RELEASE_8 / "rules.tar.xz", "14aa355a85acaa63342b9067c11b39570059db6c586e48c245da96aca523159e"),
    ],
    ids=[f"release-{number}-{kind}" for number in range(2, 9) for kind in ("webassembly", "python")],
)
async def test_modules_of_released_protocol_versions_replay_to_the_same_root(archive, state_root, tmp_path):
    if archive.suffix == ".xz":
        with lzma.open(archive) as packed:
            archive = tmp_path / archive.stem
            archive.write_bytes(packed.read())
    source = ArchiveSource(archive)
    verifier = Verifier(await source.genesis(), replay=True, sandbox=WasmSandbox.with_user_cache())
    assert (await verifier.verify(source)).state_root == state_root
    source.close()


@pytest.mark.parametrize("recording", since(RELEASE_5))
async def test_released_archive_is_read_through_its_index(recording, tmp_path, caplog):
    extract(recording / "indexed.tar.xz", tmp_path)
    with contextlib.closing(ArchiveSource(tmp_path / "world.tar")) as source:
        assert (await source.block(source.header.height)).block.state_root == (tmp_path / "state-root").read_text()
        (action,) = (await source.block(300)).batch.actions
        assert source._index.height_of_action(action.action_id) == 300
    assert "ignoring" not in caplog.text


def test_node_config_has_no_fields_unknown_to_the_previous_release(tmp_path):
    """The operator writes this file for the pods of a World that it has yet to upgrade. They reject unknown fields."""
    extract(RELEASES[-1] / "world.tar.xz", tmp_path)
    released = json.loads((tmp_path / "world/nodes/relic-0/config.json").read_text())
    written = NodeConfig(world_id="relic", node_id="relic-0").to_dict()
    assert written.keys() <= released.keys()
    assert written["lease"].keys() <= released["lease"].keys()


async def test_released_archive_can_be_imported(release, tmp_path):
    report = await import_archive(release / "export.tar", tmp_path / "data", sandbox=WasmSandbox.with_user_cache())
    assert (report.height, report.state_root) == (10, STATE_ROOTS[release])
    assert (await asyncio.to_thread(check, tmp_path / "data")).is_intact


async def test_restarted_world_serves_its_history_and_continues_it(release, relic):
    async with connect(relic.gateway, agent="ada", key=keys.load(relic.folder / "ada.pem")) as ada:
        height = (await ada.act("agent.move", to=[2, 9])).height
    async with GatewayClient(relic.gateway) as client:
        assert (await client.block(10)).block.state_root == STATE_ROOTS[release]
        inspector = await Inspector.open(client)
        assert (await inspector.state("object/lamp"))["value"]["data"] == {"lit": True}
        assert (await inspector.state("agent/ada"))["value"]["position"] == [2, 9]
        report = await Verifier(await client.genesis(), replay=True).verify(client, up_to=height)
    assert report.height == height > 10


async def test_restarted_world_needs_a_token(relic):
    async with GatewayClient(relic.gateway, credentials=Credentials()) as stranger:
        with pytest.raises(GatewayError, match="token"):
            await stranger.block(10)
    assert json.loads((relic.folder / "access" / ACCESS_FILE).read_text())["peers"] == "Members"


@pytest.mark.parametrize(
    "command",
    ["inspect block 5", "inspect agent ada", "inspect object lamp --height 6", "inspect snapshot 8", "diff 1 8 --all"],
)
def test_commands_read_the_past_of_a_restarted_world(relic, command):
    result = invoke(*command.split(), "--source", relic.gateway)
    assert result.exit_code == 0, result.output


def test_restarted_world_accepts_its_manifests_without_the_retired_fields(tmp_path):
    """Among them is ``genesis.parameters``, and a genesis is immutable."""
    extract(RELEASE_7 / "world.tar.xz", tmp_path)
    stored = json.loads((tmp_path / "world/world.json").read_text())
    edited = [without_retired_fields(manifest) for manifest in stored]
    assert edited != stored
    (tmp_path / "world.yaml").write_text(yaml.safe_dump_all(edited))
    with started(tmp_path / "world"):
        result = invoke("apply", "-f", tmp_path / "world.yaml", "--data", tmp_path / "world", "--wait")
    assert result.exit_code == 0, result.output


def test_released_alert_queue_keeps_the_newest_alert_per_subject(tmp_path):
    """In the stored queue, ``world_stalled`` is pending for the second webhook and its resolution is a dead letter."""
    path = tmp_path / "alerts.sqlite"
    with contextlib.closing(sqlite3.connect(path)) as written:
        written.executescript((RELEASE.parent / "alerts.sql").read_text())
    for _ in range(2):
        with AlertQueue.open(path) as queue:
            now, dead, waiting = queue.counters(), queue.dead_letters(), queue.due("webhook-2", now_ms=2**50, limit=9)
            assert [(letter.alert.code, letter.alert.resolved) for letter in dead + waiting] == [
                ("double_vote", False),
                ("world_stalled", True),
                ("disk_full", False),
            ]
            assert now.accepted == now.delivered + now.waiting + now.dead + now.dropped == 8
            assert [item["alert"]["code"] for item in queue.read_note(OPEN_ALERTS_NOTE)] == ["disk_full", "double_vote"]
