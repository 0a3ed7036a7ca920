"""Pause, step and speed up a local world.

The supervisor writes the requested state to ``time.json`` in the world directory, and every node watches that file. A
step lets the waiting actions into a paused world, and then allows one beat (the periodic timer event of the modules).
"""

from __future__ import annotations

import asyncio
import dataclasses
from pathlib import Path
from typing import Any

from agentworld_client.access.credentials import Endpoint
from agentworld_client.gateway import GatewayClient
from agentworld_core.errors import InvalidField, TimedOut
from agentworld_node.time_control import PAUSED_POLL_SECONDS, TIME_FILE, TimeState, encode_time_state
from agentworld_supervisor.files import write_file
from agentworld_util.clock import monotonic_ms, unix_ms
from agentworld_util.os_errors import system_refused

COMMANDS = ("pause", "step", "run")
SPEEDS = (1, 2, 5, 10)
"""The allowed speed factors, which multiply the rate of beats (the modules' periodic timer events).

By default there are ten blocks and one beat per second. A block has at most one beat, so 10 is the limit.
"""
STEP_WINDOW_MS = 300
"""The time for which a single step of a paused world accepts actions, before the modules' timer event runs.

It is long enough for all waiting actions, even from clients that are retrying.
"""
STEP_TIMEOUT_SECONDS = 20.0


class TimeController:
    """Pauses, steps and speeds up a world by writing its time control file.

    It is the only writer of that file, and handles one request at a time.
    """

    def __init__(self, folder: Path):
        self._file = folder / TIME_FILE
        self._state = TimeState()
        self._lock = asyncio.Lock()

    def reset(self, control: str) -> None:
        """Reset the world to run at normal speed, whatever an earlier run has left in the file.

        ``control`` is the URL of the control endpoint, which the nodes pass on to clients. Raise OSError if the file
        cannot be written.
        """
        self.delete_file()
        self._state = TimeState(control=control, started_ms=unix_ms())
        write_file(self._file, encode_time_state(self._state))

    def delete_file(self) -> None:
        """Delete the time control file."""
        self._file.unlink(missing_ok=True)

    async def change(self, request: object, gateway: Endpoint) -> dict[str, Any]:
        """Apply a time control request, and return the resulting time state as this gateway reports it.

        The request is ``{"do": "pause" | "step" | "run", "speed": N}``, and both keys are optional. Raise InvalidField
        for any other request, and TimedOut if the beat of a step does not happen.
        """
        if not isinstance(request, dict) or request.keys() - {"do", "speed"}:
            raise InvalidField("must be an object with only the fields 'do' and 'speed'", field="body", value=request)
        for name, allowed in (("do", COMMANDS), ("speed", SPEEDS)):
            if name in request and (request[name] not in allowed or type(request[name]) is not type(allowed[0])):
                raise InvalidField(f"must be one of {', '.join(map(str, allowed))}", field=name, value=request[name])
        async with self._lock, GatewayClient(gateway.url, credentials=gateway.credentials) as client:
            paused = self._state.paused
            if "do" in request:
                paused = request["do"] in ("pause", "step")
            self._update(paused=paused, speed=request.get("speed", self._state.speed))
            if request.get("do") == "step":
                await self._step(client)
            return await client.time()

    async def _step(self, client: GatewayClient) -> None:
        """Advance a paused world by one step, and wait until the step is complete.

        A step admits the waiting actions, and then runs one beat (the modules' periodic timer event) if the world has
        beats. Raise TimedOut if that beat does not occur.
        """
        beat = (await client.time())["beat"]
        self._update(open_ms=monotonic_ms() + STEP_WINDOW_MS, beat=0 if beat is None else beat + 1)
        await asyncio.sleep(STEP_WINDOW_MS / 1000)
        deadline = monotonic_ms() + STEP_TIMEOUT_SECONDS * 1000
        while beat is not None and (await client.time())["beat"] == beat:
            if monotonic_ms() > deadline:
                raise TimedOut(
                    "timed out waiting for the beat of this step", remedy="run `agentworld status` to find the cause"
                )
            await asyncio.sleep(PAUSED_POLL_SECONDS)

    def _update(self, **changes: Any) -> None:
        state = dataclasses.replace(self._state, **changes)
        try:
            write_file(self._file, encode_time_state(state), within=self._file.parent)
        except OSError as error:
            raise system_refused(error, "failed to save the time control state", path=self._file) from error
        self._state = state
