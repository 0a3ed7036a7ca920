"""``agentworld dev``: choosing the world, and activating each saved version with a single governance key."""

import dataclasses
import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
from rich.text import Text

from agentworld_cli.app import FAILED
from agentworld_cli.commands import dev
from agentworld_cli.dev import origins, session, target
from agentworld_cli.dev.session import DevSession, WatchedFile
from agentworld_cli.dev.target import Target, dev_world_dir
from agentworld_cli.formats import Output
from agentworld_cli.local_worlds import LocalWorld, record_world
from agentworld_client.agent import ConnectedAgent
from agentworld_client.errors import ActionNotTaken, GatewayUnreachable
from agentworld_client.gateway import GatewayClient
from agentworld_client.governance.client import Governor, manifest_for
from agentworld_client.submit import Agent
from agentworld_core.errors import InvalidField, NotAvailable
from agentworld_core.messages import Directory
from agentworld_core.world.modules.genesis_modules import next_version
from tests.unit.cli.commands.test_proposal import COUNTER, MANIFEST, done, here, node
from tests.unit.cli.test_cli import ada, background, invoke, material
from tests.unit.node.material import agent, signer
from tests.unit.node.storage.format_v1_dirs import unpack

pytestmark = pytest.mark.quick


__all__ = ["ada", "background", "here", "material", "node"]  # fixtures


@pytest.mark.parametrize(
    ("version", "after"), [("1.0.3", "1.0.4"), ("1.0.9", "1.0.10"), ("1.0.0-rc", "1.0.0-rc.1"), ("7", "7.1")]
)
def test_next_version_increments_the_patch_number_or_appends_one(version, after):
    assert next_version(version) == after


async def test_a_migration_is_announced_before_the_world_starts(tmp_path, monkeypatch, capsys, text_snapshot):
    async def refuse_to_start(*_arguments: object, **_options: object) -> None:
        raise NotAvailable("not in this test")

    monkeypatch.setattr(dev.Supervisor, "run", refuse_to_start)
    monkeypatch.setattr(dev, "log_to_file", lambda _path: None)
    monkeypatch.setattr(dev, "raise_open_file_limit", lambda: None)
    monkeypatch.setattr(dev, "is_free", lambda _port: False)
    folder = tmp_path / "world"
    dev.WorldDir(folder).prepare()
    data = folder / "nodes" / "rules-0" / "data"
    data.parent.mkdir(parents=True)
    unpack(tmp_path / "legacy")["whole"].rename(data)
    with pytest.raises(NotAvailable, match="not in this test"):
        async with dev._run_dev_world(folder, [tmp_path / "rules.py"], [], Output.json, {}):
            pass
    documents = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    (notice,) = [document["notice"] for document in documents if "notice" in document]
    assert str(data) in notice
    assert notice == text_snapshot


DEFAULT = "http://127.0.0.1:8080"


@pytest.fixture
def worlds(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[LocalWorld]:
    """Return the list of this machine's worlds, which the test fills."""
    listed: list[LocalWorld] = []
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "share"))
    monkeypatch.setattr(target, "local_worlds", lambda: listed)
    monkeypatch.setattr(target, "local_world", lambda folder: next((w for w in listed if w.folder == folder), None))
    monkeypatch.setattr(target, "is_free", lambda _port: True)
    return listed


async def choose(file: Path, gateway: str | None = None, *, port: int | None = None, fresh: bool = False) -> Target:
    return await target.choose_target([file], gateway, port=port, fresh=fresh)


async def test_dev_prefers_its_own_world_and_stays_out_of_that_of_another_project(tmp_path, worlds):
    file, other = tmp_path / "Fischmärkte.py", tmp_path / "a" / "Fischmärkte.py"
    assert dev_world_dir(file).name.startswith("fischmarkte-")
    worlds.append(LocalWorld("fischmarkte", dev_world_dir(other), True, DEFAULT))
    dev_world_dir(other).mkdir(parents=True)
    record_world(dev_world_dir(other), str(other.parent))
    chosen = await choose(file)
    assert (chosen.gateway, str(other.parent) in chosen.notice) == (None, True)
    assert await choose(file, DEFAULT) == Target(gateway=DEFAULT, is_named=True)
    assert "no longer exists" in (await choose(file, port=9000)).notice
    worlds.append(LocalWorld("fischmarkte", dev_world_dir(file), True, "http://127.0.0.1:8082"))
    assert await choose(file) == Target(gateway="http://127.0.0.1:8082")
    for options in ({"fresh": True}, {"port": 9000}):
        with pytest.raises(InvalidField, match="the development world is running"):
            await choose(file, **options)


async def test_dev_starts_and_resets_its_stopped_world_although_the_gateway_names_it(tmp_path, worlds):
    file = tmp_path / "lake.py"
    worlds.append(LocalWorld("lake", dev_world_dir(file), False, "http://127.0.0.1:8082"))
    assert await choose(file, "http://localhost:8082/", fresh=True) == Target(port=8082, is_named=True)
    with pytest.raises(InvalidField, match="resets only the development world"):
        await choose(file, DEFAULT, fresh=True)


async def test_dev_replaces_and_prunes_only_its_own_modules_in_a_world_that_was_not_named(
    tmp_path, worlds, monkeypatch
):
    lake, pond, dice = (tmp_path / f"{name}.py" for name in ("lake", "pond", "dice"))
    elsewhere = tmp_path / "b" / "lake.py"
    client = AsyncMock()
    client.__aenter__.return_value = client
    client.directory.return_value = SimpleNamespace(governance_threshold=1)
    client.description.return_value = {"modules": {"lake": {"wasm_hash": "1"}, "pond": {"wasm_hash": "2"}}}
    managed = SimpleNamespace(modules=[SimpleNamespace(name="dev-dice", module_id="dice")])
    monkeypatch.setattr(target, "GatewayClient", lambda _gateway: client)
    monkeypatch.setattr(origins, "world_state_for_gateway", AsyncMock(return_value=managed))
    worlds.append(LocalWorld("aurora", tmp_path, True, DEFAULT))
    recorded = origins.Origins(tmp_path, DEFAULT)
    recorded.record("1", lake)
    for file in (lake, tmp_path / "b" / "new.py"):
        assert await choose(file) == Target(gateway=DEFAULT)
    for file, owner in ((elsewhere, str(lake)), (pond, "a manifest"), (dice, "the WorldModule dev-dice")):
        chosen = await choose(file)
        assert (chosen.gateway, owner in chosen.notice) == (None, True)
    assert [await recorded.may_remove(client, "lake", [file]) for file in (pond, elsewhere)] == [True, False]
    # In its own world, `dev` also replaces the modules that it has deployed without a record, but no others.
    own = origins.Origins(tmp_path, DEFAULT, is_own_world=True)
    for from_dev, owner in ((True, ""), (False, "a manifest or another command")):
        module = SimpleNamespace(module_id="pond", from_dev=from_dev)
        monkeypatch.setattr(origins, "find_other_modules", AsyncMock(return_value=[module]))
        assert await own.find_owner(client, "pond", pond) == owner


def test_dev_refuses_a_world_that_one_local_key_cannot_govern(node, tmp_path, monkeypatch, text_snapshot):
    def refused(*words: object) -> str:
        result = invoke("dev", *words)
        assert result.exit_code == FAILED, result.output
        return result.stderr

    assert refused(tmp_path / "nowhere.py") == text_snapshot
    assert refused(COUNTER, "--fresh") == text_snapshot
    assert refused(COUNTER) == text_snapshot
    monkeypatch.setattr(session, "world_dir_for_gateway", lambda _gateway: tmp_path)
    read = GatewayClient.directory

    async def of_two(client: GatewayClient) -> Directory:
        return dataclasses.replace(await read(client), governance_threshold=2)

    monkeypatch.setattr(GatewayClient, "directory", of_two)
    assert refused(COUNTER) == text_snapshot
    assert node.ledger.height == 0


@pytest.mark.slow
def test_enact_activates_a_module_in_a_few_blocks_and_leaves_no_proposal_open(node, background):
    code, given = COUNTER.read_bytes(), json.loads(MANIFEST.read_text())

    async def enact(**changed: Any) -> int:
        async with GatewayClient(f"http://127.0.0.1:{node.http_port}") as client:
            author, approver = [Agent(signer("gov"), world_id="aurora", actor_id=name) for name in ("dev", "second")]
            for member in (author, approver):
                await ConnectedAgent(client, member).register()
            return await Governor(client, author).enact(
                code, manifest_for(code, {**given, **changed}), approver=approver
            )

    before = background.do(enact())
    assert background.do(enact(version="1.0.1")) <= before + 3
    with pytest.raises(ActionNotTaken, match="CAPS_DENIED"):
        background.do(enact(version="1.0.2", required_caps=["mail"]))
    assert [item["state"] for item in done("proposal", "list")["proposals"]] == ["applied", "applied", "rejected"]
    assert done("module", "show", "counter")["manifest"]["version"] == "1.0.1"


def test_actions_are_throttled_per_kind():
    workshop = DevSession(
        GatewayClient("http://127.0.0.1:1"), "", [agent("ada"), agent("bob")], Output.table, origins=AsyncMock()
    )

    def is_shown(kind: str) -> bool:
        taken = {"actor_id": "eve", "kind": kind, "payload": {}}
        event = {"event_id": 1, "tick": 1, "kind": "action.taken", "payload": taken, "caused_by": ""}
        return workshop._passes_throttle(event, Text(kind))

    assert not all(is_shown("town.work") for _ in range(10))
    assert is_shown("town.buy")


@pytest.mark.slow
@pytest.mark.parametrize("failing", ["find_unused_tables", "read_record"])
async def test_an_unreachable_gateway_after_a_save_does_not_end_dev(tmp_path, monkeypatch, capsys, failing):
    script = tmp_path / "lake.py"
    script.write_text(
        "from agentworld import on, start\nstart({'fish': 1})\n@on('lake.fish')\ndef fish(state, action): pass\n"
    )
    reads = {"find_unused_tables": AsyncMock(return_value={"nets": 2}), "read_record": AsyncMock(return_value=None)}
    others = {"find_other_modules": AsyncMock(return_value=[]), "read_inherited": AsyncMock(return_value={})}
    reads[failing].side_effect = [GatewayUnreachable("simulated outage"), reads[failing].return_value]
    for name, read in (reads | others).items():
        monkeypatch.setattr(session, name, read)
    workshop = DevSession(
        AsyncMock(), "http://127.0.0.1:1", [agent("ada"), agent("bob")], Output.table, origins=AsyncMock()
    )
    monkeypatch.setattr(workshop, "_activate", AsyncMock(return_value=("1.0.0", None)))
    sources = [WatchedFile(script, None)]
    for _ in range(4):
        await workshop.reload_saved_files(sources, prune=False)
    shown = "".join(capsys.readouterr())
    assert [shown.count(text) for text in ("simulated outage", "table nets", "agentworld submit")] == [1, 1, 1]
    assert [read.await_count for read in reads.values()] == [1 if failing == "read_record" else 2, 2]
