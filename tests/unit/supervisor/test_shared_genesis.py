"""A party that joins a shared world compares its clock with those of the nodes that it connects to."""

import pytest

from agentworld_node.network.interface import Peer
from agentworld_node.sync.clocks import GET_TIME
from agentworld_supervisor.shared_genesis import GenesisExchange
from agentworld_util.clock import unix_ms
from tests.memory_network import MemoryHub
from tests.unit.control.parties import SharedWorld


@pytest.mark.parametrize(
    ("offset_ms", "expected"),
    [
        (-600_000, ["this machine's clock is 10 minutes ahead of ada-0"]),
        (600_000, ["this machine's clock is 10 minutes behind ada-0"]),
        (2000, []),
        (None, []),  # version 0.1.0 does not report its time
    ],
)
async def test_clock_skew_is_reported_when_a_party_joins(tmp_path, offset_ms, expected):
    joiner, hub = SharedWorld(tmp_path)["di"], MemoryHub()
    directory = joiner.home.genesis().directory
    founder, own = hub.network(directory.members[0].peer_id), hub.network(directory.members[3].peer_id)

    async def answer(_peer_id: str, _question: bytes) -> bytes:
        return (unix_ms() + offset_ms).to_bytes(8, "big")

    if offset_ms is not None:
        founder.serve(GET_TIME, answer)
    own.set_peers([Peer(founder.peer_id)])
    await founder.start()
    await own.start()
    assert await GenesisExchange(own, joiner.home, joiner.declared.topology()).compare_clocks(directory) == expected
