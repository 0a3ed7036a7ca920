"""Agents and the fast mode work without the modules and attributes that Python has only on Unix.

This is no test on Windows, whose file system and processes also behave differently.
"""

import errno
import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from agentworld_util.file_locks import lock_file

HIDE_UNIX = """
import asyncio, mmap, os, shutil, signal, socket, sys, tempfile  # the standard library knows its real platform
import aiohttp

sys.modules.update(dict.fromkeys("fcntl resource termios tty pty pwd grp syslog uvloop".split()))
for module, names in {
    os: '''geteuid getuid getegid getgid O_NOFOLLOW O_DIRECTORY O_CLOEXEC O_NONBLOCK fchmod chown fork register_at_fork
        fdatasync killpg setsid pread pwrite sched_getaffinity sysconf statvfs memfd_create''',
    signal: "SIGHUP SIGKILL SIGALRM SIGUSR1 SIGPIPE alarm setitimer pthread_sigmask",
    mmap: "MAP_PRIVATE MAP_ANONYMOUS PROT_READ",
}.items():
    for name in names.split():
        vars(module).pop(name, None)
"""

RULES = """
from agentworld import on, start

start({"total": 0})


@on("total.add")
def add(state, action, amount: int):
    state["total"] += amount
"""


def run_without_unix(program: str, directory: Path, *arguments: str) -> None:
    homes = {"XDG_DATA_HOME": str(directory / "data"), "XDG_CACHE_HOME": str(directory / "cache")}
    command = [sys.executable, "-W", "error", "-c", HIDE_UNIX + program, *arguments]
    subprocess.run(command, cwd=directory, env=os.environ | homes, check=True, timeout=300)


def test_the_client_is_imported_and_stores_and_locks_keys(tmp_path):
    program = """
import importlib, pathlib, pkgutil
import agentworld_client, agentworld_util
from agentworld_client.agent import connect
from agentworld_util.file_locks import locked_directory
from agentworld_util.files import write_atomically

modules = [*pkgutil.walk_packages(agentworld_client.__path__, "agentworld_client.")]
for module in [*modules, *pkgutil.walk_packages(agentworld_util.__path__, "agentworld_util.")]:
    if module.name not in ("agentworld_client.mcp.server", "agentworld_client.bucket.object_store"):  # they need extras
        importlib.import_module(module.name)
with locked_directory(pathlib.Path()):
    write_atomically(pathlib.Path("ada.pem"), b"key", mode=0o600, replace=False)
"""
    run_without_unix(program, tmp_path)
    assert (tmp_path / "ada.pem").read_bytes() == b"key"


def test_a_fast_world_runs_an_agent_and_keeps_the_results_of_a_sweep(tmp_path):
    (tmp_path / "total.py").write_text(RULES)
    program = """
from agentworld.experiments import batch_run
from agentworld.world import World

async def play(world):
    async with world.connect(agent="bob") as bob:
        await bob.register()
        await bob.act("total.add", amount=3)

def model(seed):
    world = World(["total.py"], seed=seed, fast=True)
    world.agent("ada").act("total.add", amount=2)
    return world.module_state("total")

assert batch_run(model, {}, results="results") == [{"seed": 0, "total": 2}]
world = World(["total.py"], fast=True)
asyncio.run(play(world))
assert world.module_state("total") == {"total": 3}
assert world.verify("world.tar").archive.height == world.height
"""
    run_without_unix(program, tmp_path)


def test_a_file_that_is_locked_on_windows_is_reported_as_on_unix(tmp_path, monkeypatch):
    def locking(_descriptor: int, _mode: int, _size: int) -> None:
        raise PermissionError(errno.EACCES, "Permission denied")

    with (tmp_path / "transcript").open("wb", buffering=0) as file, monkeypatch.context() as patch:
        file.write(b"line\n")
        patch.setitem(sys.modules, "fcntl", None)
        patch.setitem(sys.modules, "msvcrt", SimpleNamespace(locking=locking, LK_NBLCK=2))
        patch.setattr(sys, "platform", "win32")
        with pytest.raises(BlockingIOError):
            lock_file(file.fileno(), wait=False)
        assert file.tell() == 5
