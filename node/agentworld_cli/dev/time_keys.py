"""Time control of a local world (pause, step, speed), for ``time`` and the keyboard shortcuts of ``dev``."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Mapping
from typing import Any

from agentworld_cli.dev.keyboard import single_keys
from agentworld_cli.formats import Output
from agentworld_cli.local_worlds import world_dir_for_gateway
from agentworld_cli.output import console, print_error
from agentworld_cli.suggestions import format_command
from agentworld_core.errors import AgentWorldError, InvalidField
from agentworld_supervisor.client import ControlClient
from agentworld_supervisor.lockfile import running_supervisor
from agentworld_supervisor.time_control import SPEEDS

KEYS_HELP = "keys: space to pause or resume, s to step, + to speed up, - to slow down"


def supervisor_client(gateway: str) -> ControlClient:
    """Return a client for the supervisor of the local world behind ``gateway``, or raise InvalidField."""
    world_dir = world_dir_for_gateway(gateway)
    if world_dir is None:
        message = (
            "time control is available only for worlds started on this machine with `agentworld up` or `agentworld dev`"
        )
        raise InvalidField(
            message, field="--gateway", value=gateway, remedy="run `agentworld list` to see the local worlds"
        )
    return ControlClient(running_supervisor(world_dir))


def describe_time(time_state: Mapping[str, Any]) -> str:
    """Describe a supervisor's time control state in one sentence: whether the world is paused, and its speed."""
    speed_text = "" if time_state["speed"] == 1 else f"{time_state['speed']} times as fast"
    if time_state["paused"]:
        beat_text = "" if time_state["beat"] is None else f" after beat {time_state['beat']}"
        speed_note = f"; it will run {speed_text}" if speed_text else ""
        return f"the world is paused{beat_text}{speed_note}"
    if time_state.get("beat_postponed"):
        return (
            "actions are being committed, but time is not advancing because the beat is postponed;"
            " run `agentworld status` for details"
        )
    if speed_text and time_state["beat"] is None:
        return f"the world is running; beats are set to run {speed_text}, but no rule subscribes to them"
    return f"the world is running {speed_text or 'at normal speed'}"


async def handle_time_keys(gateway: str, *, world_outlives: bool) -> None:
    """Pause, step and change the speed of a world on key presses, until cancelled. Without a terminal, only wait.

    ``world_outlives`` means that the world keeps running after this command. If the user leaves such a world paused, a
    reminder is printed.
    """
    if not (sys.stdin and sys.stdin.isatty()):
        await asyncio.Future()
    async with single_keys(sys.stdin.fileno()) as pressed:
        console.print(KEYS_HELP, style="dim")
        time_state: dict[str, Any] = {}
        try:
            while key := await pressed.get():
                try:
                    control = supervisor_client(gateway)
                    if request := _request_for_key(key, await control.time({})):
                        time_state = await control.time(request)
                        console.print(describe_time(time_state), style="cyan")
                except AgentWorldError as error:
                    print_error(error, Output.table)
        finally:
            if world_outlives and time_state.get("paused"):
                console.print(
                    f"the world is still paused; to resume it, run: {format_command('time', 'run', gateway=gateway)}"
                )


def _request_for_key(key: bytes, time_state: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return the time control request for a key press, or None if the key has no function."""
    speed_index = SPEEDS.index(time_state["speed"])
    requests: dict[bytes, dict[str, Any]] = {
        b" ": {"do": "run" if time_state["paused"] else "pause"},
        b"s": {"do": "step"},
        b"+": {"speed": SPEEDS[min(speed_index + 1, len(SPEEDS) - 1)]},
        b"-": {"speed": SPEEDS[max(speed_index - 1, 0)]},
    }
    return requests.get(key)
