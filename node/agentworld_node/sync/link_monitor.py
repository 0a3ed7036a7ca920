"""Keep the recent history of each peer connection, from which slow links and downloads are recognized."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace

from agentworld_core.slow_links import ROUND_TRIP_SAMPLES, Link, SlowLink, describe_download, judge_link
from agentworld_node.network.interface import Network
from agentworld_util.clock import monotonic_ms


class LinkMonitor:
    """The samples of each open connection. The caller must call ``sample`` every ``SAMPLE_INTERVAL_MS``.

    ``name_of`` returns the name under which the user knows a peer id.
    """

    def __init__(self, network: Network, name_of: Callable[[str], str]):
        self._network = network
        self._name_of = name_of
        self._samples: dict[tuple[str, int], list[Link]] = {}  # by peer id and connection number
        self.slow: Mapping[str, SlowLink] = {}
        """The links that were slow at the last sample, by peer id."""

    def sample(self) -> None:
        """Record and judge the state of each connection, and forget the connections that have closed."""
        now_ms, previous, self._samples = monotonic_ms(), self._samples, {}
        slow = {}
        for peer_id, link in self._network.links().items():
            key = (peer_id, link.connection)
            self._samples[key] = [*previous.get(key, ()), replace(link, at_ms=now_ms)][-ROUND_TRIP_SAMPLES:]
            if symptoms := judge_link(self._samples[key]):
                slow[peer_id] = symptoms
        self.slow = slow

    def explain_lag(self, reason: str | None) -> str | None:
        """Return the reason why the node is behind, followed by the rate of its download if one is in progress."""
        if reason is None:
            return None
        download = describe_download(
            {peer_id: samples for (peer_id, _), samples in self._samples.items()}, self._name_of
        )
        return f"{reason}; {download}" if download else reason
