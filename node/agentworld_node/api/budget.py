"""One memory budget for all data that an HTTP server holds for its clients.

Requests, request bodies and unsent responses are charged to the account of their connection. Two rules keep the sum
bounded without locking out the clients that do read:

1. Backpressure. A large response is built, and a large body is read, only while the budget has room. To make room, the
   connections that have stalled are closed.
2. A hard limit. Some data cannot wait, such as request headers that have already arrived. When it takes the sum too far
   above the budget, connections are closed immediately, the stalled ones first.

No connection is closed while there is room, however slow its client is. An agent with a player token can use free room
too, but it loses anything above AGENT_BYTES first and without a grace period, so that it cannot delay the others.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Callable
from functools import partial

from agentworld_core.dataclass import dataclass
from agentworld_node.util.heap import trim_heap

BUDGET_BYTES = 32 * 1024 * 1024
# The hard limit is this far above the budget.
OVERDRAFT_BYTES = 16 * 1024 * 1024
AGENT_BYTES = 1024 * 1024
# The headers of an ordinary request are part of the fixed cost of a connection, which the connection limit bounds.
FREE_BYTES = 4 * 1024
# While the budget is full, a client must read or send something this often, and finish within HOLD_SECONDS. Without the
# second rule, a few clients that read very slowly could occupy the budget forever.
STALL_SECONDS = 1.0
HOLD_SECONDS = 10.0
POLL_SECONDS = 0.05
# Buffers above this size are tracked, so that the largest one can be exempted from the budget.
LARGE_BYTES = 1024 * 1024
# The heap is trimmed whenever evictions have freed this much.
TRIM_BYTES = 8 * 1024 * 1024


@dataclass(eq=False, kw_only=True)
class _Buffer:
    """Response data that one or more connections have yet to send.

    Its size counts only once toward the memory budget, against the client that retained it first.
    """

    data: bytes
    owner: str
    references: int = 0


class Account:
    """The memory that one connection holds, charged to the server's budget and to the share of ``owner``."""

    def __init__(self, budget: MemoryBudget, *, owner: str, disconnect: Callable[[], None]):
        self.owner = owner
        self.is_agent = self.is_unproven = False
        self.disconnect = disconnect
        self.waits_for_client = True
        self.progress_at = self.holding_since = time.monotonic()
        self.charged_bytes = 0
        self._budget = budget
        self._sizes: dict[str, int] = {}
        self._total_size = 0
        self._buffers: list[bytes] = []
        self._is_closed = False

    @property
    def size(self) -> int:
        """The charged bytes, including the full size of buffers that are shared with other connections."""
        return self.charged_bytes + sum(map(len, self._buffers))

    def is_stalled(self, now: float) -> bool:
        """Return whether the server has waited too long for the client to read or send."""
        return self.waits_for_client and now - self.progress_at >= STALL_SECONDS

    def is_overdue(self, now: float, *, within_share: bool) -> bool:
        """Return whether the connection may be closed to make room, in its own share or in the whole budget."""
        # The first request of an agent waits for room in the unproven share, which any holder of its token can fill.
        hold_seconds = STALL_SECONDS if within_share and self.is_unproven else HOLD_SECONDS
        return self.is_stalled(now) or now - self.holding_since >= hold_seconds

    def transfer(self, owner: str, *, is_agent: bool = False, is_unproven: bool = False) -> None:
        """Move the connection's charges to the share of another client, as when a proxy reuses the connection."""
        self.is_agent, self.is_unproven = is_agent, is_unproven
        if self.charged_bytes and owner != self.owner:
            self._budget.add(self.owner, -self.charged_bytes)
            self._budget.add(owner, self.charged_bytes)
        self.owner = owner

    def charge(self, purpose: str, size: int) -> None:
        """Set the number of bytes that this connection holds for one purpose, replacing the previous number.

        ``purpose`` is a label that distinguishes the connection's charges. If the server's total becomes too large,
        connections are closed, possibly including this one.
        """
        change = size - self._sizes.get(purpose, 0)
        if not change or self._is_closed:
            return
        self._sizes[purpose] = size
        self._total_size += change
        if self._total_size <= FREE_BYTES and not self.charged_bytes:
            return
        previous_bytes = self.charged_bytes
        self.charged_bytes = max(0, self._total_size - FREE_BYTES)
        if self.charged_bytes != previous_bytes:
            self._budget.add(self.owner, self.charged_bytes - previous_bytes)
            self._update()

    def retain(self, data: bytes) -> None:
        """Charge response data until it is released. This may close connections, including this one."""
        if not self._is_closed:
            self._buffers.append(data)
            self._budget.add_reference(data, self.owner)
            self._update()

    def try_retain(self, data: bytes) -> bool:
        """Charge response data to this connection if the memory budget allows it, and return whether it did.

        Small data is always allowed, and so is data that a connection has been charged for already.
        """
        fits = len(data) <= FREE_BYTES or self._budget.holds(data) or self._budget.has_room()
        if fits:
            self.retain(data)
        return fits

    def release(self, count: int) -> None:
        """Release the oldest ``count`` buffers, which have been sent."""
        for data in self._buffers[:count]:
            self._budget.remove_reference(data)
        del self._buffers[:count]
        self._update()

    def release_all(self) -> None:
        """Release all buffers."""
        if self._buffers:
            self.release(len(self._buffers))

    def close(self) -> None:
        """Release everything, and ignore later charges."""
        self._is_closed = True
        self._budget.add(self.owner, -self.charged_bytes)
        self.charged_bytes = 0
        self.release(len(self._buffers))

    def _update(self) -> None:
        """Track this account in the budget's ``holders`` for as long as it holds any memory.

        If it holds some, also close connections when the server's total is too far above the budget.
        """
        holders = self._budget.holders
        if not self.charged_bytes and not self._buffers:
            holders.discard(self)
            return
        if self not in holders:
            holders.add(self)
            self.progress_at = self.holding_since = time.monotonic()
        self._budget.enforce_hard_limit()


class MemoryBudget:
    """Tracks the memory of all connections of one server, and closes connections to keep it bounded."""

    def __init__(self) -> None:
        self.total_bytes = 0
        self.holders: set[Account] = set()
        # The memory of a closed connection is freed only in a later iteration of the event loop.
        self._closing_bytes = 0
        self._untrimmed_bytes = 0
        self._bytes_by_owner = Counter[str]()
        self._buffers: dict[int, _Buffer] = {}
        self._large_sizes: list[int] = []
        self._room_queue = asyncio.Lock()

    def add(self, owner: str, size: int) -> None:
        """Add a positive or negative number of bytes to the total and to a client's share."""
        self.total_bytes += size
        self._bytes_by_owner[owner] += size
        if not self._bytes_by_owner[owner]:
            del self._bytes_by_owner[owner]

    def holds(self, data: bytes) -> bool:
        """Return whether any connection has retained this buffer, compared by identity."""
        return id(data) in self._buffers

    def add_reference(self, data: bytes, owner: str) -> None:
        """Charge a buffer, unless another connection holds it already."""
        if not self.holds(data):
            self._buffers[id(data)] = _Buffer(data=data, owner=owner)
            self.add(owner, len(data))
            if len(data) > LARGE_BYTES:
                self._large_sizes.append(len(data))
        self._buffers[id(data)].references += 1

    def remove_reference(self, data: bytes) -> None:
        """Release a buffer, unless another connection still holds it."""
        buffer = self._buffers[id(data)]
        buffer.references -= 1
        if not buffer.references:
            del self._buffers[id(data)]
            self.add(buffer.owner, -len(data))
            if len(data) > LARGE_BYTES:
                self._large_sizes.remove(len(data))

    def has_room(self, owner: str | None = None) -> bool:
        """Return whether the server's connections together hold less memory than the budget allows.

        With an ``owner``, return instead whether that client holds less than half of the budget. The largest single
        response is not counted, so that a response that exceeds the whole budget can still be sent.
        """
        if owner is None:
            return self._without_largest(self.total_bytes) < BUDGET_BYTES
        return self._without_largest(self._bytes_by_owner[owner]) < BUDGET_BYTES // 2

    def has_spare_room(self) -> bool:
        """Return whether less than half of the budget is in use.

        Connections that hold memory without a time limit grow only while this is true, so that they cannot starve the
        requests that wait for room.
        """
        return self.total_bytes < BUDGET_BYTES // 2

    def is_exhausted(self) -> bool:
        """Return whether evicted connections still hold so much memory that no large input can be accepted now."""
        return self._closing_bytes > OVERDRAFT_BYTES

    async def make_room(self, owner: str | None = None) -> None:
        """Wait until ``has_room`` is true, and meanwhile close connections that stall or hold memory for too long."""
        if owner is not None:
            await self._evict_until_room(owner)
            return
        # First come, first served. Otherwise a flood of request bodies would take the room before any response.
        async with self._room_queue:
            await self._evict_until_room(None)

    async def _evict_until_room(self, owner: str | None) -> None:
        while not self.has_room(owner):
            now = time.monotonic()
            if owner is None:
                self._evict_borrowers()
            overdue = [
                account
                for account in self.holders
                if owner in (None, account.owner) and account.is_overdue(now, within_share=owner is not None)
            ]
            self._evict(overdue, until=lambda: self.has_room(owner))
            # We also yield after an eviction, so that the memory is freed before the caller allocates more.
            await asyncio.sleep(0 if self.has_room(owner) else POLL_SECONDS)

    def enforce_hard_limit(self) -> None:
        """Close connections until the budget has room, if the total is above the hard limit."""
        if self._without_largest(self.total_bytes) > BUDGET_BYTES + OVERDRAFT_BYTES:
            self._evict_borrowers()
            self._evict(list(self.holders), until=self.has_room)

    def _evict_borrowers(self) -> None:
        """Close connections of the agents that hold more than AGENT_BYTES, the largest first, until there is room."""
        borrowers: dict[str, list[Account]] = {}
        for account in self.holders:
            if account.is_agent and self._bytes_by_owner[account.owner] > AGENT_BYTES:
                borrowers.setdefault(account.owner, []).append(account)
        for owner in sorted(borrowers, key=self._bytes_by_owner.__getitem__, reverse=True):
            self._evict(borrowers[owner], until=partial(self._needs_nothing_from, owner))

    def _needs_nothing_from(self, owner: str) -> bool:
        return self.has_room() or self._bytes_by_owner[owner] <= AGENT_BYTES

    def _without_largest(self, size: int) -> int:
        # A single response, such as a blob, may be larger than the whole budget. If it counted, it could never be sent.
        return size - max(self._large_sizes, default=0)

    def _evict(self, candidates: list[Account], *, until: Callable[[], bool]) -> None:
        """Close candidate connections until ``until`` returns true, starting with the largest and longest idle."""
        now = time.monotonic()
        # A client that is reading has just made progress, so it comes last even if its response is the largest.
        candidates.sort(key=lambda account: account.size * (now - account.progress_at), reverse=True)
        previous_bytes = self.total_bytes
        for account in candidates:
            if until():
                break
            account.close()
            account.disconnect()
        if freed_bytes := previous_bytes - self.total_bytes:
            self._closing_bytes += freed_bytes
            asyncio.get_running_loop().call_soon(self._note_freed, freed_bytes)

    def _note_freed(self, size: int) -> None:
        self._closing_bytes -= size
        # Evicted connections leave holes in the heap, which Python's objects and large buffers cannot use. Without
        # trimming, each kind of stalled client would add its own peak to the memory of the process.
        self._untrimmed_bytes += size
        if self._untrimmed_bytes >= TRIM_BYTES:
            self._untrimmed_bytes = 0
            trim_heap()
