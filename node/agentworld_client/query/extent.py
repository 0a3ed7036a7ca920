"""Find where the history of a source ends, and whether newer blocks may be missing from it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Protocol, runtime_checkable

from agentworld_client.errors import GatewayError, nonsense
from agentworld_client.events import EventFilter
from agentworld_client.source import WorldSource, read_latest_height
from agentworld_core.access import PLAYER_ROLE
from agentworld_core.backoff import Backoff
from agentworld_core.dataclass import dataclass

SILENCE_SECONDS = 30.0
"""How long a gateway that is behind may stay at one height. Compiling a module can take several seconds."""

Progress = Callable[[int, int], None]
"""A callback that takes the current height and the target height."""


def ignore_progress(_done: int, _goal: int) -> None:
    """Show no progress."""


@runtime_checkable
class Gateway(WorldSource, Protocol):
    """The part of ``GatewayClient`` that a reader uses. That class depends on this package."""

    is_player: bool

    @property
    def is_stalled(self) -> bool:
        """Whether the gateway has reported a stall."""
        ...

    async def status(self) -> dict[str, Any]:
        """Return the node's status document."""
        ...

    async def player_world(self) -> dict[str, Any]:
        """Return the facts that every player may read."""
        ...

    async def description(self) -> dict[str, Any]:
        """Return the description of the world's actions and modules."""
        ...

    async def state_entries(self, prefix: str, *, most: int | None) -> list[dict[str, Any]]:
        """Return the first entries of the latest state whose keys have a prefix."""
        ...

    async def _list_events(self, wanted: EventFilter, start: int, last: int) -> tuple[list[dict[str, Any]], int]: ...


@dataclass(frozen=True)
class End:
    """The latest height of a source. ``doubt`` says why the world may have newer blocks, and is otherwise empty."""

    height: int
    doubt: str = ""

    @property
    def warning(self) -> str:
        """The doubt as a warning for a reader that does not stop at it, or an empty text."""
        return self.doubt and f"the source ends at height {self.height} and may lack newer blocks, because {self.doubt}"


@dataclass(frozen=True)
class _Position:
    """A gateway's height, the highest block that it has heard of, and why it may lack blocks."""

    height: int
    known_height: int
    lag_reason: str


async def find_end(source: WorldSource, *, enough: int | None = None, progress: Progress = ignore_progress) -> End:
    """Return the end of a source. Wait for a gateway that is replaying or catching up, as long as it advances.

    The wait ends at the height ``enough``. An archive, a data directory and a bucket cannot know of later blocks, so
    their end has no doubt.
    """
    if not isinstance(source, Gateway) or getattr(source, "is_in_process", False):
        return End(await read_latest_height(source))
    now = asyncio.get_running_loop().time
    backoff = Backoff(initial=0.02, maximum=0.5)
    goals = [] if enough is None else [enough]
    has_target, height, deadline = False, -1, 0.0
    while True:
        position = await _read_position(source)
        if position.height >= min(goals, default=position.height + 1):
            return End(position.height)
        if source.is_stalled:
            return End(position.height, "the gateway is stalled")
        if not position.lag_reason:
            return End(position.height)
        if not has_target and position.known_height > position.height:
            # The target stays fixed, because a slow gateway of a busy world may never catch up with the latest block.
            goals.append(position.known_height)
            has_target = True
        if position.height > height:
            height, deadline = position.height, now() + SILENCE_SECONDS
        if now() >= deadline:
            return End(height, f"the gateway has received no block for {SILENCE_SECONDS:.0f} s ({position.lag_reason})")
        progress(height, min(goals, default=height))
        await asyncio.sleep(backoff.delay)
        backoff.increase()


async def _read_position(client: Gateway) -> _Position:
    if not client.is_player:
        try:
            status = await client.status()
        except GatewayError as error:
            if error.reason != PLAYER_ROLE:
                raise
        else:
            return _parse_position(status)
    world = await client.player_world()
    return _Position(world["height"], world["height"], "it is catching up" if world.get("behind") else "")


def _parse_position(status: dict[str, Any]) -> _Position:
    """Raise GatewayError unless a status says whether the node is behind. A part must never pass for the whole."""
    match status:
        case {"head": {"height": int(height)}, "sync": {"network_height": int(known), "behind": bool(behind)} as sync}:
            is_behind = behind or known > height
            return _Position(height, known, (sync.get("reason") or "it is catching up") if is_behind else "")
    raise nonsense("/v1/status", "expected head.height, sync.network_height and sync.behind")
