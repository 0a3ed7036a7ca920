"""Replace an agent's key, and die by SIGKILL at a given step. Run it with the arguments LINK STEP [KEY_FILE].

A step ends with each write that reaches the disk or the gateway. The program exits normally if it has fewer steps.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import signal
import sys

from agentworld_client.agent import connect
from agentworld_client.gateway import GatewayClient

steps = itertools.count(1)
fsync, post = os.fsync, GatewayClient._post


def end_step() -> None:
    if next(steps) == int(sys.argv[2]):
        os.kill(os.getpid(), signal.SIGKILL)


def sync_as_step(descriptor: int) -> None:
    fsync(descriptor)
    end_step()


async def post_as_steps(client, actions, wait):
    await post(client, actions, False)
    end_step()  # the change is pending
    results = await post(client, actions, wait)
    end_step()
    return results


async def main() -> None:
    async with connect(sys.argv[1], key=sys.argv[3] if len(sys.argv) > 3 else None) as agent:
        await agent.rekey()


os.fsync, GatewayClient._post = sync_as_step, post_as_steps
asyncio.run(main())
