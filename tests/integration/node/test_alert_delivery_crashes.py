"""Alert delivery under SIGKILL at queue writes: no alert is lost, and few are sent twice."""

import asyncio
import os
import sys
from collections import Counter
from pathlib import Path

import pytest

from agentworld_node.alerts.queue import AlertQueue
from tests.integration.node.alerting import ALERT_COUNT, CODES, REFUSED, WRITES
from tests.unit.node.alerts.conftest import receiver
from tests.waiting import eventually

pytestmark = pytest.mark.integration

REPOSITORY = Path(__file__).parents[3]

__all__ = ["receiver"]


@pytest.mark.long
async def test_all_alerts_are_delivered_despite_kills_at_every_kind_of_write(receiver, tmp_path):
    queue, receiver.refused = tmp_path / "alerts.sqlite", (REFUSED,)
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "tests.integration.node.alerting", str(queue), receiver.url),
        env={**os.environ, "PYTHONPATH": os.pathsep.join((str(REPOSITORY / "node"), str(REPOSITORY)))},
        cwd=REPOSITORY,
        stdout=asyncio.subprocess.PIPE,
    )
    try:
        await eventually(lambda: len(receiver.requests) >= ALERT_COUNT, seconds=500)
        refused, receiver.refused = len(receiver.requests), ()
        said, _ = await process.communicate()
        assert process.returncode == 0
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    kills = said.decode().splitlines()
    assert {f"{write} {moment}" for write in WRITES for moment in ("before", "after")} <= set(kills)
    with AlertQueue.open(queue) as found:
        now = found.counters()
    assert (now.accepted, now.delivered, now.waiting, now.dead, now.dropped) == (ALERT_COUNT, ALERT_COUNT, 0, 0, 0)
    codes = receiver.taken()
    taken = Counter(code for n, code in enumerate(codes) if n >= refused or not code.startswith(REFUSED))
    assert set(taken) == set(CODES)
    # Only one alert is in flight at a time, so each kill causes at most one duplicate.
    assert taken.total() <= ALERT_COUNT + len(kills)
