"""Show a recorded world in the browser, by feeding its blocks to a temporary node that has no peers.

The blocks come from an archive file, or through a pipe from a program that calls ``World.show``.

Because a node serves them, the web UI has only one server implementation. The node runs in a separate process, so a run
never waits for a viewer.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import AsyncGenerator, Callable
from pathlib import Path
from tempfile import TemporaryDirectory

from agentworld.modules import engine
from agentworld.showing import HEIGHT_BYTES
from agentworld_client import keys
from agentworld_client.audit.archive import BLOCK_LIMIT, ArchiveSource
from agentworld_client.query.extent import Progress
from agentworld_core.codec import decode, encode
from agentworld_core.errors import InvalidField
from agentworld_core.messages import GENESIS_LIMIT, BlockBundle, Genesis
from agentworld_node.api.server import http_server
from agentworld_node.health import NodeHealth, Reason
from agentworld_node.node import Node
from agentworld_node.observer import (
    build_dialing_network,
    build_link,
    build_owner_access,
    load_token,
    prepare_observer_dir,
)
from agentworld_node.storage.filesystem import UnsyncedFiles
from agentworld_node.time_control import TIME_FILE, TimeState, encode_time_state
from agentworld_util.files import write_atomically

Recording = AsyncGenerator[Genesis | BlockBundle | int]
"""A stream of the genesis, the recording's height, and then each block. A growing recording repeats its height.

The node serves the recording until the stream ends.
"""


async def read_archive(file: Path) -> Recording:
    """Yield the genesis and the blocks of an archive, then wait forever so that the recording stays available."""
    with ArchiveSource(file) as source:
        yield await source.genesis()
        yield source.header.height
        height = 1
        while bundles := await source.blocks(height):
            height += len(bundles)
            for bundle in bundles:
                yield bundle
    await asyncio.Future()


async def read_stdin() -> Recording:
    """Yield the genesis and the blocks that ``World.show`` writes to standard input, until the pipe is closed.

    Each message is prefixed with its length as a 4-byte big-endian integer. No block is as short as a height.
    """
    reader = asyncio.StreamReader()
    with contextlib.suppress(ValueError, asyncio.IncompleteReadError):  # stdin is not a pipe, or the writer has exited
        await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
        yield decode(Genesis, await _read_frame(reader, GENESIS_LIMIT), limit=GENESIS_LIMIT)
        while True:
            frame = await _read_frame(reader, BLOCK_LIMIT)
            yield int.from_bytes(frame) if len(frame) == HEIGHT_BYTES else decode(BlockBundle, frame, limit=BLOCK_LIMIT)


async def _read_frame(reader: asyncio.StreamReader, limit: int) -> bytes:
    size = int.from_bytes(await reader.readexactly(4))
    if size > limit:
        raise _invalid_recording_error()
    return await reader.readexactly(size)


def _invalid_recording_error() -> InvalidField:
    return InvalidField(
        "standard input is reserved for World.show",
        field="FILE",
        value="-",
        remedy="specify the path of an archive file",
    )


class _PlaybackHealth(NodeHealth):
    """Always ready, because playback needs no peers. It tells readers which blocks are still to come."""

    recorded_height = 0

    @property
    def network_height(self) -> int:
        return max(self.recorded_height, self.ledger.height)

    def is_behind(self) -> bool:
        return self.ledger.height < self.recorded_height

    def reason(self) -> Reason | None:
        return None

    def has_contact(self) -> bool:
        return True


class _PlaybackNode(Node):
    health_class = _PlaybackHealth
    health: _PlaybackHealth


async def show(recording: Recording, port: int, ready: Callable[[str], None], *, progress: Progress) -> None:
    """Serve a recording on a loopback port until it ends, and call ``ready`` with a link once the server listens.

    The link has a random token. The node's data is in a temporary directory, which is deleted afterwards.
    """
    async with contextlib.aclosing(recording):
        genesis, height = await anext(recording, None), await anext(recording, None)
        if not isinstance(genesis, Genesis) or not isinstance(height, int):
            raise _invalid_recording_error()
        with TemporaryDirectory(prefix="agentworld-show-") as temp_dir:
            config = prepare_observer_dir(
                Path(temp_dir), genesis.world_id, (), http_host="127.0.0.1", http_port=port, replay=True
            )
            write_atomically(Path(config.genesis_file), encode(genesis))
            # Paused, so that the node does not wait for beats.
            write_atomically(Path(temp_dir, TIME_FILE), encode_time_state(TimeState(paused=True, recording=True)))
            identity, token = keys.load(config.identity_file), load_token(Path(temp_dir))
            network, access = build_dialing_network(identity), build_owner_access(token, identity)
            node = _PlaybackNode(config, network=network, sandbox=engine(), files=UnsyncedFiles(), access_file=access)
            node.health.recorded_height = height
            listening = asyncio.Event()

            async def play() -> None:
                await listening.wait()
                ready(build_link(node, token))
                progress(0, height)
                async for item in recording:
                    if isinstance(item, int):
                        node.health.recorded_height = item
                    elif isinstance(item, BlockBundle):
                        await node.ledger.apply(item)
                        progress(item.block.height, node.health.network_height)

            running, playing = (
                asyncio.create_task(node.run(http_server(node), ready=listening.set)),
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
