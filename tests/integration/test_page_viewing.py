"""Viewing an in-process world, an archive and an observed world on the web page."""

import asyncio
import contextlib
import errno
import json
import os
import pty
import re
import signal
import socket
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from agentworld.world import World
from agentworld_cli.world_view import observe_command
from agentworld_client import keys
from agentworld_client.agent import connect
from agentworld_client.gateway import GatewayClient
from agentworld_core.errors import NotAvailable
from agentworld_core.ids import peer_id_of
from tests import processes
from tests.browser import Chromium, page
from tests.integration.pages import has_all
from tests.integration.worlds import CLI, LocalWorld, run_cli, world

pytestmark = pytest.mark.integration

POND = """from agentworld import *
start({"frogs": 0})
@every_beat()
def grow(pond):
    pond["frogs"] += 1
"""
HAS_CONTROLS = "['act', 'pause'].some((id) => document.getElementById(id).checkVisibility())"


def pond(folder: Path, *, native: bool = False) -> World:
    (folder / "pond.py").write_text(POND)
    return World([folder / "pond.py"], native=native)


@contextlib.asynccontextmanager
async def running(*words: str) -> AsyncIterator[asyncio.subprocess.Process]:
    pipe = asyncio.subprocess.PIPE
    process = await processes.create_subprocess_exec(*CLI, *words, stdout=pipe, stderr=pipe)
    try:
        yield process
    finally:
        process.terminate()
        await process.communicate()


def url_in(line: bytes) -> str:
    return re.findall(r"http://[\w.]+:\d+/#token=\w+", line.decode())[0]


@pytest.mark.parametrize("native", [False, True])
async def test_page_follows_an_in_process_world_while_it_runs(tmp_path, capfd, native):
    run = pond(tmp_path, native=native)
    ada = run.agent("ada")
    with contextlib.closing(run.show()) as shown:
        assert f" {shown.url}\n" in capfd.readouterr().err
        async with page(tmp_path, Chromium) as seen:
            await seen.open(shown.url)
            await seen.shows("#pace[data-recording]")
            await seen.shows("body", "ada")
            for place in range(300):
                run.step([ada.action("agent.move", to=[place, 1])], ms=1000)
            await has_all(shown.url, run)
            await seen.shows("#when b", "301")
            await seen.shows("#modules", "300")
            await seen.put("#height", 124)
            await seen.shows("#modules", "123")
            assert not await seen.run(HAS_CONTROLS)
            assert not seen.problems
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", urlsplit(shown.url).port))


def test_show_reports_a_port_in_use(capfd, text_snapshot):
    with socket.create_server(("127.0.0.1", 0)) as taken, pytest.raises(NotAvailable) as caught:
        World().show(port=taken.getsockname()[1])
    assert str(caught.value) == text_snapshot
    assert os.strerror(errno.EADDRINUSE) in capfd.readouterr().err


async def test_script_in_a_terminal_serves_the_page_until_ctrl_c(tmp_path):
    ours, its = pty.openpty()
    script = "from agentworld.world import World\nworld = World()\nworld.show()\nworld.agent('ada')"
    env = {**os.environ, "TMPDIR": str(tmp_path)}
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", script, stdin=its, stdout=its, stderr=asyncio.subprocess.PIPE, env=env
    )
    try:
        while b"Ctrl-C" not in (line := await process.stderr.readline()):
            assert line
        same = World()
        same.agent("ada")
        await has_all(url_in(line), same)
    finally:
        process.send_signal(signal.SIGINT)
        _, rest = await process.communicate()
        os.close(ours)
        os.close(its)
    assert (process.returncode, rest, os.listdir(tmp_path)) == (0, b"", [])


async def test_show_serves_an_archive_and_rejects_invalid_files(tmp_path, text_snapshot):
    run, archive = pond(tmp_path), tmp_path / "run.tar"
    run.agent("ada")
    run.step(ms=70_000)
    run.export(archive)
    async with running("show", str(archive), "--output", "json") as process:
        url = json.loads(await process.stdout.readline())["gateway"]
        async with GatewayClient(url) as client:
            assert await client.table() == run.table(), "a reader waits for the end of the replay"
        await has_all(url, run)
        async with GatewayClient(url) as client:
            assert (await client.consensus())["verdict"]["waited_ms"] == 0, "it waits for no beat"
        refused = await run_cli("submit", "--gateway", url, "--key", key_file(tmp_path), "agent.register", "{}")
        assert refused.returncode
        assert refused.stdout + refused.stderr == text_snapshot
    assert process.returncode == 0

    archive.write_bytes(archive.read_bytes()[:-20_000])
    for wrong in (archive, tmp_path / "pond.py", tmp_path / "none.tar", "-"):
        failed = await run_cli("show", str(wrong), typed="no recording")
        assert failed.returncode
        assert (failed.stderr[:7], "unexpected" in failed.stderr) == ("error (", False), failed.stderr


def key_file(folder: Path) -> str:
    keys.save(keys.generate(), folder / "bob.pem")
    return str(folder / "bob.pem")


async def test_observer_serves_a_read_only_page(tmp_path, monkeypatch):
    options = {"following": [], "replaying": ["--replay"]}
    identities = {name: keys.generate() for name in options}
    manifest = world(1, network={"allowedPeers": [peer_id_of(key.public_key) for key in identities.values()]})
    async with page(tmp_path, Chromium) as seen, LocalWorld(tmp_path, manifest) as local:
        state = await local.up()
        async with connect(state.gateway, key=keys.generate(), agent="ada") as ada:
            await ada.register()
        for name, more in options.items():
            (tmp_path / name).mkdir()
            monkeypatch.chdir(tmp_path / name)
            keys.save(identities[name], tmp_path / name / "observer.pem")
            async with running(*observe_command(state).split()[1:], *more) as process:
                while b"web UI" not in (line := await process.stderr.readline()):
                    assert line
                await seen.open(url_in(line))
                await seen.shows("#events", "ada")
                assert not await seen.run(HAS_CONTROLS), name
