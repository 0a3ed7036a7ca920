"""iroh as a peer: two endpoints on loopback, and streams that carry what is asked for by content id.

iroh encrypts, as our nodes do. It uses no relay and looks nobody up, so nothing leaves the machine. Its binding has no
store of blobs, so that the provider has them in memory and who fetches them checks their hashes, as with ours.

``python -m tests.bench.iroh_peer LARGE SMALL`` is the provider of ``make_blobs(LARGE, SMALL)``.
"""

from __future__ import annotations

import asyncio
import ctypes
import sys
from collections.abc import Sequence

import iroh
from iroh import iroh_ffi

from agentworld_core.hashing import content_id
from tests.bench.content_node import make_blobs

ALPN = b"agent-world/bench"
READ_BYTES = 2**20
QUESTION_BYTES = 2**22
ID_LETTERS = 64


def _write(self: iroh_ffi._UniffiRustBufferBuilder, value: bytes) -> None:
    with self._reserve(len(value)):
        ctypes.memmove(ctypes.addressof(self.rbuf.data.contents) + self.rbuf.len, value, len(value))


# The binding copies byte by byte, at 3 MB/s. It is iroh that is to be measured.
iroh_ffi._UniffiRustBufferBuilder.write = _write


async def _endpoint() -> iroh.Endpoint:
    options = iroh.EndpointOptions(
        preset=iroh.preset_minimal(), relay_mode=iroh.RelayMode.disabled(), bind_addr="127.0.0.1:0", alpns=[ALPN]
    )
    return await iroh.Endpoint.bind(options)


async def _provide(large: int, small: int) -> None:
    blobs = {blob_id: blob for some in make_blobs(large, small) for blob_id, blob in some.items()}
    endpoint = await _endpoint()
    print(endpoint.id().to_bytes().hex(), *endpoint.addr().direct_addresses(), flush=True)
    incoming = await endpoint.accept_next()
    assert incoming is not None
    connection = await (await incoming.accept()).connect()
    while True:
        stream = await connection.accept_bi()
        question = (await stream.recv().read_to_end(QUESTION_BYTES)).decode()
        answer = stream.send()
        for start in range(0, len(question), ID_LETTERS * 256):
            part = question[start : start + ID_LETTERS * 256]
            ids = [part[at : at + ID_LETTERS] for at in range(0, len(part), ID_LETTERS)]
            await answer.write_all(b"".join(map(blobs.__getitem__, ids)))
        await answer.finish()


class IrohFetcher:
    """An endpoint that is connected with a provider, named by the line that it has printed."""

    def __init__(self, provider: str):
        self._provider = provider

    async def start(self) -> None:
        """Connects."""
        key, *addresses = self._provider.split()
        self._endpoint = await _endpoint()
        provider = iroh.EndpointAddr(iroh.EndpointId.from_bytes(bytes.fromhex(key)), None, addresses)
        self._connection = await self._endpoint.connect(provider, ALPN)

    async def stop(self) -> None:
        await self._endpoint.close()

    async def fetch(self, blob_ids: Sequence[str], size: int) -> dict[str, bytes]:
        """Returns blobs that all have the same size, checked."""
        stream = await self._connection.open_bi()
        question, answer = stream.send(), stream.recv()
        await question.write_all("".join(blob_ids).encode())
        await question.finish()
        parts = []
        missing = size * len(blob_ids)
        while missing:
            parts.append(await answer.read(min(missing, READ_BYTES)))
            missing -= len(parts[-1])
        data = b"".join(parts)
        found = {blob_id: data[at * size : (at + 1) * size] for at, blob_id in enumerate(blob_ids)}
        assert all(content_id(blob) == blob_id for blob_id, blob in found.items())
        return found


if __name__ == "__main__":
    asyncio.run(_provide(int(sys.argv[1]), int(sys.argv[2])))
