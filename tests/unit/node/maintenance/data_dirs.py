"""Helpers that create, modify and inspect the data directory of a stopped node."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path

from agentworld_core.codec import encode
from agentworld_core.hashing import content_id
from agentworld_core.ledger.genesis import chain_from_snapshot
from agentworld_core.ledger.snapshot import load_manifest
from agentworld_core.membership.directory import DirectoryChanges
from agentworld_core.messages import PREVOTE, Round
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.ledger.records import encode_vote
from agentworld_node.storage.filesystem import LOCAL_FILES, FileSystem
from agentworld_node.storage.votes_file import VotesFile
from tests.unit.core.consensus.bench import proposal, vote
from tests.unit.core.ledger.chains import Chain
from tests.unit.core.membership.worlds import successor
from tests.unit.core.world.agents import action, register


def long_chain(blocks: int = 13) -> Chain:
    """Return a chain in which an agent moves.

    Every third block has a snapshot, and the second block carries a membership directory.
    """
    chain = Chain()
    chain.commit(register("ada"), register("bob"))
    chain.commit(
        action("ada", "agent.move", {"to": [1, 0]}, 1), directory=successor(chain.genesis.directory, DirectoryChanges())
    )
    for nonce in range(2, blocks):
        chain.commit(action("ada", "agent.move", {"to": [nonce, 0]}, nonce))
    return chain


async def fill(
    folder: Path, chain: Chain, *, retain: int = 10, upto: int | None = None, files: FileSystem = LOCAL_FILES
) -> None:
    """Commit the blocks of the chain to a ledger in ``folder``, and close the ledger."""
    ledger = Ledger.open(folder, chain.genesis, files=files)
    ledger.retention.snapshots = retain
    for bundle in chain.bundles[ledger.height : upto]:
        await ledger.apply(bundle)
        await ledger.wait_until_idle()
    ledger.close()


async def begin_at(ledger: Ledger, chain: Chain, height: int) -> None:
    """Start an empty ledger from the chain's snapshot at ``height``."""
    bundle = chain.bundles[height - 1]
    documents = [scheduled.directory for scheduled in chain.state.directories]
    state = chain_from_snapshot(chain.genesis, bundle, directories=documents, fetch=chain.blobs.__getitem__)
    own = [name for name in needed_blobs(chain, height).values() if name in chain.blobs]
    await ledger.store_blobs(chain.blobs[name] for name in (*own, *snapshot_of(chain, height)))
    await ledger.store_blobs(map(encode, documents[1:]))
    assert await ledger.begin_at(state, bundle)


def snapshot_of(chain: Chain, height: int) -> list[str]:
    """Return the blob ids of the snapshot at ``height``, with the manifest first."""
    reference = chain.bundles[height - 1].block.snapshot_ref
    chunks = load_manifest(reference, chain.blobs.__getitem__).chunks
    return [reference, *(chunk.content_hash for chunk in chunks)]


def needed_blobs(chain: Chain, height: int) -> dict[str, str]:
    """Return one blob id of each kind that the block at ``height`` refers to."""
    bundle = chain.bundles[height - 1]
    block = bundle.block
    found = {
        "block": content_id(encode(block)),
        "batch": content_id(encode(bundle.batch)),
        "certificate": content_id(encode(bundle.certificate)),
        "journal": block.journal_ref,
        "segment": block.segments[0].content_hash,
        "receipts": block.receipts_root,
    }
    if bundle.batch.directory is not None:
        found["directory"] = content_id(encode(bundle.batch.directory))
    if block.snapshot_ref is not None:
        found["manifest"], found["chunk"] = snapshot_of(chain, height)[:2]
    return found


def sign_for(folder: Path, height: int) -> None:
    """Store a vote at ``height`` in the vote database of a data directory."""
    round_ = Round(0, 0)
    mine = vote("a", round_, PREVOTE, proposal("a", round_, height=height), height=height)
    with VotesFile(folder / "votes.sqlite") as votes:
        votes.put(encode_vote(mine, None))


def change(folder: Path, statement: str) -> None:
    """Execute an SQL statement directly on the world database. It must change at least one row."""
    with closing(sqlite3.connect(folder / "world.sqlite", isolation_level=None)) as world:
        assert world.execute(statement).rowcount > 0


def contents(folder: Path) -> set[str]:
    """Return the content ids of all blobs in a data directory."""
    with closing(sqlite3.connect(folder / "world.sqlite")) as world:
        return {key.hex() for (key,) in world.execute("SELECT hash FROM blobs")}


def files_below(folder: Path) -> dict[Path, bytes]:
    """Return the contents of all files below a directory, by path."""
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}
