"""Tests of ``sleep_aligned``, which makes periodic tasks wake up together."""

import asyncio

import pytest

from agentworld_node.util.aio import TICK_SECONDS, sleep_aligned


@pytest.mark.parametrize("seconds", [TICK_SECONDS, 1.0, 2.0, 15.0])
async def test_aligned_sleepers_wake_together_within_half_a_tick_of_their_delay(seconds):
    loop = asyncio.get_running_loop()
    woken: set[float] = set()

    async def look(begin: float) -> None:
        await asyncio.sleep(begin)
        began = loop.time()
        await sleep_aligned(seconds)
        assert loop.time() - began == pytest.approx(seconds, abs=TICK_SECONDS / 2 + 0.01)
        woken.add(round(loop.time() / TICK_SECONDS, 1))

    await asyncio.gather(*(look(number * TICK_SECONDS / 10) for number in range(10)))
    assert len(woken) <= 2


async def test_delay_shorter_than_a_tick_is_not_aligned():
    loop = asyncio.get_running_loop()
    began = loop.time()
    await sleep_aligned(0.01)
    assert loop.time() - began == pytest.approx(0.01, abs=0.005)
