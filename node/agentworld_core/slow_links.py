"""Judge from the recent samples of a peer connection whether its link is slow, and describe it to the user.

A busy process delays pings and leaves data in its queues, just as a slow link does. Three rules keep a shortage of CPU
from being blamed on the network. A symptom must show in every sample of a period, whereas the delays of a busy peer
come and go. Data must keep moving, which it does not if the peer hangs. And the samples must have been taken on time,
because late samples show that this node is too busy to measure anything.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Mapping, Sequence

from agentworld_core.dataclass import dataclass

SAMPLE_INTERVAL_MS = 1000
ROUND_TRIP_SAMPLES = 12
"""The number of samples in which a round trip must be long. They span several pings."""
TRANSFER_SAMPLES = 6
"""The number of samples over which a backlog or a download is measured."""
LONG_ROUND_TRIP_MS = 1000
"""No healthy path between two continents takes this long."""
MIN_BACKLOG_MS = 400
"""The time that undelivered data must need on average to count as a backlog."""
MIN_TRANSFER_BYTES = 16_000
"""Pings, votes and the announcements of an idle world stay below this amount."""
MAX_SAMPLE_DELAY_MS = 400
MAX_SILENCE_MS = 5000

REMEDY = "check the bandwidth and the packet loss of that link, and the CPU load at its other end"


@dataclass(frozen=True, kw_only=True)
class Link:
    """The current state of the connection to one peer. The counts start again with each connection."""

    connection: int
    """A number that no other connection of this network has. If it changes, messages may have been lost."""
    round_trip_ms: int | None = None
    """The time that the peer took to answer a recent ping, including queues. None until the first answer."""
    silent_ms: int = 0
    """The time since the peer's last bytes arrived."""
    sent_bytes: int = 0
    """The bytes that this node has queued for the peer, including ``undelivered_bytes``."""
    undelivered_bytes: int = 0
    """The bytes that are still in this node's queues and socket, or on their way."""
    received_bytes: int = 0
    is_receiving: bool = False
    """Whether a message from the peer has arrived in part."""
    dropped_messages: int = 0
    """The gossip messages for this peer that were dropped because its queue was full."""
    at_ms: int = 0
    """The monotonic time at which this state was recorded as a sample, or 0 if it is not a sample."""

    @property
    def delivered_bytes(self) -> int:
        """The bytes of all kinds that the connection has delivered."""
        return self.sent_bytes - self.undelivered_bytes


@dataclass(frozen=True, kw_only=True)
class SlowLink:
    """The symptoms of a slow link. A figure is 0 unless it is a symptom. Rates are in bytes a second."""

    round_trip_ms: int = 0
    backlog_bytes: int = 0
    send_rate: int = 0
    receive_rate: int = 0
    """The rate of a transfer from the peer that has been going on for seconds."""

    @property
    def delays_messages(self) -> bool:
        """Whether new messages are late. A long download alone does not show that, because they may overtake it."""
        return bool(self.round_trip_ms or self.backlog_bytes)

    def describe(self) -> str:
        """Return the figures as a clause.

        They are rounded, so that the message of a Kubernetes condition does not change with every sample.
        """
        parts = []
        if self.round_trip_ms:
            parts.append(f"a round trip takes about {_format_seconds(self.round_trip_ms)}")
        if self.backlog_bytes:
            size, rate = _format_amount(self.backlog_bytes, "B"), _format_rate(self.send_rate)
            parts.append(f"about {size} are waiting to be sent at {rate}")
        if self.receive_rate:
            parts.append(f"data is arriving at about {_format_rate(self.receive_rate)}")
        return ", and ".join(parts)


def judge_link(samples: Sequence[Link]) -> SlowLink | None:
    """Return the symptoms of a slow link, or None if the samples prove none.

    ``samples`` belong to one connection, oldest first, and were due every ``SAMPLE_INTERVAL_MS``.
    """
    recent = samples[-TRANSFER_SAMPLES:]
    if len(recent) < TRANSFER_SAMPLES or _was_silent(recent):
        return None
    round_trip_ms = _lasting_round_trip_ms(samples[-ROUND_TRIP_SAMPLES:])
    send_rate = receive_rate = 0
    if _longest_delay_ms(recent) <= MAX_SAMPLE_DELAY_MS:
        send_rate = _backlog_rate(recent)
        if all(sample.is_receiving for sample in recent):
            receive_rate = _receive_rate(recent)
    if not (round_trip_ms or send_rate or receive_rate):
        return None
    return SlowLink(
        round_trip_ms=round_trip_ms,
        backlog_bytes=recent[-1].undelivered_bytes if send_rate else 0,
        send_rate=send_rate,
        receive_rate=receive_rate,
    )


def describe_download(samples_by_peer: Mapping[str, Sequence[Link]], name_of: Callable[[str], str]) -> str:
    """Say how fast large messages are arriving, and from which peer most of them come. Return "" if none are."""
    rates = {}
    for peer_id, samples in sorted(samples_by_peer.items()):
        recent = samples[-TRANSFER_SAMPLES:]
        # A download pauses for a round trip between two responses, so not every sample shows it.
        if len([sample for sample in recent if sample.is_receiving]) > 1 and (rate := _receive_rate(recent)):
            rates[peer_id] = rate
    if not rates:
        return ""
    source = name_of(max(rates, key=rates.__getitem__))
    others = " and other peers" if len(rates) > 1 else ""
    return f"receiving about {_format_rate(sum(rates.values()))} from {source}{others}"


def _lasting_round_trip_ms(samples: Sequence[Link]) -> int:
    """Return the latest round trip if it was long for a full period, and not through this node's fault, or 0."""
    shortest_ms = min(sample.round_trip_ms or 0 for sample in samples)
    if len(samples) < ROUND_TRIP_SAMPLES or shortest_ms < LONG_ROUND_TRIP_MS or _was_silent(samples):
        return 0
    # A ping waits for this node twice, and for the peer as often, which may share its machine.
    if 4 * _longest_delay_ms(samples) > shortest_ms:
        return 0
    return samples[-1].round_trip_ms or 0


def _was_silent(samples: Sequence[Link]) -> bool:
    """Return whether the peer has paused. A peer that has hung answers its pings late, although the link is fast."""
    return any(sample.silent_ms >= MAX_SILENCE_MS for sample in samples)


def _backlog_rate(samples: Sequence[Link]) -> int:
    """Return the rate of a link that had a backlog in every sample, or 0 if it had not.

    The backlog may be small and always new, because a gateway holds its actions back until the link has room.
    """
    first, last = samples[0], samples[-1]
    backlogs = [sample.undelivered_bytes for sample in samples]
    if min(backlogs) < MIN_TRANSFER_BYTES:
        return 0
    # A peer that has stopped reading accepts nothing more once its socket is full.
    if last.delivered_bytes <= samples[len(samples) // 2].delivered_bytes:
        return 0
    rate = _rate(last.delivered_bytes - first.delivered_bytes, samples)
    # Data is undelivered for one round trip even on a link with spare capacity.
    usual_ms = min(sample.round_trip_ms or 0 for sample in samples)
    needed_ms = 1000 * sum(backlogs) // len(backlogs) // max(1, rate)
    return rate if needed_ms >= max(MIN_BACKLOG_MS, 3 * usual_ms // 2) else 0


def _receive_rate(samples: Sequence[Link]) -> int:
    size = samples[-1].received_bytes - samples[0].received_bytes
    return _rate(size, samples) if size >= MIN_TRANSFER_BYTES else 0


def _rate(size: int, samples: Sequence[Link]) -> int:
    return size * 1000 // max(1, samples[-1].at_ms - samples[0].at_ms)


def _longest_delay_ms(samples: Sequence[Link]) -> int:
    """Return the greatest deviation of the time between two samples from the interval."""
    gaps_ms = (later.at_ms - earlier.at_ms for earlier, later in itertools.pairwise(samples))
    return max(abs(gap_ms - SAMPLE_INTERVAL_MS) for gap_ms in gaps_ms)


def _format_seconds(milliseconds: int) -> str:
    """Format a duration to the nearest half second, or with one significant digit from ten seconds on."""
    if milliseconds >= 10_000:
        return _format_amount(milliseconds // 1000, "s")
    seconds, half = divmod((milliseconds + 250) // 500, 2)
    return f"{seconds}.5 s" if half else f"{seconds} s"


def _format_rate(bytes_per_second: int) -> str:
    return _format_amount(8 * bytes_per_second, "bit/s")


def _format_amount(amount: int, unit: str) -> str:
    """Format an amount with one significant digit and a decimal prefix, as in "900 kB"."""
    rounded = round(amount, 1 - len(str(amount)))
    for prefix, factor in (("G", 10**9), ("M", 10**6), ("k", 10**3)):
        if rounded >= factor:
            return f"{rounded // factor} {prefix}{unit}"
    return f"{rounded} {unit}"
