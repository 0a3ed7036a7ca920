"""Portability: each test removes one Linux-only feature. tests/install runs a world without any of them."""

import asyncio
import errno
import fcntl
import os
import resource
import runpy
import socket
import sys

import pytest
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer

from agentworld_client.access.credentials import Endpoint
from agentworld_node.api import limits
from agentworld_node.storage.filesystem import File, sync_tree
from agentworld_node.util import tcp_options
from agentworld_supervisor import interfaces
from agentworld_supervisor.share_proxy import GUEST_SOURCE_ADDRESS, ShareProxy
from agentworld_util.files import write_atomically
from agentworld_util.os_errors import raise_open_file_limit
from tests.prerequisites import needs_linux
from tests.waiting import eventually

pytestmark = pytest.mark.quick


def test_a_file_is_synced_without_fdatasync(tmp_path, monkeypatch):
    synced: list[int] = []
    monkeypatch.delattr(os, "fdatasync", raising=False)
    monkeypatch.setattr(os, "fsync", synced.append)
    with (tmp_path / "file").open("wb") as file:
        File(file.fileno()).sync()
        assert synced == [file.fileno()]


@pytest.fixture
def macos_syncs(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Replace the sync calls with those of macOS, and return the list in which they are recorded."""
    calls: list[str] = []
    monkeypatch.delattr(os, "fdatasync", raising=False)
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", lambda _descriptor, command: calls.append(f"fcntl {command}"))
    monkeypatch.setattr(os, "fsync", lambda _descriptor: calls.append("fsync"))
    monkeypatch.setattr(os, "sync", lambda: None)
    return calls


def test_macos_flushes_the_disk_cache_with_fullfsync(tmp_path, macos_syncs):
    write_atomically(tmp_path / "key", b"secret")  # the file and its directory
    with (tmp_path / "key").open("ab") as file:
        File(file.fileno()).sync()
    sync_tree(tmp_path)  # both again
    assert macos_syncs == ["fcntl 51"] * 5


def test_macos_falls_back_to_fsync_only_where_the_flush_is_unsupported(tmp_path, macos_syncs, monkeypatch):
    codes = [errno.ENOTSUP, errno.EIO]

    def fail(_descriptor: int, _command: int) -> None:
        raise OSError(codes.pop(0), "the flush failed")

    monkeypatch.setattr(fcntl, "fcntl", fail)
    with (tmp_path / "file").open("wb") as file:
        File(file.fileno()).sync()
        with pytest.raises(OSError, match="the flush failed"):
            File(file.fileno()).sync()
    assert macos_syncs == ["fsync"]


def test_open_file_limit_is_raised_to_a_fixed_number_if_the_hard_limit_is_unlimited(monkeypatch):
    unlimited, taken = resource.RLIM_INFINITY, []
    monkeypatch.setattr(resource, "getrlimit", lambda _kind: (256, unlimited))
    monkeypatch.setattr(resource, "setrlimit", lambda _kind, limit: taken.append(limit))
    raise_open_file_limit()
    assert taken == [(10_240, unlimited)]


def test_interfaces_are_listed_without_a_routing_table(tmp_path, monkeypatch):
    expected = set(interfaces.list_interfaces())
    monkeypatch.setattr(interfaces, "Path", lambda _name: tmp_path / "missing")
    assert set(interfaces.list_interfaces()) == expected


@pytest.mark.real_time
async def test_stalled_reader_monitor_ignores_connections_without_tcp_info(monkeypatch):
    monkeypatch.delattr(socket, "TCP_INFO", raising=False)
    monkeypatch.setattr(limits, "STALL_POLL_SECONDS", 0.01)
    app, watched = web.Application(), limits.StalledReaderMonitor()
    app.on_response_prepare.append(watched.track)
    async with TestClient(TestServer(app)) as client, asyncio.TaskGroup() as tasks:
        await client.get("/")
        assert watched._progress
        watching = tasks.create_task(watched.watch())
        await eventually(lambda: not watched._progress)
        watching.cancel()


@pytest.mark.real_time
@pytest.mark.parametrize(("system", "source"), [("linux", GUEST_SOURCE_ADDRESS), ("darwin", "127.0.0.1")])
async def test_share_proxy_connects_from_a_loopback_address_that_the_system_has(system, source, monkeypatch):
    async def who(request: web.Request) -> web.Response:
        return web.Response(text=request.remote)

    app = web.Application()
    app.router.add_get("/v1/head", who)
    async with TestClient(TestServer(app)) as client:
        with monkeypatch.context() as patch:
            patch.setattr(sys, "platform", system)
            door = ShareProxy({"look": "secret"}, lambda: Endpoint(f"http://127.0.0.1:{client.port}"))
        listening = socket.create_server(("127.0.0.1", 0))
        await door.open(listening, None)
        try:
            async with client.session.get(
                f"http://127.0.0.1:{listening.getsockname()[1]}/invite/secret/v1/head"
            ) as said:
                assert await said.text() == source
        finally:
            await door.close()


@needs_linux("its number of TCP_NOTSENT_LOWAT")
def test_tcp_notsent_lowat_has_a_fallback_if_python_does_not_define_it(monkeypatch):
    expected = getattr(socket, "TCP_NOTSENT_LOWAT", 25)
    monkeypatch.delattr(socket, "TCP_NOTSENT_LOWAT", raising=False)
    assert runpy.run_path(tcp_options.__file__)["TCP_NOTSENT_LOWAT"] == expected
