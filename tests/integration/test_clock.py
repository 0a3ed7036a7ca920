"""The world's clock on real nodes."""

import asyncio
from typing import Any

import pytest

from agentworld_client import keys
from agentworld_client.agent import connect
from tests.integration.test_time_control import inn
from tests.integration.worlds import verify
from tests.waiting import until

pytestmark = pytest.mark.integration

STOP_MS = 3000


async def test_clock_stands_still_in_a_pause_and_a_shutdown_between_two_beats(tmp_path):
    async with inn(tmp_path, beat="1h") as local:
        key = keys.generate()
        async with connect((await local.up()).gateway, key=key, agent="ada") as ada:

            async def commit() -> tuple[int, int]:
                """Commit a block, and return its clock and the total time for which the clock has stood still."""
                await ada.act("agent.move", to=[1, 1])
                world = await ada.client.player_world()
                return world["clock_ms"], world["time_ms"] - world["clock_ms"]

            await ada.register()
            first_ms, first_stopped_ms = await commit()
            await local.control().time({"do": "pause"})
            paused = await ada.client.player_world()

            async def has_lasted() -> bool:
                return (await ada.client.player_world())["now_ms"] >= paused["now_ms"] + STOP_MS

            await until(has_lasted, "the pause has lasted")
            later = await ada.client.player_world()
            assert (later["clock_now_ms"], later["clock_rate"]) == (paused["clock_now_ms"], 0)
            await local.control().time({"do": "run"})

            async def has_run() -> bool:
                return (await commit())[0] > first_ms + STOP_MS

            await until(has_run, "the clock runs again")
            _, second_stopped_ms = await commit()
            assert second_stopped_ms >= first_stopped_ms + STOP_MS // 2  # the gateway may notice a pause first
        await local.down()
        await asyncio.sleep(STOP_MS / 1000)
        gateway = (await local.up()).gateway
        async with connect(gateway, key=key, agent="ada") as ada:

            async def read_known_clock() -> dict[str, Any] | None:
                world = await ada.client.player_world()
                return None if world["clock_now_ms"] is None else world

            world = await until(read_known_clock, "the gateway knows the clock")
            assert world["now_ms"] - world["clock_now_ms"] >= second_stopped_ms + STOP_MS
            assert (await commit())[1] >= second_stopped_ms + STOP_MS
        await verify(gateway)
