"""Networks in real processes that are killed, restarted and frozen."""

import asyncio
import signal
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from agentworld_core.errors import TimedOut
from agentworld_node.network import stream
from agentworld_node.network.interface import Limits, Peer, PeerUnavailable
from agentworld_node.network.tls import TlsNetwork
from tests.integration.network.support import (
    ECHO,
    PATIENCE,
    TOPIC,
    NodeProcess,
    ask_until,
    eventually,
    group,
    listen,
    listen_to_payloads,
    make_process,
    publish_until,
)

pytestmark = pytest.mark.parametrize("kind", ["tls", "libp2p"])


@asynccontextmanager
async def nodes(kind: str) -> AsyncIterator[tuple[TlsNetwork, TlsNetwork, NodeProcess, list[Peer]]]:
    """Yield two networks in this process, one in a subprocess, and the records by which all three dial each other."""
    async with group(kind) as networks:
        here, well = await networks.start(2)
        process = make_process(kind)
        peers = [networks.peer(here), networks.peer(well), process.peer]
        try:
            await process.start(peers)
            for network in (here, well):
                network.set_peers(peers)
            await ask_until(here, process.peer_id, b"awake")
            await ask_until(here, well.peer_id, b"awake")
            yield here, well, process, peers
        finally:
            await process.kill()


async def test_killed_process_reconnects_after_a_restart_and_imports_no_unused_libp2p_modules(kind):
    async with nodes(kind) as (here, well, process, peers):
        at_here, at_well = listen(here), listen(well)

        async def exchange_gossip(payload: bytes) -> None:
            async def is_heard() -> bool:
                await process.ask("publish", payload=payload.hex())
                return (process.peer_id, payload) in at_here

            await eventually(is_heard, pause=0.1)
            message = (here.peer_id, payload)
            await publish_until(here, payload, lambda: message in process.received and message in at_well)

        await exchange_gossip(b"first life")
        await process.kill()
        await eventually(lambda: here.connected() == (well.peer_id,))
        with pytest.raises(PeerUnavailable):
            await here.request(process.peer_id, ECHO, b"", timeout=PATIENCE)
        await process.start(peers)
        assert await ask_until(here, process.peer_id, b"back") == b"back"
        await exchange_gossip(b"second life")
        assert (await process.ask("needless"))["imported"] == []
        assert here.counters()["host_failures"] == 0


async def test_frozen_peer_blocks_neither_other_peers_nor_a_stop(kind, monkeypatch):
    # Keep the connection open, however long the peer stays frozen.
    monkeypatch.setattr(stream, "PING_TIMEOUT_SECONDS", 1000.0)
    async with nodes(kind) as (here, well, frozen, _):
        got = listen_to_payloads(well)
        frozen.signal(signal.SIGSTOP)
        requests = [here.request(frozen.peer_id, ECHO, bytes(1_000), timeout=PATIENCE) for _ in range(50)]
        waiting = [asyncio.create_task(request) for request in requests]
        with pytest.raises(TimedOut):
            await here.request(frozen.peer_id, ECHO, bytes(1_000), timeout=1)
        for number in range(20):
            assert await here.request(well.peer_id, ECHO, b"%d" % number, timeout=PATIENCE) == b"%d" % number
        await publish_until(here, b"gossip flows", lambda: b"gossip flows" in got)
        assert not any(task.done() for task in waiting)
        frozen.signal(signal.SIGCONT)
        assert await asyncio.gather(*waiting) == [bytes(1_000)] * 50
        assert await ask_until(here, frozen.peer_id, b"thawed") == b"thawed"
        await publish_until(here, b"again", lambda: (here.peer_id, b"again") in frozen.received)

        await well.stop()
        assert here.counters()["host_failures"] == 0, "the networks of one process are independent"
        frozen.signal(signal.SIGSTOP)
        for _ in range(40):  # these fill the socket
            await here.publish(TOPIC, bytes(Limits().publish_bytes))
            await asyncio.sleep(0)
        sent = here.counters()["requests_sent"]
        large = asyncio.create_task(here.request(frozen.peer_id, ECHO, bytes(8_000_000), timeout=PATIENCE))
        await eventually(lambda: here.counters()["requests_sent"] > sent)
        # The group's leak check verifies that no thread is left behind.
        await here.stop()
        with pytest.raises(PeerUnavailable):
            await large


async def test_frozen_peer_is_disconnected_under_load_and_reconnects_on_waking(kind, shorten):
    shorten(stream, "PING_TIMEOUT_SECONDS", 2.0)
    async with nodes(kind) as (here, well, frozen, _):
        got = listen_to_payloads(well)
        await publish_until(here, b"warm", lambda: b"warm" in got and (here.peer_id, b"warm") in frozen.received)
        frozen.signal(signal.SIGSTOP)
        # A peer that does not read is detected only after its window and socket buffer are full.
        deadline = time.monotonic() + PATIENCE
        while frozen.peer_id in here.connected():
            assert time.monotonic() < deadline
            await here.publish(TOPIC, bytes(200_000))
            await asyncio.sleep(0.05)
        await publish_until(here, b"well", lambda: b"well" in got)
        frozen.signal(signal.SIGCONT)
        await publish_until(here, b"thawed", lambda: (here.peer_id, b"thawed") in frozen.received)
        assert here.counters()["host_failures"] == 0
