"""Time control of a local world (pause, step, speed), for ``time`` and the keyboard shortcuts of ``dev``."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Mapping
from typing import Any

from agentworld_core.errors import AgentWorldError, InvalidField
from agentworld_node.cli.formats import Output
from agentworld_node.cli.keyboard import single_keys
from agentworld_node.cli.local_worlds import folder_behind
from agentworld_node.cli.output import console, print_error
from agentworld_node.cli.suggestions import format_command
from agentworld_node.supervisor.client import ControlClient
from agentworld_node.supervisor.lockfile import running_supervisor
from agentworld_node.supervisor.time_control import SPEEDS

KEYS = "keys: space pauses and goes on, s makes one step, + is faster, - is slower"


def supervisor_client(gateway: str) -> ControlClient:
    """Return a client for the supervisor of the local world behind ``gateway``, or raise InvalidField."""
    folder = folder_behind(gateway)
    if folder is None:
        says = "time is held only in a world that `agentworld up` or `agentworld dev` runs on this machine"
        raise InvalidField(says, field="--gateway", value=gateway, remedy="`agentworld list` shows those")
    return ControlClient(running_supervisor(folder))


def describe_time(now: Mapping[str, Any]) -> str:
    """Describe a supervisor's time control state in one sentence: whether the world is paused, and its speed."""
    fast = "" if now["speed"] == 1 else f"{now['speed']} times as fast"
    if now["paused"]:
        at = "" if now["beat"] is None else f" after beat {now['beat']}"
        speed_note = f"; it will run {fast}" if fast else ""
        return f"the world is paused{at}{speed_note}"
    if now.get("beat_postponed"):
        return "actions are committed, but time stands still because the beat is postponed; see agentworld status"
    if fast and now["beat"] is None:
        return f"the world runs; beats would come {fast}, but no rule listens to them"
    return f"the world runs {fast or 'at its usual speed'}"


async def follow_keys(gateway: str, *, stays: bool) -> None:
    """Pause, step and change the speed of a world on key presses, until cancelled. Without a terminal, only wait.

    ``world_outlives`` means that the world keeps running after this command. If the user leaves such a world paused, a
    reminder is printed.
    """
    if not (sys.stdin and sys.stdin.isatty()):
        await asyncio.Future()
    async with single_keys(sys.stdin.fileno()) as pressed:
        console.print(KEYS, style="dim")
        now: dict[str, Any] = {}
        try:
            while key := await pressed.get():
                try:
                    control = supervisor_client(gateway)
                    if wish := _wish_of(key, await control.time({})):
                        now = await control.time(wish)
                        console.print(describe_time(now), style="cyan")
                except AgentWorldError as error:
                    print_error(error, Output.table)
        finally:
            if stays and now.get("paused"):
                console.print(
                    f"you have paused the world; it runs again with: {format_command('time', 'run', gateway=gateway)}"
                )


def _wish_of(key: bytes, now: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return the time control request for a key press, or None if the key has no function."""
    place = SPEEDS.index(now["speed"])
    wishes: dict[bytes, dict[str, Any]] = {
        b" ": {"do": "run" if now["paused"] else "pause"},
        b"s": {"do": "step"},
        b"+": {"speed": SPEEDS[min(place + 1, len(SPEEDS) - 1)]},
        b"-": {"speed": SPEEDS[max(place - 1, 0)]},
    }
    return wishes.get(key)
