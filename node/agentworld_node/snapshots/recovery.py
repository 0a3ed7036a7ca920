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
from agentworld_core.peer_admission import build_admission
from agentworld_core.planning.node_config import NodeConfig
from agentworld_core.world.modules.sandbox import Sandbox
from agentworld_node.access_file import AccessFile
from agentworld_node.backup.reader import BucketReader
from agentworld_node.config_files import read_genesis, read_peers, watch_settings
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.network.interface import Network
from agentworld_node.network.tls import NetworkConfig, TlsNetwork
from agentworld_node.snapshots.replay import rebuild_snapshot
from agentworld_node.storage.errors import BlobCorrupt, BlobNotFound, HistoryMissing
from agentworld_node.sync.blobs import BlobExchange
from agentworld_node.sync.peer_requests import PeerRequester
from agentworld_node.sync.state_sync import StateSync
from agentworld_util.clock import unix_ms

log = logging.getLogger(__name__)

TIMEOUT_SECONDS = 60.0
RETRY_SECONDS = 1.0


async def recover_snapshot(
    config: NodeConfig,
    open_error: HistoryMissing,
    *,
    sandbox: Sandbox | None = None,
    network: Network | None = None,
    access_file: AccessFile | None = None,
    timeout_seconds: float = TIMEOUT_SECONDS,
) -> None:
    """Fetch a snapshot from peers or the bucket into the data directory, so that the ledger can be opened again.

    ``open_error`` is the error with which opening the ledger failed. It is raised again if no snapshot can be fetched
    within the timeout. If ``network`` is given, it must not be started yet; this function starts and stops it. The
    network follows the policy in ``access_file``, as the node's own network does.
    """
    log.warning("%s; requesting a snapshot from peers", open_error.message)
    # The ledger is opened without its state. It still has its blocks, which tell us the snapshots to request.
    genesis = read_genesis(Path(config.genesis_file))
    settings = watch_settings(config)
    settings.reload()
    speaks_libp2p = bool(settings.content.network.libp2p)
    network = network or TlsNetwork(
        NetworkConfig(seed=load(Path(config.identity_file)).seed), libp2p=lambda: speaks_libp2p
    )
    try:
        ledger = Ledger.open(Path(config.data_folder), genesis, sandbox=sandbox, executes=False)
    except (BlobNotFound, BlobCorrupt) as error:  # the blob of a membership directory is damaged too
        raise open_error from error
    try:
        ledger.retention.keeps_history = "storage" in config.roles
        # Also read from the bucket: a node that has pruned cannot replay from block 1, and may have no peers.
        bucket = BucketReader(ledger=ledger, settings=settings)
        content = BlobExchange(
            world_id=config.world_id, requester=PeerRequester(network), read=ledger.each_blob, read_bucket=bucket.read
        )
        snapshots = StateSync(ledger=ledger, content=content, sandbox=sandbox)
        listed = read_peers(Path(config.peers_file), own=network.peer_id) if config.peers_file else ()

        def apply_policy() -> None:
            if access_file is not None:
                access_file.reload()
                admission = build_admission(
                    access_file.policy,
                    ledger.chain,
                    listed=[peer.peer_id for peer in listed],
                    now_ms=unix_ms(),
                    revoked=ledger.revocations.key_ids,
                    own_pass=settings.content.passes.get(network.peer_id, ""),
                )
                network.restrict(admission)

        apply_policy()
        await network.start()
        network.set_peers(listed)
        clock = asyncio.get_running_loop().time
        deadline = clock() + timeout_seconds
        while not (
            await snapshots.repair_snapshot() or await snapshots.start_from_peers() or await rebuild_snapshot(bucket)
        ):
            if clock() >= deadline:
                if ledger.retention.keeps_history:
                    hint = (
                        "without the storage role, the node also accepts a newer snapshot, which leaves a gap in its "
                        "history"
                    )
                    open_error.remedy = f"{open_error.remedy}; {hint}"
                if not network.connected() and (refusals := network.refusals()):
                    open_error.remedy = f"{open_error.remedy}; {refusals[0]}"
                raise open_error
            await asyncio.sleep(RETRY_SECONDS)
            apply_policy()
    finally:
        await network.stop()
        await ledger.wait_until_idle()
        ledger.close()
