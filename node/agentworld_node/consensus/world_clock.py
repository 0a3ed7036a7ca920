"""The node's side of the world's clock: observe whether the world runs. ``ledger.stopwatch`` does the accounting."""

from __future__ import annotations

from collections.abc import Callable

from agentworld_core.consensus.status import STALLED_MS
from agentworld_core.dataclass import dataclass
from agentworld_core.ledger.stopwatch import Activity, Sample, Stopwatch
from agentworld_core.membership.directory import is_shared
from agentworld_core.world.modules.module_table import last_beat
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.time_control import TimeControl
from agentworld_util.clock import monotonic_ms, unix_ms


@dataclass(kw_only=True, eq=False)
class WorldClock:
    """Tells the proposer for how long the world has run, and the players what its clock shows between blocks.

    ``can_commit`` returns whether the node can store blocks and reaches a quorum, ``waited_ms`` for how long a block
    has been needed, and ``is_proposer`` whether this node expects to build the next block.
    """

    ledger: Ledger
    time_control: TimeControl
    can_commit: Callable[[], bool]
    waited_ms: Callable[[], int]
    is_proposer: Callable[[], bool]

    def __post_init__(self) -> None:
        first = Sample(activity=Activity.UNAVAILABLE, monotonic_ms=monotonic_ms(), unix_ms=unix_ms())
        chain = self.ledger.chain
        # A shared world may have run on the nodes of other parties while this machine's supervisor was down.
        started_ms = 0 if is_shared(chain.directory_at(chain.next_height)) else self.time_control.state.started_ms
        self._stopwatch = Stopwatch(first, chain.time_ms, started_ms=started_ms)

    def poll(self) -> None:
        """Look for a pause, and record whether the world is running. Call this once a second."""
        self.time_control.reload()
        self._sample()

    def _sample(self) -> None:
        control, waited_ms = self.time_control.state, self.waited_ms()
        if control.paused:
            activity = Activity.PAUSED
        elif waited_ms < STALLED_MS and self.can_commit():
            activity = Activity.RUNNING
        else:
            activity = Activity.UNAVAILABLE
        is_sped_up = control.speed > 1 and last_beat(self.ledger.chain.tree) is not None  # only beats move time ahead
        self._stopwatch.record(
            Sample(
                activity=activity,
                monotonic_ms=monotonic_ms(),
                unix_ms=unix_ms(),
                speed=control.speed if is_sped_up else 1,
                waited_ms=waited_ms,
            )
        )

    def committed(self) -> None:
        """Measure from the block that was just committed."""
        self._sample()
        self._stopwatch.committed(self.ledger.chain.time_ms)

    def ran_ms(self) -> int | None:
        """Return ``HeaderInput.ran_ms`` for a block that is built now."""
        self._sample()
        return self._stopwatch.ran_ms()

    def estimate(self) -> tuple[int, int] | None:
        """Return by how much the clock is at most ahead of the latest block, and its rate; None if that is unknown."""
        if self.time_control.state.recording:
            return 0, 0
        self._sample()
        last = self._stopwatch.last
        if last.activity is Activity.UNAVAILABLE:
            return None
        rate = last.speed if last.activity is Activity.RUNNING else 0
        return self._stopwatch.estimate_ms(is_proposer=self.is_proposer()), rate
