"""An independent js-libp2p client, written only from the wire documentation, reads a world of real processes."""

import asyncio
import contextlib
import json
import shutil
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from agentworld_client.gateway import GatewayClient
from tests.integration.worlds import LocalWorld, agents, key, moves, registrations, world
from tests.js_packages import ROOT, run, with_packages


@pytest.fixture(scope="session")
def client() -> Path:
    """The path of the client script, next to its installed npm packages."""
    if shutil.which("npm") is None:
        pytest.skip("npm is not installed; Node.js 26 or newer has it")
    return with_packages(Path(__file__).parent / "js" / "client.js")


@contextlib.asynccontextmanager
async def traffic(gateway: GatewayClient) -> AsyncIterator[None]:
    """Submit actions continuously, so that nodes keep gossiping new heads."""

    async def act() -> None:
        actors = agents(1)
        await gateway.submit(registrations(actors), wait=True)
        while True:
            await gateway.submit(moves(actors, 1), wait=True)

    acting = asyncio.create_task(act())
    try:
        yield
    finally:
        acting.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await acting


async def test_js_libp2p_client_reads_and_verifies_a_world(client, tmp_path):
    # The client is an unknown peer, which only an open network admits.
    quick = world(3, gateway={"replicas": 0}, network={"republishInterval": "5s", "libp2p": True, "peers": "Anyone"})
    # The last epoch starts soon after the previous one was published, so at first the DHT lacks the heads' epoch.
    signing = {"rotation": {"overlap": "4s"}}
    async with LocalWorld(tmp_path, quick, key(**signing)) as local:
        state = await local.up()
        # Rotate a key, because the genesis alone cannot verify the heads of later epochs.
        await local.apply(quick, key(**signing, generation=2))
        await local.when(lambda now: now.epoch == 3, "the old key is dropped")
        async with local.client() as gateway:
            peers = {member.member_id: member.peer_id for member in (await gateway.directory()).members}
            port = json.loads((local.data / "nodes" / "aurora-0" / "config.json").read_text())["p2p_port"]
            address = f"/ip4/127.0.0.1/tcp/{port}/p2p/{peers['aurora-0']}"
            async with traffic(gateway):
                schema = str(ROOT / "docs/reference/wire-vectors.json")
                command = ("node", str(client), schema, "aurora", state.genesis_hash, address)
                output = await asyncio.to_thread(run, *command)
            heard, fetched, found, newest = map(json.loads, output.splitlines())
            block = (await gateway.blocks(heard["heard"], limit=1))[0].block

    assert heard["epoch"] == 3
    assert heard["votes"] == 3, "two of three are no quorum"
    assert (block.height, block.state_root) == (fetched["block"], fetched["state_root"])
    assert set(found["providers"]) <= set(peers.values())
    assert newest["announcer"] in peers
    assert newest["found"] >= 1
