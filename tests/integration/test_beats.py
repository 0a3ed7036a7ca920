"""Beats in a world of real processes without actions, including while the leader is down."""

import os
import signal
from typing import Any

from agentworld_client.gateway import GatewayClient
from agentworld_client.governance.client import read_value
from agentworld_core.codec import decode_value
from agentworld_core.world.modules.state_records import ModuleStateRecord
from tests.clock import EXAMPLE
from tests.integration.worlds import LocalWorld, verify, world
from tests.waiting import until

CLOCK = {
    "moduleId": "clock",
    "version": "1.0.0",
    "artifact": {"configMapKeyRef": {"name": "clock", "key": "clock.wasm"}},
}


async def beats(client: GatewayClient) -> int:
    """Return the number of beats that the clock module has counted, and assert that this equals the number of the last
    beat.
    """
    value = await read_value(client, ModuleStateRecord.key("clock"))
    if value is None:
        return 0
    state: Any = decode_value(ModuleStateRecord.from_value(value).state)
    assert state[0] == state[1]
    return int(state[0])


async def test_beats_continue_when_the_leader_is_frozen_or_killed(tmp_path):
    manifest = world(4, genesis={"modules": [CLOCK], "beat": "500ms"}, gateway={"replicas": 1})
    async with LocalWorld(tmp_path, manifest) as local:
        (tmp_path / "manifests" / "clock").symlink_to(EXAMPLE)
        started = await local.up()
        async with local.client("aurora-gateway-0") as client:

            async def passes(count: int, what: str) -> None:
                before = await beats(client)

                async def passed() -> bool:
                    return await beats(client) >= before + count

                await until(passed, f"{count} beats {what}")

            await passes(5, "of a world in which nobody acts")
            writing = await local.when(lambda state: bool(state.writer), "somebody writes")
            leader = local.note_processes()[writing.writer]
            os.kill(leader, signal.SIGSTOP)
            await passes(5, "without the writer, which stands still")
            os.kill(leader, signal.SIGCONT)
            await passes(5, "after it goes on")
            following = await local.when(lambda state: bool(state.writer), "somebody writes")
            os.kill(local.note_processes()[following.writer], signal.SIGKILL)
            await passes(5, "after the writer was killed")

            await local.settled()
            report = await verify(client.url, "--genesis-hash", started.genesis_hash)
            assert report["height"] >= 20
