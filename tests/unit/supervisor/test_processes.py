"""The supervisor reports every failure of a node process, and restarts the process."""

import asyncio
import contextlib
import errno
import functools
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from agentworld_supervisor import launcher, processes
from agentworld_supervisor.processes import NodeProcess, rotate_log, start_time, terminate_leftover
from agentworld_util.forks import ForkServer
from tests import waiting
from tests.prerequisites import needs_linux
from tests.processes import ROOT

pytestmark = [pytest.mark.quick, pytest.mark.real_time]

SLEEP = ("import time; time.sleep(600)",)


@pytest.fixture(autouse=True)
def nodes_that_run_a_statement(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(launcher, "ENTRY_POINT", "tests.unit.util.statement")
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    with contextlib.closing(ForkServer(())) as server:
        monkeypatch.setattr(launcher, "FORK_SERVER", server)
        yield


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(processes, "FIRST_BACKOFF_SECONDS", 0.01)
    monkeypatch.setattr(processes, "MAX_BACKOFF_SECONDS", 0.01)


eventually = functools.partial(waiting.eventually, seconds=60)


def test_a_node_without_a_process_yet_counts_as_recently_started(tmp_path):
    assert NodeProcess("aurora-0", tmp_path, arguments=(), prepare=lambda: None).started_recently


async def test_a_failed_start_is_reported_and_retried(tmp_path, monkeypatch, text_snapshot):
    seen: list[str] = []
    errors = [OSError(errno.ENOSPC, "No space left on device", str(tmp_path / "config.json")), KeyError("port")]

    def prepare() -> None:
        seen.append(process.last_error)
        if errors:
            raise errors.pop(0)

    def refuse(*_: Any, **__: Any) -> bool:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(processes, "write_file", refuse)  # fails the write of the pid file, which is optional
    process = NodeProcess("aurora-0", tmp_path, arguments=SLEEP, prepare=prepare)
    process.start()
    try:
        await eventually(lambda: process.pid is not None)
        first = process.pid
        assert first is not None
        os.kill(first, 9)
        await eventually(lambda: process.pid not in (None, first))
    finally:
        await process.stop()

    assert process.starts == 2
    assert "path: No space left on device" in seen[1]
    assert str(tmp_path / "config.json") in seen[1]
    assert seen[1] == text_snapshot
    assert "unexpected KeyError" in seen[2]


@pytest.mark.slow
async def test_a_node_that_is_being_launched_is_stopped_too(tmp_path):
    is_launching = asyncio.Event()
    process = NodeProcess("aurora-0", tmp_path, arguments=SLEEP, prepare=is_launching.set)
    process.start()
    await is_launching.wait()
    await process.stop()
    assert (process.starts, process.pid) == (1, None)


@needs_linux("the open files in /proc")
@pytest.mark.parametrize("copy_file", [shutil.copy, os.link])
def test_a_leftover_process_is_terminated_only_through_its_own_directory(tmp_path, copy_file):
    original, copy = tmp_path / "original", tmp_path / "copy"
    original.mkdir()
    with (original / "log").open("ab") as log, subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=log) as left:
        noted = json.dumps({"pid": left.pid, "started": start_time(left.pid)})
        (original / "pid").write_text(noted)
        shutil.copytree(original, copy, copy_function=copy_file)
        (original / "log").unlink()

        assert not asyncio.run(terminate_leftover(copy))
        assert left.poll() is None
        assert asyncio.run(terminate_leftover(original))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("said", "stuck"),
    [("error (votes_missing) path: the file is not there", [False, True]), ("no such option", [False, False, True])],
)
async def test_a_node_is_marked_as_stuck_if_restarts_cannot_help(tmp_path, said, stuck):
    before_starts: list[bool] = []
    process = NodeProcess(
        "aurora-0",
        tmp_path,
        arguments=(f"import sys; sys.exit({said!r})",),
        prepare=lambda: before_starts.append(process.is_stuck),
    )
    process.start()
    try:
        await eventually(lambda: len(before_starts) >= len(stuck))
    finally:
        await process.stop()
    assert before_starts[: len(stuck)] == stuck
    assert process.last_error.endswith(f"exit code 1: {said}")


def test_a_log_is_rotated_while_it_is_open_for_writing(tmp_path, monkeypatch):
    monkeypatch.setattr(processes, "MAX_LOG_BYTES", 10)
    path = tmp_path / "log"
    with path.open("ab", buffering=0) as log:
        log.write(b"first\n")
        rotate_log(path)
        log.write(b"second\n")
        rotate_log(path)
        log.write(b"third\n")

    assert path.read_bytes() == b"third\n"
    assert (tmp_path / "log.1").read_bytes() == b"first\nsecond\n"


@pytest.mark.slow
@needs_linux("the states of threads in /proc")
def test_a_process_runs_until_its_last_thread_has_ended():
    """After a kill, the first thread can be a zombie while another one still holds the ports and locks."""
    code = "import ctypes, threading; threading.Thread(target=input).start(); ctypes.CDLL(None).pthread_exit(0)"
    with subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE) as process:
        try:
            waiting.wait_until(
                lambda: ") Z " in Path(f"/proc/{process.pid}/stat").read_text(), "the first thread has ended"
            )
            assert start_time(process.pid) is not None
        finally:
            process.kill()
        waiting.wait_until(lambda: start_time(process.pid) is None, "the process counts as ended before it is reaped")
