"""Recording of a world, shown by a node without peers: an archive, or the blocks of a world in another program."""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import AsyncGenerator, Callable
from pathlib import Path
from tempfile import TemporaryDirectory

from agentworld_client import keys
from agentworld_client.archive import BLOCK_LIMIT, ArchiveSource
from agentworld_core.codec import decode, encode
from agentworld_core.errors import InvalidField
from agentworld_core.messages import GENESIS_LIMIT, BlockBundle, Genesis
from agentworld_core.planning.node_config import PEERS_FILE, NodeConfig
from agentworld_node.api.server import http_server
from agentworld_node.hold import HOLD_FILE, Hold, encoded
from agentworld_node.late_sandbox import LateSandbox
from agentworld_node.node import Node
from agentworld_node.storage.files import UnsyncedFiles

Recording = AsyncGenerator[Genesis | BlockBundle, None]
"""The genesis, and then each block. It is shown until it ends."""


async def archived(file: Path) -> Recording:
    """Yields what an archive holds, and never ends."""
    with ArchiveSource(file) as source:
        yield await source.genesis()
        height = 1
        while bundles := await source.blocks(height):
            height += len(bundles)
            for bundle in bundles:
                yield bundle
    await asyncio.Future()


async def piped() -> Recording:
    """Yields what ``World.show`` writes to standard input, each message behind four bytes with its length."""
    reader = asyncio.StreamReader()
    with contextlib.suppress(ValueError, asyncio.IncompleteReadError):  # no pipe; the program has ended
        await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
        yield decode(Genesis, await _framed(reader, GENESIS_LIMIT), limit=GENESIS_LIMIT)
        while True:
            yield decode(BlockBundle, await _framed(reader, BLOCK_LIMIT), limit=BLOCK_LIMIT)


async def _framed(reader: asyncio.StreamReader, limit: int) -> bytes:
    size = int.from_bytes(await reader.readexactly(4))
    if size > limit:
        raise _no_recording()
    return await reader.readexactly(size)


def _no_recording() -> InvalidField:
    return InvalidField("is for World.show alone", field="FILE", value="-", remedy="name the file of an archive")


class _Player(Node):
    def not_ready(self) -> str | None:
        """Returns None: it misses no peers."""
        return None


async def show(recording: Recording, port: int, ready: Callable[[str], None]) -> None:
    """Serves a recording on this machine, and calls ``ready`` with the address; nothing of it stays on the disk."""
    async with contextlib.aclosing(recording):
        genesis = await anext(recording, None)
        if not isinstance(genesis, Genesis):
            raise _no_recording()
        with TemporaryDirectory(prefix="agentworld-show-") as name:
            config = _configure(Path(name), genesis, port)
            node = _Player(config, sandbox=LateSandbox(Path(name) / "native-modules"), files=UnsyncedFiles())
            listens = asyncio.Event()

            async def play() -> None:
                await listens.wait()
                ready(f"http://{config.http_host}:{node.http_port}")
                async for bundle in recording:
                    if isinstance(bundle, BlockBundle):
                        await node.ledger.apply(bundle)

            running, playing = (
                asyncio.create_task(node.run(http_server(node), ready=listens.set)),
                asyncio.create_task(play()),
            )
            try:
                done, _ = await asyncio.wait([running, playing], return_when=asyncio.FIRST_COMPLETED)
            finally:
                playing.cancel()
                node.stop()
                await asyncio.wait([running, playing])
            for task in done:
                task.result()


def _configure(folder: Path, genesis: Genesis, port: int) -> NodeConfig:
    keys.save(keys.generate(), folder / "identity.pem")
    (folder / "genesis.cbor").write_bytes(encode(genesis))
    (folder / PEERS_FILE).write_text("[]")
    (folder / HOLD_FILE).write_bytes(encoded(Hold(paused=True, recording=True)))  # so that it waits for no beat
    return NodeConfig(
        world_id=genesis.world_id,
        node_id="recording",
        roles=("observer", "executor", "storage"),
        data_folder=str(folder / "data"),
        identity_file=str(folder / "identity.pem"),
        genesis_file=str(folder / "genesis.cbor"),
        peers_file=str(folder / PEERS_FILE),
        http_port=port,
    )
