"""Build the data directory of a world with a long history, without running a node."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from unittest import mock

from agentworld.modules import engine
from agentworld_core.codec import decode, encode
from agentworld_core.messages import ActionEnvelope, Genesis
from agentworld_core.signing import Signer
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.storage.filesystem import File, FileSystem
from tests.solo import solo_block
from tests.unit.node.material import signer


def build_history(
    history_dir: Path,
    height: int,
    *,
    create_genesis: Callable[[], Genesis],
    actions: Iterable[ActionEnvelope],
    block_ms: int,
) -> None:
    """Write ``genesis.cbor`` and the data directory ``data``. Blocks that an earlier call has built are kept."""
    genesis_file = history_dir / "genesis.cbor"
    if not genesis_file.exists():
        history_dir.mkdir(parents=True, exist_ok=True)
        genesis_file.write_bytes(encode(create_genesis()))
    genesis = decode(Genesis, genesis_file.read_bytes())
    with open_without_sync(history_dir / "data", genesis) as ledger:
        batches = ([action] for action in itertools.islice(actions, ledger.height, height))
        refused = asyncio.run(commit_blocks(ledger, batches, key=signer("v0"), block_ms=block_ms))
    assert not refused, f"{refused} actions were refused"


@contextmanager
def open_without_sync(data_dir: Path, genesis: Genesis) -> Iterator[Ledger]:
    """Open a ledger for work that is not measured, which a sync for each block would only make slower."""
    with (
        mock.patch.object(File, "sync", _skip_sync),
        mock.patch.object(FileSystem, "sync_dir", _skip_sync),
        mock.patch.object(FileSystem, "synchronous", "OFF"),
        closing(Ledger.open(data_dir, genesis, sandbox=engine())) as ledger,
    ):
        yield ledger


def _skip_sync(*_: object, **__: object) -> None:
    """Do nothing. A Mock would record each of the calls."""


async def commit_blocks(
    ledger: Ledger, batches: Iterable[Sequence[ActionEnvelope]], *, key: Signer, block_ms: int
) -> int:
    """Execute, certify and store blocks, as the world's only validator would. Return the number of refused actions."""
    refused = 0
    for batch in batches:
        bundle, execution = solo_block(ledger.chain, batch, key, time_ms=ledger.chain.time_ms + block_ms)
        refused += sum(not receipt.ok for receipt in execution.receipts)
        await ledger.apply(bundle, execution=execution)
        if bundle.block.snapshot_ref is not None:
            await ledger.wait_until_idle()  # a node has the time to record each snapshot, and to delete old ones
        if ledger.height % 10_000 == 0:
            print(f"  built {ledger.height:,} blocks", flush=True)
    return refused
