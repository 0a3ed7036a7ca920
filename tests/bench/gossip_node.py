"""A node that gossips: ``python -m tests.bench.gossip_node TOPIC BYTES``.

It prints its address and does what lines on standard input say: ``join ADDRESS...`` connects with others, ``publish N``
sends the message of this number, and ``report`` prints when each message was sent or came since the last report, in
nanoseconds of the clock that all processes share.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
import time

from agentworld_node.cli.foreground import collect_rarely
from agentworld_node.network.port import peer_at
from agentworld_node.network.tls import NetworkConfig, TlsNetwork


async def _run(topic: str, size: int) -> None:
    times: dict[int, int] = {}
    network = TlsNetwork(NetworkConfig(seed=os.urandom(32)))

    def take(_author: str, message: bytes) -> None:
        times[int.from_bytes(message[:4], "big")] = time.monotonic_ns()

    network.subscribe(topic, take)
    collect_rarely()
    await network.start()
    print(f"/ip4/127.0.0.1/tcp/{network.port}/p2p/{network.peer_id}", flush=True)
    lines = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    while line := await lines.readline():
        match line.decode().split():
            case "join", *others:
                network.set_peers(list(map(peer_at, others)))
                print("joined", flush=True)
            case "publish", number:
                times[int(number)] = time.monotonic_ns()
                await network.publish(topic, int(number).to_bytes(4, "big") + bytes(size - 4))
            case _:
                print(json.dumps(times), flush=True)
                times.clear()
    await network.stop()


if __name__ == "__main__":
    asyncio.run(_run(sys.argv[1], int(sys.argv[2])))
