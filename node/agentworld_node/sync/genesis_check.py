"""Compare the genesis hash with each peer that connects, and refuse the peers whose hash differs.

Two genesis documents can have the same world ID, members and keys, and differ only in their signatures. Their nodes
accept each other's votes and reject each other's blocks, so without this check they would look healthy and never
commit.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from agentworld_core.errors import AgentWorldError, InvalidField
from agentworld_core.ids import protocol
from agentworld_core.membership.directory import is_shared
from agentworld_core.messages import Genesis
from agentworld_node.network.interface import Network
from agentworld_node.sync.peer_requests import REQUEST_TIMEOUT_SECONDS
from agentworld_node.util.aio import sleep_aligned
from agentworld_util.clock import monotonic_ms

log = logging.getLogger(__name__)

COMPARE_GENESIS = protocol("compare_genesis")
HASH_BYTES = 32
# A peer can show that it has replaced its genesis only over a new connection. The refusal is therefore short, and is
# renewed after each reconnect, whereas a ban would grow to minutes.
REFUSAL_MS = 10_000
MAX_REFUSED = 1024
# A node accepts connections shortly before it serves requests, so the first attempt may fail.
ATTEMPTS, RETRY_SECONDS = 3, 2.0


class GenesisCheck:
    """Exchanges genesis hashes with peers, and tracks the peers that must be refused for having a different one.

    ``on_result`` is called after each comparison with the peer's ID and its genesis hash, or an empty string if the
    hashes match.
    """

    def __init__(self, genesis: Genesis, own_hash: str, network: Network, *, on_result: Callable[[str, str], None]):
        self._is_shared = is_shared(genesis.directory)
        self._own_hash = own_hash
        self._network = network
        self._on_result = on_result
        self._refused_until_ms: dict[str, int] = {}

    def start(self) -> None:
        """Start answering the requests of peers to compare genesis hashes."""
        self._network.serve(COMPARE_GENESIS, self._serve)

    def refused(self) -> list[str]:
        """Return the IDs of the peers whose connections are currently refused because their genesis differs."""
        now_ms = monotonic_ms()
        self._refused_until_ms = {peer: end_ms for peer, end_ms in self._refused_until_ms.items() if end_ms > now_ms}
        return list(self._refused_until_ms)

    async def compare(self, peer_id: str, *, is_known: bool) -> None:
        """Compare genesis hashes with a peer, and refuse the peer for a while if they differ.

        A peer that does not answer stays connected, because it may be a libp2p client, a party that is still founding
        the world, or a node that recovers a snapshot. ``is_known`` means that the peer is a member or a configured
        peer. If several parties run the world, a failed comparison with such a peer is retried.
        """
        is_other_party = is_known and self._is_shared
        for attempt in range(ATTEMPTS if is_other_party else 1):
            if attempt:
                await sleep_aligned(RETRY_SECONDS)
            try:
                self._record(peer_id, await self._fetch_hash(peer_id))
            except AgentWorldError as error:
                log.debug("failed to compare the genesis with %s: %s", peer_id, error)
            else:
                return

    async def _fetch_hash(self, peer_id: str) -> str:
        request = bytes.fromhex(self._own_hash)
        response = await self._network.request(peer_id, COMPARE_GENESIS, request, timeout=REQUEST_TIMEOUT_SECONDS)
        return _parse_hash(response)

    async def _serve(self, peer_id: str, request: bytes) -> bytes:
        self._record(peer_id, _parse_hash(request))
        return bytes.fromhex(self._own_hash)

    def _record(self, peer_id: str, peer_hash: str) -> None:
        if peer_hash == self._own_hash:
            self._on_result(peer_id, "")
            return
        self._on_result(peer_id, peer_hash)
        refused = self.refused()
        if peer_id not in refused and len(refused) < MAX_REFUSED:
            log.warning(
                "rejecting peer %s: its genesis is %s, but this node's is %s", peer_id, peer_hash, self._own_hash
            )
            self._refused_until_ms[peer_id] = monotonic_ms() + REFUSAL_MS


def _parse_hash(data: bytes) -> str:
    if len(data) != HASH_BYTES:
        raise InvalidField(f"must be {HASH_BYTES} bytes", field="genesis_hash", value=len(data))
    return data.hex()
