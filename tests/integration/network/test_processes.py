"""Networks in real processes that are killed, restarted and frozen."""

from __future__ import annotations

import asyncio
import signal
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass

import pytest

from agentworld_core.errors import TimedOut
from agentworld_node.network import stream
from agentworld_node.network.interface import Limits, PeerUnavailable
from agentworld_node.network.tls import NetworkConfig, TlsNetwork
from tests.integration.network.support import (
    ECHO,
    PATIENCE,
    TOPIC,
    Group,
    NodeProcess,
    ask_until,
    eventually,
    fresh_seed,
    group,
    make_process,
    network_of,
    publish_until,
)

pytestmark = pytest.mark.parametrize("kind", ["tls", "libp2p"])


@asynccontextmanager
async def node_and_processes(kind: str, count: int) -> AsyncIterator[tuple[Group, TlsNetwork, list[NodeProcess]]]:
    """Yield a network in this process and `count` networks in subprocesses, all peers of each other."""
    async with group(kind) as networks:
        here = networks.make()
        assert isinstance(here, TlsNetwork)
        processes = [make_process(kind) for _ in range(count)]
        try:
            await here.start()
            peers = [networks.peer(here), *(process.peer for process in processes)]
            await asyncio.gather(*(process.start(peers) for process in processes))
            here.set_peers(peers)
            await eventually(lambda: len(here.connected()) == count)
            yield networks, here, processes
        finally:
            await asyncio.gather(*(process.kill() for process in processes))


async def test_killed_process_reconnects_after_a_restart_with_the_same_identity(kind: str) -> None:
    async with node_and_processes(kind, 2) as (networks, here, (first, second)):
        got: list[tuple[str, bytes]] = []
        here.subscribe(TOPIC, lambda author, payload: got.append((author, payload)))
        await here.publish(TOPIC, b"warm")
        for life in range(2):
            payload = b"from life %d" % life
            await _publish_until(second, payload, Heard(got, (second.peer_id, payload)))
            await publish_until(here, payload, Heard(second.received, (here.peer_id, payload)))
            await publish_until(here, payload, Heard(first.received, (here.peer_id, payload)))
            await second.kill()
            await eventually(lambda: here.connected() == (first.peer_id,))
            with pytest.raises(PeerUnavailable):
                await here.request(second.peer_id, ECHO, b"", timeout=PATIENCE)
            await second.start([networks.peer(here), first.peer])
            assert await ask_until(here, second.peer_id, b"back") == b"back"
        assert here.counters()["host_failures"] == 0


async def test_running_node_does_not_import_unused_libp2p_modules(kind: str) -> None:
    async with node_and_processes(kind, 2) as (_networks, here, processes):
        for process in processes:
            await publish_until(here, b"hello", Heard(process.received, (here.peer_id, b"hello")))
            assert await ask_until(here, process.peer_id, b"hello") == b"hello"
            assert (await process.ask("needless"))["imported"] == []


@dataclass(frozen=True)
class Heard:
    """A condition that holds once `message` is in `messages`."""

    messages: list[tuple[str, bytes]]
    message: tuple[str, bytes]

    def __call__(self) -> bool:
        return self.message in self.messages


async def _publish_until(process: NodeProcess, payload: bytes, condition: Heard) -> None:
    deadline = time.monotonic() + PATIENCE
    while not condition():
        assert time.monotonic() < deadline
        await process.ask("publish", payload=payload.hex())
        await asyncio.sleep(0.1)


async def test_requests_to_a_frozen_peer_time_out_without_blocking_other_peers(
    kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Keep the connection open, however long the peer stays frozen.
    monkeypatch.setattr(stream, "PING_TIMEOUT_SECONDS", 1000.0)
    async with node_and_processes(kind, 2) as (_networks, here, (frozen, well)):
        assert await ask_until(here, frozen.peer_id, b"awake") == b"awake"
        assert await ask_until(here, well.peer_id, b"awake") == b"awake"
        frozen.signal(signal.SIGSTOP)
        requests = [here.request(frozen.peer_id, ECHO, bytes(1_000), timeout=PATIENCE) for _ in range(50)]
        waiting = [asyncio.create_task(request) for request in requests]
        with pytest.raises(TimedOut):
            await here.request(frozen.peer_id, ECHO, bytes(1_000), timeout=1)
        for number in range(20):
            assert await here.request(well.peer_id, ECHO, b"%d" % number, timeout=PATIENCE) == b"%d" % number
        await publish_until(here, b"gossip flows", lambda: (here.peer_id, b"gossip flows") in well.received)
        assert not any(task.done() for task in waiting)
        frozen.signal(signal.SIGCONT)
        assert await asyncio.gather(*waiting) == [bytes(1_000)] * 50
        assert await ask_until(here, frozen.peer_id, b"thawed") == b"thawed"
        await publish_until(here, b"again", lambda: (here.peer_id, b"again") in frozen.received)


async def test_frozen_peer_is_disconnected_under_load_and_reconnects_on_waking(
    kind: str, shorten: Callable[..., None]
) -> None:
    shorten(stream, "PING_TIMEOUT_SECONDS", 2.0)
    async with node_and_processes(kind, 2) as (_networks, here, (frozen, well)):
        await publish_until(here, b"warm", lambda: all((here.peer_id, b"warm") in p.received for p in (frozen, well)))
        frozen.signal(signal.SIGSTOP)
        # A peer that does not read is detected only after its window and socket buffer are full.
        deadline = time.monotonic() + PATIENCE
        while frozen.peer_id in here.connected():
            assert time.monotonic() < deadline
            await here.publish(TOPIC, bytes(200_000))
            await asyncio.sleep(0.05)
        await publish_until(here, b"well", lambda: (here.peer_id, b"well") in well.received)
        frozen.signal(signal.SIGCONT)
        await publish_until(here, b"thawed", lambda: (here.peer_id, b"thawed") in frozen.received)
        assert here.counters()["host_failures"] == 0


async def test_stop_is_quick_and_clean_with_a_frozen_peer_and_a_full_socket(kind: str) -> None:
    async with node_and_processes(kind, 1) as (_networks, here, (frozen,)):
        await publish_until(here, b"warm", lambda: (here.peer_id, b"warm") in frozen.received)
        frozen.signal(signal.SIGSTOP)
        for _ in range(40):
            await here.publish(TOPIC, bytes(Limits().publish_bytes))
            await asyncio.sleep(0)
        sent = here.counters()["requests_sent"]
        large = asyncio.create_task(here.request(frozen.peer_id, ECHO, bytes(8_000_000), timeout=PATIENCE))
        await eventually(lambda: here.counters()["requests_sent"] > sent)
        # The group's leak check verifies that no thread is left behind.
        await here.stop()
        with pytest.raises(PeerUnavailable):
            await large


async def test_stopping_one_network_does_not_affect_another_in_the_same_process(kind: str) -> None:
    one, two = (network_of(kind, NetworkConfig(seed=fresh_seed())) for _ in range(2))
    await one.start()
    await two.start()
    await one.stop()
    assert two.counters()["host_failures"] == 0
    await two.stop()
