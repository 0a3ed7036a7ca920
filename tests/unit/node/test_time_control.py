"""A node applies the pause state from its time control file."""

import asyncio

import pytest

from agentworld_node.time_control import TIME_FILE, TimeControl, TimeState, encode_time_state
from agentworld_util.clock import monotonic_ms

pytestmark = pytest.mark.quick


async def test_step_releases_waiters_even_if_the_node_loads_it_after_its_deadline(tmp_path):
    file = tmp_path / TIME_FILE
    file.write_bytes(encode_time_state(TimeState(paused=True)))
    held = TimeControl(file)
    waiting = asyncio.create_task(held.wait_until_open())
    await asyncio.sleep(0)
    assert not waiting.done()
    file.write_bytes(encode_time_state(TimeState(paused=True, open_ms=monotonic_ms() - 1, beat=1)))
    assert held.reload()
    await waiting
