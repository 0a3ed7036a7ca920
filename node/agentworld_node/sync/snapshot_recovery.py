"""Recover a node that has lost all of its snapshots and cannot replay from block 1.

A node whose ledger starts above block 1 needs a snapshot to rebuild its state. If none is usable, this recovery runs
before the node starts. It fetches the missing parts of a snapshot of one of the node's own blocks, or else a newer
snapshot from which the ledger starts again. The node's blocks, votes and keys stay in place.
"""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path

from agentworld_client.keys import load
from agentworld_core.planning.node_config import NodeConfig
from agentworld_core.world.modules.sandbox import Sandbox
from agentworld_node.backup.reader import BucketReader
from agentworld_node.config_files import read_genesis, read_peers, watch_settings
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.network.interface import Network
from agentworld_node.network.tls import NetworkConfig, TlsNetwork
from agentworld_node.storage.errors import BlobCorrupt, BlobNotFound, HistoryMissing
from agentworld_node.sync.blobs import Content
from agentworld_node.sync.peer_requests import PeerAsker
from agentworld_node.sync.state_sync import SnapshotStart

log = logging.getLogger(__name__)

PATIENCE_SECONDS = 60.0
ASK_AGAIN_SECONDS = 1.0


async def regain_snapshot(
    config: NodeConfig,
    lost: HistoryMissing,
    *,
    sandbox: Sandbox | None = None,
    network: Network | None = None,
    patience_seconds: float = PATIENCE_SECONDS,
) -> None:
    """Fetch a snapshot from peers or the bucket into the data directory, so that the ledger can be opened again.

    ``open_error`` is the error with which opening the ledger failed. It is raised again if no snapshot can be fetched
    within the timeout. If ``network`` is given, it must not be started yet; this function starts and stops it.
    """
    log.warning("%s. Peers are asked for one", lost.message)
    # The ledger is opened without its state. It still has its blocks, which tell us the snapshots to request.
    genesis = read_genesis(Path(config.genesis_file))
    settings = watch_settings(config)
    settings.reload()
    speaks_libp2p = settings.content.network.is_libp2p_enabled(genesis.parameters.rules)
    network = network or TlsNetwork(
        NetworkConfig(seed=load(Path(config.identity_file)).seed), libp2p=lambda: speaks_libp2p
    )
    try:
        ledger = Ledger.open(Path(config.data_folder), genesis, sandbox=sandbox, executes=False)
    except (BlobNotFound, BlobCorrupt) as error:  # the blob of a membership directory is damaged too
        raise lost from error
    try:
        ledger.retention.keeps_history = "storage" in config.roles
        # Also read from the bucket: a node that has pruned cannot replay from block 1, and may have no peers.
        bucket = BucketReader(ledger=ledger, settings=settings)
        content = Content(
            world_id=config.world_id, asker=PeerAsker(network), read=ledger.each_blob, read_bucket=bucket.read
        )
        snapshots = SnapshotStart(ledger=ledger, content=content, sandbox=sandbox)
        await network.start()
        if config.peers_file:
            network.set_peers(read_peers(Path(config.peers_file), own=network.peer_id))
        clock = asyncio.get_running_loop().time
        until = clock() + patience_seconds
        while not (await snapshots.refill() or await snapshots.begin()):
            if clock() >= until:
                if ledger.retention.keeps_history:
                    also = "without the role storage it also takes a newer one, behind a gap in its history"
                    lost.remedy = f"{lost.remedy}; {also}"
                raise lost
            await asyncio.sleep(ASK_AGAIN_SECONDS)
    finally:
        await network.stop()
        await ledger.wait_until_idle()
        ledger.close()
