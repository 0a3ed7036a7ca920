"""Build the data directory of a world with a long history, without running a node."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Iterable
from contextlib import closing
from pathlib import Path
from unittest import mock

from agentworld.modules import engine
from agentworld_core.codec import decode, encode
from agentworld_core.messages import ActionEnvelope, Genesis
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
    # This part is not measured, and syncing each block would only make it slower.
    with (
        mock.patch.object(File, "sync", _skip_sync),
        mock.patch.object(FileSystem, "sync_dir", _skip_sync),
        mock.patch.object(FileSystem, "synchronous", "OFF"),
        closing(Ledger.open(history_dir / "data", genesis, sandbox=engine() if genesis.modules else None)) as ledger,
    ):
        if ledger.height < height:
            print(f"building blocks {ledger.height + 1:,} to {height:,} in {history_dir}", flush=True)
            asyncio.run(_commit_blocks(ledger, itertools.islice(actions, ledger.height, height), block_ms))


def _skip_sync(*_: object, **__: object) -> None:
    """Do nothing. A Mock would record each of the calls."""


async def _commit_blocks(ledger: Ledger, actions: Iterable[ActionEnvelope], block_ms: int) -> None:
    """Execute, certify and store blocks of one action each, as the world's only validator would."""
    validator_key = signer("v0")
    for action in actions:
        bundle, execution = solo_block(ledger.chain, [action], validator_key, time_ms=ledger.chain.time_ms + block_ms)
        assert execution.receipts[0].ok, execution.receipts[0]
        await ledger.apply(bundle, execution=execution)
        if bundle.block.snapshot_ref is not None:
            await ledger.wait_until_idle()  # a node has the time to record each snapshot, and to delete old ones
