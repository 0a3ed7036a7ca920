"""A world with one process per role survives dishonest peers, killed nodes and a wiped disk."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
import json
import os
import shutil
from pathlib import Path
from typing import Any

import pytest

from agentworld_client.audit.verifier import Verifier
from agentworld_client.gateway import GatewayClient
from agentworld_client.submit import Agent
from agentworld_core.blob_protocol import MAX_BLOB_REQUEST_BYTES, Contents, GetContents
from agentworld_core.codec import decode, encode
from agentworld_core.ledger.snapshot import load_manifest
from agentworld_core.messages import BlockBundle
from agentworld_node.network.tls import NetworkConfig, TlsNetwork
from agentworld_node.sync.blobs import GET_CONTENT
from agentworld_node.sync.state_sync import GET_SNAPSHOT, SnapshotOffer
from agentworld_sandbox import WasmSandbox
from tests.counter import activate_counter, total
from tests.integration.node.cluster_of_nodes import Cluster, NodeProcess, cluster
from tests.integration.node.test_processes import all_blocks, check_history
from tests.unit.node.conftest import ALONE
from tests.unit.node.material import Material, registrations, signer
from tests.waiting import until

ROLES = {
    "v0": ("validator", "sequencer"),
    "e0": ("executor",),
    "s0": ("storage",),
    "g0": ("gateway",),
    "o0": ("observer",),
}
LISTED = [name for name in ROLES if name != "o0"]
"""The peers file omits the observer, so that it connects only to the peers that it dials."""
STEADY = dataclasses.replace(ALONE, block_interval_ms=200)
"""At most five blocks per second. A lone validator would produce more than a busy machine can replicate."""


class DishonestProvider:
    """A dishonest peer that offers a real snapshot, but answers chunk requests with the manifest or not at all."""

    def __init__(self, source: GatewayClient, bundle: BlockBundle, manifest: bytes, *, stalls: bool):
        self.network = TlsNetwork(NetworkConfig(seed=os.urandom(32)))
        self.asked = asyncio.Event()
        snapshot = load_manifest(bundle.block.snapshot_ref or "", lambda _: manifest)
        swapped = {chunk.content_hash: manifest for chunk in snapshot.chunks}

        async def offer(_peer_id: str, _question: bytes) -> bytes:
            return encode(SnapshotOffer(bundle, ()))

        async def give(_peer_id: str, question: bytes) -> bytes:
            ids = decode(GetContents, question, limit=MAX_BLOB_REQUEST_BYTES).ids
            if not swapped.keys().isdisjoint(ids):
                self.asked.set()
                if stalls:
                    await asyncio.Event().wait()
            return encode(Contents(tuple([swapped.get(one) or await source.blob(one) for one in ids]), ()))

        self.network.serve(GET_SNAPSHOT, offer)
        self.network.serve(GET_CONTENT, give)

    def row(self) -> dict[str, Any]:
        """Return this peer's entry for a peers file."""
        return {"peer_id": self.network.peer_id, "addresses": [f"127.0.0.1:{self.network.port}"]}


def configure(material: Material, node: NodeProcess, **changes: Any) -> None:
    ports = {"p2p_port": node.p2p_port, "http_port": node.http_port}
    material.write_config(material.config(node.name, roles=ROLES[node.name], **ports, **changes))


async def start_with_dishonest_peers(world: Cluster, observer: NodeProcess) -> None:
    """Start the observer with only dishonest peers, and check that it syncs once honest ones are added.

    The stalling peer disconnects in the middle of a request.
    """
    peers = world.material.folder / "peers-of-observer.json"
    async with contextlib.AsyncExitStack() as stack:
        source = await stack.enter_async_context(world["s0"].client())
        height = await world["s0"].height()
        (bundle,) = await source.blocks(height - height % STEADY.snapshot_interval, limit=1)
        manifest = await source.blob(bundle.block.snapshot_ref or "")
        stalling, swapping = (DishonestProvider(source, bundle, manifest, stalls=stalls) for stalls in (True, False))
        for provider in (stalling, swapping):
            await provider.network.start()
            stack.push_async_callback(provider.network.stop)
        peers.write_text(json.dumps([stalling.row(), swapping.row()]))
        configure(world.material, observer, peers_file=str(peers))
        observer.start()

        async def is_banned() -> bool:
            async with observer.client() as client:
                known = (await client.peers())["peers"]
            return any(peer["bans"] for peer in known if peer["peer_id"] == swapping.network.peer_id)

        await until(observer.status, "the observer answers")
        await until(is_banned, "who swaps chunks is banned")
        await until(stalling.asked.is_set, "who stalls is asked")
        assert await observer.height() == 0
        peers.write_text(json.dumps([swapping.row(), *json.loads(world.material.peers_file.read_text())]))
        await stalling.network.stop()
        await world.same_head()


async def has_more(node: NodeProcess, height: int) -> bool:
    return await node.height() > height


@pytest.mark.long
async def test_no_action_is_lost_with_dishonest_peers_killed_nodes_and_a_wiped_disk(tmp_path: Path) -> None:
    """No committed action is lost or moved, and a node fetches missing module code from its peers."""
    told: list[dict[str, Any]] = []
    ended = asyncio.Event()

    async def act(world: Cluster, agent: Agent) -> None:
        while not ended.is_set():
            told.extend(await world.commit("g0", [agent.act("counter.add", {"by": 1})]))

    material = Material(tmp_path, validators=("v0",), others=("e0", "s0", "g0", "o0"), parameters=STEADY)
    async with cluster(material) as world:
        rows = [row | {"roles": ROLES[row["node_id"]]} for row in json.loads(material.peers_file.read_text())]
        material.peers_file.write_text(json.dumps([row for row in rows if row["node_id"] in LISTED]))
        for name in LISTED:
            configure(material, world[name])
        await world.start(*LISTED)
        await activate_counter(world["g0"].url, signer("gov"), "1.0.0")
        await world.same_head(*LISTED)
        await start_with_dishonest_peers(world, world["o0"])

        agents, entered = registrations(2)
        await world.commit("g0", entered)
        async with asyncio.TaskGroup() as tasks:
            for agent in agents:
                tasks.create_task(act(world, agent))
            for name, node in world.nodes.items():
                enough = len(told) + 6
                await until(lambda: len(told) >= enough, "actions flow")  # noqa: B023
                height = await node.height()
                await node.kill()
                if name == "s0":
                    shutil.rmtree(material.config(name).data_folder)
                node.start()
                # Do not wait for readiness: under load a node may always lag slightly and report that it is not ready.
                await until(functools.partial(has_more, node, height), f"{name} goes on")
            ended.set()

        head = await world.same_head()
        assert await total(world["o0"].url) == [len(told), len(told)]
        await check_history(world, *ROLES)
        async with world["s0"].client() as client:
            blocks = await all_blocks(client)
            report = await Verifier(await client.genesis(), replay=True, sandbox=WasmSandbox.with_user_cache()).verify(
                client
            )
        assert (report.height, report.state_root) == (head["height"], head["state_root"])
        places = {action.action_id: bundle.block.height for bundle in blocks for action in bundle.batch.actions}
        assert places.items() >= {receipt["action_id"]: receipt["height"] for receipt in told}.items()
