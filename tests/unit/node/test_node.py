"""The life cycle of a node: startup, readiness, shutdown, fatal errors and reloading of configuration files."""

import asyncio
import dataclasses
import logging
import os
import socket
import sqlite3
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from agentworld_client.nodes.status import NO_PEER
from agentworld_core.codec import encode
from agentworld_core.errors import AgentWorldError, InvalidField, NotAvailable, NotFound, StateMismatch, WrongWorld
from agentworld_core.manifests.delivery_spec import RevocationSpec
from agentworld_core.planning.node_config import NodeSettings
from agentworld_node.api.server import http_server
from agentworld_node.config_files import WatchedFile, read_peers, read_settings
from agentworld_node.lease.file import FileLeaseStore
from agentworld_node.node import Node, NodeFailed
from agentworld_node.storage.errors import StorageFailed, StorageFull
from agentworld_node.storage.filesystem import FileSystem
from agentworld_node.storage.world_file import WorldFile
from agentworld_node.sync import lag
from tests.unit.node.conftest import ALONE
from tests.unit.node.ledger.test_ledger import fail
from tests.unit.node.material import Material, peer_id, registrations
from tests.unit.node.running import PATIENCE, MemoryWorld, get, memory_world
from tests.waiting import eventually


def break_the_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(_files: FileSystem, _connection: sqlite3.Connection, _path: Path) -> None:
        error = sqlite3.OperationalError("disk I/O error")
        error.sqlite_errorcode = sqlite3.SQLITE_IOERR_FSYNC
        raise error

    monkeypatch.setattr(FileSystem, "commit", refuse)


def close_unstarted(node: Node) -> None:
    node.alerts.close()
    node.ledger.close()


class TestStartup:
    def node(self, material: Material, **changes: Any) -> Node:
        return Node(material.config("v0", **changes), network=MemoryWorld(material).network("v0"))

    def test_missing_or_invalid_file_is_named_in_the_error(self, tmp_path, text_snapshot):
        material = Material(tmp_path, validators=("v0",))
        with pytest.raises(NotFound, match="genesis"):
            self.node(material, genesis_file=str(tmp_path / "none"))
        with pytest.raises(NotFound) as caught:
            self.node(material, identity_file=str(tmp_path / "none"))
        assert str(caught.value) == text_snapshot
        with pytest.raises(InvalidField, match="genesis_file"):
            self.node(material, genesis_file=str(tmp_path))
        with pytest.raises(WrongWorld, match="genesis"):
            self.node(material, world_id="mars")
        garbage = tmp_path / "garbage"
        garbage.write_bytes(b"garbage")
        with pytest.raises(AgentWorldError):
            self.node(material, genesis_file=str(garbage))
        material.genesis_file.write_bytes(encode(dataclasses.replace(material.genesis, created_at_ms=1)))
        with pytest.raises(AgentWorldError, match="signature"):
            self.node(material)

    async def test_port_in_use_is_reported_and_the_data_directory_is_released(self, tmp_path):
        material = Material(tmp_path, validators=("v0",))
        with socket.socket() as taken:
            taken.bind(("127.0.0.1", 0))
            taken.listen()
            node = self.node(material, http_port=taken.getsockname()[1])
            with pytest.raises(NotAvailable) as caught:
                await node.run(http_server(node))
            assert caught.value.field == "http_port"
            assert caught.value.remedy
        close_unstarted(self.node(material))

    async def test_wildcard_address_listens_on_ipv4_and_ipv6(self, tmp_path):
        async with memory_world(Material(tmp_path, validators=("v0",)), start=False) as world:
            (node,) = await world.start("v0", http_host="0.0.0.0")
            hosts = ["127.0.0.1", "[::1]"] if socket.has_dualstack_ipv6() else ["127.0.0.1"]
            for host in hosts:
                assert await get(f"http://{host}:{node.node.http_port}", "/livez") == (200, "ok\n")

    async def test_wildcard_address_falls_back_to_ipv4_without_dual_stack_support(self, tmp_path, monkeypatch):
        monkeypatch.setattr(socket, "has_dualstack_ipv6", lambda: False)
        async with memory_world(Material(tmp_path, validators=("v0",)), start=False) as world:
            (node,) = await world.start("v0", http_host="::")
            assert [host for host, *_ in node.server.addresses] == ["0.0.0.0"]


class TestReadiness:
    async def test_a_gateway_stays_ready_while_it_is_briefly_behind(self, tmp_path):
        material = Material(tmp_path, validators=("v0",), others=("g0",), parameters=ALONE)
        async with memory_world(material) as world:
            gateway = world.nodes["g0"]
            await eventually(lambda: gateway.node.health.not_ready() is None)
            gateway.node.sync.record_decided(9)
            assert await get(gateway.url, "/readyz") == (200, "ok\n")
            assert gateway.node.sync.behind() == "9 blocks behind"
            await asyncio.sleep(lag.MAX_BRIEF_LAG_MS / 1000)
            assert await get(gateway.url, "/readyz") == (503, "9 blocks behind\n")

    async def test_readyz_reports_each_reason_in_order(self, tmp_path, text_snapshot):
        async with memory_world(Material(tmp_path), start=False) as world:
            (node,) = await world.start("v0")
            assert await get(node.url, "/readyz") == (503, f"{NO_PEER}\n")
            assert await get(node.url, "/livez") == (200, "ok\n")
            network = world.network("v1")
            await network.start()
            assert await get(node.url, "/readyz") == text_snapshot(name="no answer yet")
            await network.stop()
            await world.start("v1", "v2")
            await eventually(lambda: node.node.health.not_ready() is None)
            assert await get(node.url, "/readyz") == (200, "ok\n")
            node.node.sync.record_decided(9)
            assert await get(node.url, "/readyz") == text_snapshot(name="behind")

    async def test_draining_node_is_not_ready_but_accepts_actions_until_it_stops(self, node):
        node.node.stop(after_seconds=3600)
        assert await get(node.url, "/readyz") == (503, "stopping\n")
        _, actions = registrations(2)
        async with node.client(patience=0) as client:
            assert "error" not in (await client.submit(actions[:1]))[0]
        node.node.stop(after_seconds=3600)
        (refused,) = await node.node.gateway.submit(actions[1:])
        assert isinstance(refused, NotAvailable)
        assert refused.retry_after_ms, "others may answer at the same address"
        await asyncio.wait_for(node.task, PATIENCE)

    async def test_full_disk_is_reported_and_the_node_recovers_when_space_returns(self, node, monkeypatch):
        node.node.ledger.persistence.retry_seconds = 0.01
        fault = fail(monkeypatch, WorldFile, "put_block", StorageFull("no room"))
        agents, actions = registrations(1)
        async with node.client(patience=0) as client:
            await client.submit(actions)
            await eventually(lambda: node.node.ledger.full)
            status, text = await get(node.url, "/readyz")
            assert (status, "full" in text) == (503, True)
            assert (await client.status())["storage"]["state"] == "full"
            late = agents[0].act("agent.move", {"to": [1, 1]})
            (refused,) = await client.submit([late])
            assert refused["error"]["code"] == "busy"
            assert "agentworld_storage_full 1" in (await get(node.url, "/metrics"))[1]
            fault.active = False
            await eventually(lambda: node.height == 1 and not node.node.ledger.full)
            assert (await get(node.url, "/readyz"))[0] == 200
            assert (await client.submit([late], wait=True))[0]["status"] == "committed"


class TestShutdown:
    async def test_disk_failure_stops_the_node_with_the_cause(self, node, monkeypatch):
        async with node.client(patience=0) as client:
            break_the_disk(monkeypatch)
            await client.submit(registrations(1)[1])
            with pytest.raises(StorageFailed) as caught:
                await asyncio.wait_for(node.task, PATIENCE)
        assert caught.value.remedy
        assert "disk I/O error" in (node.node.failure() or "")
        monkeypatch.undo()

    async def test_leader_with_a_failed_disk_releases_the_lease_immediately(self, tmp_path):
        async with memory_world(Material(tmp_path)) as world:
            name = await eventually(world.leader, what="a leader")
            broken = world.nodes[name]
            broken.node.ledger.fail(StorageFailed("the disk is gone"))
            with pytest.raises(StorageFailed):
                await asyncio.wait_for(broken.task, PATIENCE)
            record = await FileLeaseStore(tmp_path / "lease.json").read()
            assert record.holder != name
            await eventually(lambda: world.leader() not in (None, name), what="another leader")
            other = next(one for one in world.nodes if one != name)
            await world.commit(other, registrations(3)[1])

    async def test_unexpected_exception_stops_the_node_and_logs_the_traceback(self, node, monkeypatch, caplog):
        monkeypatch.setattr(node.node.validator.engine, "step", lambda *_arguments: 1 // 0)
        async with node.client(patience=0) as client:
            await client.submit(registrations(1)[1])
            with pytest.raises(NodeFailed, match="ZeroDivisionError"):
                await asyncio.wait_for(node.task, PATIENCE)
        assert "Traceback" in caplog.text, "the log has the details"

    async def test_shutdown_completes_while_the_disk_is_full(self, node, monkeypatch):
        fail(monkeypatch, WorldFile, "put_block", StorageFull("no room"))
        async with node.client(patience=0) as client:
            await client.submit(registrations(1)[1])
        await eventually(lambda: node.node.ledger.full)
        await asyncio.wait_for(node.stop(), PATIENCE)

    async def test_node_stops_when_its_supervisor_has_exited(self, alone, monkeypatch):
        monkeypatch.setenv("AGENTWORLD_PARENT_PID", "1" if os.getppid() != 1 else "2")
        monkeypatch.setattr("agentworld_node.node.RELOAD_INTERVAL_SECONDS", 0.01)
        (node,) = await alone.start("v0")
        await asyncio.wait_for(node.task, PATIENCE)


class TestIdle:
    async def test_node_stops_voting_when_all_actions_are_committed(self, alone):
        (node,) = await alone.start("v0")
        await alone.commit("v0", registrations(1)[1])

        def is_idle() -> bool:
            view = node.node.engine.view()
            return view is not None and view.height == node.height + 1 and not view.active

        await eventually(is_idle, what="the end of voting")

    async def test_idle_world_writes_nothing_but_the_lease(self, tmp_path, monkeypatch):
        monkeypatch.setattr("agentworld_node.sync.block_sync.ANNOUNCE_SECONDS", 0.02)
        monkeypatch.setattr("agentworld_node.sync.signed_set.RECONCILE_SECONDS", 0.02)
        monkeypatch.setattr("agentworld_node.node.RELOAD_INTERVAL_SECONDS", 0.02)
        async with memory_world(Material(tmp_path)) as world:
            await eventually(world.leader, what="a leader")
            await world.commit("v0", registrations(2)[1])
            await world.height(1)
            head = world.nodes["v0"].height
            await asyncio.gather(*(one.node.ledger.wait_until_idle() for one in world.nodes.values()))
            await eventually(
                lambda: all(one.node.revocation_comparer.report.compared_ms for one in world.nodes.values())
            )
            await eventually(lambda: not any(one.node.audit._waiting for one in world.nodes.values()))

            def files() -> dict[Path, tuple[int, int]]:
                data = [path for name in world.nodes for path in (tmp_path / name).rglob("*") if path.is_file()]
                return {path: (path.stat().st_size, path.stat().st_mtime_ns) for path in data}

            before, tasks = files(), len(asyncio.all_tasks())
            published = world.nodes["v0"].network.counters()["published"]
            await eventually(lambda: world.nodes["v0"].network.counters()["published"] > published + 40)
            assert files() == before
            assert {one.height for one in world.nodes.values()} == {head}
            await eventually(lambda: len(asyncio.all_tasks()) <= tasks + 8, what="the end of the requests in flight")
            for one in world.nodes.values():
                node = one.node
                assert not any(map(len, (node.sync._claims, node.gateway._own_actions, node.validator._timers)))


def watched(material: Material, take: Callable[[Any], None]) -> WatchedFile[Any]:
    return WatchedFile(
        str(material.peers_file), lambda path: read_peers(path, own=peer_id("v0")), initial=(), on_change=take
    )


class TestWatchedFiles:
    def test_content_rejected_by_the_callback_keeps_the_previous_value(self, tmp_path, caplog):
        def refuse(_: str) -> None:
            raise StateMismatch("is of another world", field="renewal.directory")

        path = tmp_path / "settings.json"
        path.write_text("new")
        watch = WatchedFile(str(path), Path.read_text, initial="old", on_change=refuse)
        watch.reload()
        assert watch.content == "old"
        assert "renewal.directory: is of another world" in caplog.text

    def test_peer_list_excludes_the_node_itself(self, tmp_path):
        material = Material(tmp_path, validators=("v0", "v1"))
        material.write_peers({"v0": 4001, "v1": 4002})
        (peer,) = read_peers(material.peers_file, own=peer_id("v0"))
        assert (peer.peer_id, peer.addresses) == (peer_id("v1"), ("127.0.0.1:4002",))

    @pytest.mark.parametrize(
        "text", ["", "{", "{}", "[1]", '[{"peer_id": "x"}]', '[{"peer_id": "x", "addresses": ["nowhere"]}]', None]
    )
    def test_invalid_file_keeps_the_previous_value_and_is_logged_once(self, tmp_path, text, caplog):
        material = Material(tmp_path, validators=("v0", "v1"))
        material.write_peers({"v0": 4001, "v1": 4002})
        taken: list[Any] = []
        peers = watched(material, taken.append)
        peers.reload()
        if text is None:
            material.peers_file.unlink()
        else:
            material.peers_file.write_text(text)
        for _ in range(3):
            peers.reload()
        assert len(taken) == 1
        assert len(peers.content) == 1
        assert len(caplog.records) == 1
        material.write_peers({"v0": 4001, "v1": 4003})
        peers.reload()
        assert len(taken) == 2

    def test_peer_list_rejected_by_the_network_is_not_applied_and_is_logged_once(self, tmp_path, caplog):
        material = Material(tmp_path, validators=("v0", "v1"))
        material.write_peers({"v1": 4002})

        def refuse(_peers: Any) -> None:
            raise InvalidField("is not a peer id", field="peer_id")

        peers = watched(material, refuse)
        peers.reload()
        peers.reload()
        assert peers.content == ()
        assert len(caplog.records) == 1

    def test_unmodified_file_is_not_read_again(self, tmp_path):
        path, read = tmp_path / "file", list[str]()
        path.write_text("one")
        watch = WatchedFile(str(path), lambda path: read.append(path.read_text()) or read[-1], initial="")
        watch.reload()
        for text, age in (("one", 60), ("two", 50), ("two", 40)):
            path.write_text(text)
            os.utime(path, (time.time() - age,) * 2)
            watch.reload()
            watch.reload()
            assert watch.content == text
        assert read == ["one", "one", "two", "two"]

    def test_settings_are_reloaded_and_an_invalid_field_is_logged(self, tmp_path, caplog):
        path = tmp_path / "settings.json"
        settings = WatchedFile(str(path), read_settings, initial=NodeSettings())
        path.write_text(
            '{"revocation": {"reconcileInterval": "5s", "autoRevokeMissingKeys": false}, "ofALaterRelease": 1}'
        )
        settings.reload()
        assert settings.content == NodeSettings(revocation=RevocationSpec(reconcile_interval_ms=5000))
        path.write_text('{"revocation": {"reconcileInterval": "0s"}}')
        settings.reload()
        assert settings.content.revocation.reconcile_interval_ms == 5000
        assert "revocation.reconcileInterval" in caplog.text

    async def test_log_level_changes_only_when_the_settings_specify_one(self, tmp_path, caplog):
        caplog.set_level(logging.ERROR)  # as if set on the command line
        material = Material(tmp_path, validators=("v0",))
        material.write_settings({"replay": {"suspend": True}})
        node = Node(material.config("v0"), network=MemoryWorld(material).network("v0"))
        assert logging.getLogger().level == logging.ERROR
        for level in ("debug", "info"):
            material.write_settings({"logging": {"level": level}})
            node.settings_file.reload()
            assert logging.getLogger().level == getattr(logging, level.upper())
        close_unstarted(node)
