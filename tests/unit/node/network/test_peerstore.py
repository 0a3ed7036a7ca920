"""Peer records use the wall clock as their sequence number, so the peerstore must tolerate a clock that was ahead."""

import time

import pytest
from libp2p.crypto.ed25519 import create_new_key_pair
from libp2p.peer.envelope import seal_record
from libp2p.peer.id import ID
from libp2p.peer.peer_record import PeerRecord

from agentworld_node.network.handlers import Counters
from agentworld_node.network.libp2p.swarm import create_swarm, tcp_multiaddr

pytestmark = pytest.mark.quick


HOUR_NS = 3600 * 10**9


def test_a_record_replaces_one_from_the_future_but_an_old_record_is_refused():
    store = create_swarm(
        bytes(32), counters=Counters(), changed=lambda *_: None, admits=bool, on_refused=lambda *_: None
    ).peerstore
    keys, now = create_new_key_pair(b"1" * 32), time.time_ns()

    def takes(number: int) -> bool:
        record = PeerRecord(ID.from_pubkey(keys.public_key), [tcp_multiaddr("127.0.0.1", 4001)], number)
        return store.consume_peer_record(seal_record(record, keys.private_key), 7200)

    numbers = [now - HOUR_NS, now + 2 * HOUR_NS, now, now - HOUR_NS]
    assert [takes(number) for number in numbers] == [True, True, True, False]
