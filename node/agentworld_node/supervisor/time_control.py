"""Pause, step and speed of a world of this machine, as its supervisor sets them."""

from __future__ import annotations

import asyncio
import dataclasses
from pathlib import Path
from typing import Any

from agentworld_client.gateway import GatewayClient
from agentworld_client.util.clock import monotonic_ms
from agentworld_client.util.os_errors import system_refused
from agentworld_core.errors import InvalidField, TimedOut
from agentworld_node.supervisor.files import write_file
from agentworld_node.time_control import PAUSED_POLL_SECONDS, TIME_FILE, TimeState, encode_time_state

WISHES = ("pause", "step", "run")
SPEEDS = (1, 2, 5, 10)
"""A block has one beat at most, and a world that says nothing else has ten blocks and one beat in a second."""
OPEN_MS = 300
"""So long a step lets actions in before its beat: all that wait, also of clients that are just asking again."""
STEP_SECONDS = 20.0


class TimeKeeper:
    """The only writer of a world's hold; it takes one wish after the other."""

    def __init__(self, folder: Path):
        self._file = folder / TIME_FILE
        self._hold = TimeState()
        self._turn = asyncio.Lock()

    def begin(self, control: str) -> None:
        """Lets time go as usual, whatever an earlier run has left; raises OSError."""
        self.end()
        self._hold = TimeState(control=control)
        write_file(self._file, encode_time_state(self._hold))

    def end(self) -> None:
        """Removes the hold."""
        self._file.unlink(missing_ok=True)

    async def change(self, wish: object, gateway: str) -> dict[str, Any]:
        """Follows ``{"do": ..., "speed": ...}``, where each may be left out; returns how time goes then."""
        if not isinstance(wish, dict) or wish.keys() - {"do", "speed"}:
            raise InvalidField("must be an object of do and speed", field="body", value=wish)
        for name, known in (("do", WISHES), ("speed", SPEEDS)):
            if name in wish and (wish[name] not in known or type(wish[name]) is not type(known[0])):
                raise InvalidField(f"must be one of {', '.join(map(str, known))}", field=name, value=wish[name])
        async with self._turn, GatewayClient(gateway) as client:
            paused = wish["do"] != "run" if "do" in wish else self._hold.paused
            self._set(paused=paused, speed=wish.get("speed", self._hold.speed))
            if wish.get("do") == "step":
                await self._step(client)
            return await client.time()

    async def _step(self, client: GatewayClient) -> None:
        beat = (await client.time())["beat"]
        self._set(open_ms=monotonic_ms() + OPEN_MS, beat=0 if beat is None else beat + 1)
        await asyncio.sleep(OPEN_MS / 1000)
        deadline = monotonic_ms() + STEP_SECONDS * 1000
        while beat is not None and (await client.time())["beat"] == beat:
            if monotonic_ms() > deadline:
                raise TimedOut("the beat of this step has not come yet", remedy="see why: agentworld status")
            await asyncio.sleep(PAUSED_POLL_SECONDS)

    def _set(self, **changes: Any) -> None:
        hold = dataclasses.replace(self._hold, **changes)
        try:
            write_file(self._file, encode_time_state(hold), within=self._file.parent)
        except OSError as error:
            raise system_refused(error, "time cannot be held", path=self._file) from error
        self._hold = hold
