"""Watch a node's volume between commits: notice that it is full or has grown, and keep its forecast up to date."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Sequence

from agentworld_client.bucket.layout import PAGE_ROWS
from agentworld_client.nodes.disk_time import describe_time_left
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError
from agentworld_node.backup.pruning import Pruner
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.storage.forecast import Forecast, Period, Sample, add_period, forecast
from agentworld_node.util.aio import sleep_aligned

log = logging.getLogger(__name__)

CHECK_SECONDS = 2.0
SAMPLE_SECONDS = 10.0
SPARE_FILE_RETRY_SECONDS = 600.0


@dataclass(eq=False, kw_only=True)
class DiskMonitor:
    """Checks and samples the space of a node's data directory."""

    ledger: Ledger
    pruner: Pruner
    is_in_sync: Callable[[], bool]
    forecast: Forecast | None = None
    _periods: Sequence[Period] = ()
    _previous: Sample | None = None
    _missing_snapshot: int | None = None
    _spare_file_due_at: float = -math.inf

    @property
    def seconds_left(self) -> int | None:
        """The time until the node stops for lack of space: 0 if it has, and None if the time is unknown."""
        if self.ledger.full:
            return 0
        return None if self.forecast is None else self.forecast.seconds_left

    def warning(self, is_open: bool) -> str | None:
        """Return the message of the alert, an empty string if there is no need for one, or None if that is unknown."""
        if self.forecast is None or self.ledger.full:
            return None
        if not self.forecast.needs_alert(is_open=is_open):
            return ""
        message = f"the data directory will be {describe_time_left(self.forecast.seconds_left)}"
        cause = ", because of spec.storage.maxBlobBytes" if self.forecast.is_size_limit else ""
        return f"{message}{cause}; {self.ledger.persistence.remedy(is_size_limit=self.forecast.is_size_limit)}"

    async def run(self) -> None:
        """Watch the volume until canceled."""
        sample_at = -math.inf
        while True:
            now, was_full = asyncio.get_running_loop().time(), self.ledger.full
            try:
                await self.ledger.persistence.check_space()
                if now >= sample_at or was_full:
                    sample_at = now if was_full else now + SAMPLE_SECONDS
                    self.sample(now)
                    await self._keep_spare_file(now)
            except AgentWorldError as error:
                log.warning("failed to check the disk space, will retry: %s", error)
                self.forecast = None
            await sleep_aligned(CHECK_SECONDS)

    def sample(self, now: float) -> None:
        """Measure the node's size, and update the forecast."""
        ledger, persistence = self.ledger, self.ledger.persistence
        current = Sample(now, ledger.height, ledger.first_height, persistence.used_bytes, persistence.space.room())
        was_missing, self._missing_snapshot = self._missing_snapshot, ledger.kept.next_to_build()
        has_built_old_snapshots = was_missing not in (None, self._missing_snapshot)
        is_steady = self.is_in_sync()
        if is_steady and self._previous is not None and not has_built_old_snapshots:
            self._periods = add_period(self._periods, self._previous, current)
        self._previous = current if is_steady else None
        self.forecast = forecast(
            self._periods,
            current,
            max_bytes=persistence.max_bytes,
            retained_blocks=self._retained_blocks(),
            nodes=len(ledger.next_directory().members),
        )

    def _retained_blocks(self) -> int | None:
        """Return the most blocks that this node keeps, or None if it deletes none at present."""
        retention, bucket = self.ledger.retention, self.pruner.bucket
        is_pruning = self.pruner.is_enabled and not (bucket.problem or bucket.pruning_problem or bucket.lag_reason)
        if retention.keeps_history and not is_pruning:
            return None
        return (retention.snapshots + 1) * self.ledger.genesis.parameters.snapshot_interval + PAGE_ROWS

    async def _keep_spare_file(self, now: float) -> None:
        space = self.ledger.persistence.space
        if now >= self._spare_file_due_at and not self.ledger.full and space.needs_spare_file():
            # Under a quota, the volume seems to have space, and each attempt takes the last bytes.
            self._spare_file_due_at = now + SPARE_FILE_RETRY_SECONDS
            await asyncio.to_thread(space.create_spare_file)
            self._spare_file_due_at = now
