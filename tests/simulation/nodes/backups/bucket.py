"""A bucket in memory that follows the rules of a kind of store, takes virtual time, and sometimes fails."""

from __future__ import annotations

import asyncio
import dataclasses
import math
import random
import time
from collections.abc import Callable

from tests.simulation.nodes.backups.stores import EXISTS, Refusal, Store

LATENCY_SECONDS = (0.005, 0.05)
THROTTLE_SECONDS = (1.0, 3.0)
CALM_SECONDS = 15.0
"""The least time between two periods of throttling, so that a stop meets only one."""
OUTAGES = (Refusal(0, ""), Refusal(500, "InternalError"))
STUCK_SECONDS = 45.0
"""The time for which an outage may keep failing the same request, so that the error outlasts the retries."""
KEY_SECONDS = 150.0
"""The interval at which a new key is issued. Each key is valid for two intervals."""


@dataclasses.dataclass
class Request:
    """A request, which the library may send several times."""

    method: str
    path: str
    data: bytes | None = None
    key_id: str = ""
    has_checksum: bool = False
    has_condition: bool = False
    is_extra: bool = False
    """Whether the store has caused this request, with a short page or with an error that the library retries."""


class Bucket:
    """The objects of all prefixes.

    ``rng`` decides about the outages and the latency. All draws for the kind of store come from ``store_rng``.
    """

    def __init__(self, rng: random.Random, store: Store, store_rng: random.Random):
        self.objects: dict[str, bytes] = {}
        self.written_at: dict[str, float] = {}
        self.store, self.store_rng, self._rng = store, store_rng, rng
        self.failure_rate = 0.0
        self.on_request: Callable[[Request, Refusal | None], None] = lambda _request, _refusal: None
        self.on_upload: Callable[[str], None] = lambda _path: None
        self.on_outage: Callable[[], None] = lambda: None
        self._throttles_until = -math.inf
        self._stuck_until: dict[tuple[str, str], float] = {}

    def under(self, prefix: str) -> dict[str, bytes]:
        return {path: data for path, data in self.objects.items() if path.startswith(f"{prefix}/")}

    def copy(self, source: str, target: str, *, before: float = float("inf")) -> None:
        """Copy the objects of a prefix, or those that were written before a Unix time."""
        for path, data in self.under(source).items():
            if self.written_at[path] < before:
                copied = target + path.removeprefix(source)
                self.objects[copied], self.written_at[copied] = data, self.written_at[path]

    @property
    def newest_key(self) -> int:
        return int(time.time() // KEY_SECONDS)

    async def serve(self, request: Request) -> Refusal | None:
        """Delay a request, and return its error, if any. An upload that an outage fails may have taken effect."""
        rng = self.store_rng if request.is_extra else self._rng
        target = request.method, request.path
        is_stuck = self.failure_rate > 0 and time.time() < self._stuck_until.get(target, 0)
        fails = rng.random() < self.failure_rate or is_stuck
        if fails and not is_stuck and self.store_rng.random() < 0.5:
            self._stuck_until[target] = time.time() + STUCK_SECONDS
        arrives = not fails or (self.failure_rate < 1 and rng.random() < 0.5)
        refusal = self._judge(request) if arrives else None
        self.on_request(request, OUTAGES[0] if fails else refusal)
        if request.data is not None and arrives and refusal is None:
            self.on_upload(request.path)
            self.objects[request.path], self.written_at[request.path] = request.data, time.time()
        await asyncio.sleep(rng.uniform(*LATENCY_SECONDS))
        if not fails:
            return refusal
        self.on_outage()
        return rng.choice(OUTAGES)

    def _judge(self, request: Request) -> Refusal | None:
        store = self.store
        if store.throttled and self._is_throttling(request):
            return store.throttled
        if store.expired and int(request.key_id) < self.newest_key - 1:
            return store.expired
        if request.data is None:
            return None
        age = time.time() - self.written_at.get(request.path, -math.inf)
        rules = (
            (not request.has_condition, store.without_condition),
            (request.has_condition, store.with_condition),
            (not request.has_checksum, store.without_checksum),
            (age < 1, store.rapid_overwrite),
            (request.path in self.objects, store.overwrite),
            (request.path in self.objects and request.has_condition, EXISTS),
        )
        return next((refusal for applies, refusal in rules if applies and refusal), None)

    def _is_throttling(self, request: Request) -> bool:
        """Return whether a request falls in a period of throttling. Uploads often start one."""
        probability = 0.3 if request.method == "PUT" else 0.02
        if time.time() > self._throttles_until + CALM_SECONDS and self.store_rng.random() < probability:
            self._throttles_until = time.time() + self.store_rng.uniform(*THROTTLE_SECONDS)
        return time.time() < self._throttles_until
