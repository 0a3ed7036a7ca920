"""Commands can wait for a supervisor and stop it, even if it could not record the address of its control endpoint."""

import asyncio
import subprocess
import sys
from unittest.mock import Mock

import pytest

from agentworld_core.errors import NotAvailable
from agentworld_supervisor import processes, waiting
from agentworld_supervisor.lockfile import is_running

HOLDER = """
import sys, time
from pathlib import Path
from agentworld_supervisor.lockfile import SupervisorLock
SupervisorLock(Path(sys.argv[1])).acquire()
print("held", flush=True)
time.sleep(60)
"""


async def test_a_supervisor_without_disk_space_for_its_record_is_reported_and_can_be_stopped(
    tmp_path, monkeypatch, text_snapshot
):
    # This process stands in for the supervisor.
    with subprocess.Popen([sys.executable, "-c", HOLDER, str(tmp_path)], stdout=subprocess.PIPE) as holder:  # noqa: ASYNC220
        assert holder.stdout is not None
        assert holder.stdout.readline() == b"held\n"
        monkeypatch.setattr(processes, "MIN_FREE_BYTES", 1 << 62)
        with pytest.raises(waiting.WorldFailed, match=f"disk .*{tmp_path}.*agentworld down --data") as caught:
            await waiting.until_running(tmp_path, holder, tmp_path / "out")
        assert str(caught.value) == text_snapshot
        assert await waiting.stop_world(tmp_path)
        assert not is_running(tmp_path)


async def test_a_reset_during_startup_is_reported_without_naming_the_deleted_log(tmp_path, text_snapshot):
    with subprocess.Popen(["true"]) as supervisor:  # noqa: ASYNC220 - exits immediately
        supervisor.wait()
    with pytest.raises(NotAvailable, match="reset") as caught:
        await waiting.until_running(tmp_path, supervisor, tmp_path / "out")
    assert str(tmp_path) not in str(caught.value)
    assert str(caught.value) == text_snapshot


async def test_a_node_that_cannot_start_is_retried_every_fifteen_seconds(tmp_path):
    prepare = Mock(side_effect=OSError("no room"))
    process = processes.NodeProcess("aurora-0", tmp_path, arguments=(), prepare=prepare)
    process.start()
    await asyncio.sleep(40)
    prepare.reset_mock()
    await asyncio.sleep(60)
    await process.stop()
    assert (prepare.call_count, process.is_stuck) == (4, True)
