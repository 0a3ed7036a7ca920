"""Measure the clocks of the validators against this node's clock.

The offsets are for diagnosis. They never adjust a clock or affect a vote. They have one other use: validators silently
drop an action whose timestamp is too far ahead of their clocks. A gateway that can foresee this refuses the action
immediately, so that the client gets an error.
"""

from __future__ import annotations

import asyncio
import logging

from agentworld_client.nodes.clock_skew import MAX_SKEW_MS, REMEDY, ClockSkew
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import AgentWorldError, InvalidField
from agentworld_core.ids import protocol
from agentworld_core.membership.directory import is_quorum
from agentworld_core.membership.parties import party_of
from agentworld_core.world.actions import MAX_CLOCK_AHEAD_MS
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.network.interface import Network
from agentworld_node.util.aio import sleep_aligned
from agentworld_util.clock import monotonic_ms, unix_ms

log = logging.getLogger(__name__)

GET_TIME = protocol("get_time")
TIME_BYTES = 8
POLL_SECONDS = 1.0
MEASURE_INTERVAL_MS = 15_000
# A measurement can understate an offset by its round trip, so this also bounds the error.
TIMEOUT_MS = 5000
MAX_AGE_MS = 4 * MEASURE_INTERVAL_MS
# If the wall clock moves by this much against the monotonic clock, it was set, or the machine was suspended.
CLOCK_STEP_MS = 2000
# Offsets are clamped to this value, because JSON readers of the status document lose precision on larger integers.
MAX_OFFSET_MS = 2**52


def serve_time(network: Network) -> None:
    """Answer peers that ask for this machine's time."""

    async def respond(_peer_id: str, _request: bytes) -> bytes:
        return unix_ms().to_bytes(TIME_BYTES, "big", signed=True)

    network.serve(GET_TIME, respond)


async def measure_offset(network: Network, peer_id: str) -> int | None:
    """Measure by how many milliseconds a peer's clock is ahead of this node's clock.

    Returns None if the peer does not answer properly and in time.
    """
    sent_ms = monotonic_ms()
    try:
        # The timeout of a request limits only silence. One congested link must not hold up the other measurements.
        async with asyncio.timeout(TIMEOUT_MS / 1000):
            response = await network.request(peer_id, GET_TIME, b"", timeout=TIMEOUT_MS / 1000)
    except (AgentWorldError, TimeoutError) as error:
        log.debug("failed to measure the clock offset of %s: %r", peer_id, error)
        return None
    round_trip_ms = monotonic_ms() - sent_ms
    if len(response) != TIME_BYTES or round_trip_ms > TIMEOUT_MS:
        return None
    # The peer read its clock at some time during the round trip. On a congested link that is not the middle, so we take
    # the offset closest to zero that fits. Otherwise a queue in one direction would look like a skew.
    lowest_ms = int.from_bytes(response, "big", signed=True) - unix_ms()
    offset_ms = max(lowest_ms, min(0, lowest_ms + round_trip_ms))
    return max(-MAX_OFFSET_MS, min(offset_ms, MAX_OFFSET_MS))


@dataclass(frozen=True, kw_only=True)
class _Sample:
    """One measurement of a peer's clock offset, with the local wall-clock and monotonic times at which it was taken."""

    offset_ms: int
    monotonic_ms: int
    unix_ms: int

    def is_valid(self) -> bool:
        """Return whether the sample is recent, and the local clock has not been set since."""
        age_ms = monotonic_ms() - self.monotonic_ms
        return age_ms < MAX_AGE_MS and abs(unix_ms() - self.unix_ms - age_ms) < CLOCK_STEP_MS


class ClockMonitor:
    """Periodically measures the clock offset of each connected member against this node's clock."""

    def __init__(self, node_id: str, ledger: Ledger, network: Network):
        self._node_id = node_id
        self._ledger = ledger
        self._network = network
        self._samples: dict[str, _Sample] = {}  # by member id
        self._last_request_ms: dict[str, int] = {}

    def start(self, tasks: asyncio.TaskGroup) -> None:
        """Serve the time and measure the validators until the task group ends."""
        serve_time(self._network)
        tasks.create_task(self._measure_forever(), name="measure-clocks")

    def offsets_ms(self) -> dict[str, int]:
        """Return how far each validator's clock is ahead of this node's, by member id, where that is known."""
        return {name: sample.offset_ms for name, sample in self._samples.items() if sample.is_valid()}

    def check_timestamp(self, timestamp_ms: int) -> InvalidField | None:
        """Return an error if the validators would drop an action because its timestamp is ahead of their clocks.

        Returns None if the other validators still form a quorum. It also returns None if all validators with slow
        clocks belong to one party, which could be lying about its time to make this gateway refuse all actions.
        """
        earliest_clock_ms = timestamp_ms - MAX_CLOCK_AHEAD_MS
        if self._ledger.chain.time_ms >= earliest_clock_ms:
            return None  # validators compare with the time of the last block if that is later than their clock
        if not any(sample.offset_ms < -MAX_SKEW_MS for sample in self._samples.values()):
            return None
        limit_ms = min(-MAX_SKEW_MS, earliest_clock_ms - unix_ms())
        refusing = {name: offset for name, offset in self.offsets_ms().items() if offset < limit_ms}
        directory = self._ledger.next_directory()
        # A single peer can lie about its time, and so can a single party with all of its validators. Neither must be
        # able to make this gateway refuse all actions.
        parties = {party_of(member) or member.member_id for member in directory.members if member.member_id in refusing}
        accepting = [member.member_id for member in directory.members if member.member_id not in refusing]
        if len(parties) <= 1 or is_quorum(directory, accepting):
            return None
        skew = ClockSkew(node_id=self._node_id, ahead_ms=-max(refusing.values()), others=tuple(sorted(refusing)))
        return InvalidField(
            f"the validators would drop this action because of its timestamp: {skew.describe_at(self._node_id)}",
            field="timestamp_ms",
            value=timestamp_ms,
            remedy=f"{REMEDY}, then submit it again",
        )

    async def _measure_forever(self) -> None:
        while True:
            connected, now_ms = set(self._network.connected()), monotonic_ms()
            peers = {
                member.member_id: member.peer_id
                for member in self._ledger.next_directory().members
                if member.peer_id in connected
            }
            # A validator is measured again without delay when it reconnects, and when the local clock was set.
            outdated = {name for name, sample in self._samples.items() if not sample.is_valid()}
            current = peers.keys() - outdated
            self._samples = {name: sample for name, sample in self._samples.items() if name in current}
            self._last_request_ms = {
                name: request_ms
                for name, request_ms in self._last_request_ms.items()
                if name in current and now_ms - request_ms < MEASURE_INTERVAL_MS
            }
            due = [name for name in peers if name not in self._last_request_ms]
            await asyncio.gather(*(self._measure(name, peers[name]) for name in due))
            await sleep_aligned(POLL_SECONDS)

    async def _measure(self, member_id: str, peer_id: str) -> None:
        self._last_request_ms[member_id] = monotonic_ms()
        offset_ms = await measure_offset(self._network, peer_id)
        if offset_ms is not None:
            self._samples[member_id] = _Sample(offset_ms=offset_ms, monotonic_ms=monotonic_ms(), unix_ms=unix_ms())
