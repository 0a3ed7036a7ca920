"""A node survives malformed and dishonest input on its sockets, and explains why it cannot start."""

import asyncio
import contextlib
import json
import os
import re
import socket
from collections.abc import AsyncIterator
from pathlib import Path

from agentworld_core.codec import encode
from agentworld_core.consensus.height import draft_vote
from agentworld_core.errors import TimedOut
from agentworld_core.ids import topic
from agentworld_core.messages import PREVOTE, Round
from agentworld_core.signing import sign
from agentworld_node.network.interface import Peer, RequestFailed
from agentworld_node.network.tls import NetworkConfig, TlsNetwork
from agentworld_supervisor.ports import free_port
from tests.integration.node.cluster_of_nodes import PATIENCE, Cluster, cluster, run_cli
from tests.unit.node import material
from tests.unit.node.material import Material, agent, identity, peer_id, registrations, signer
from tests.waiting import until

TOPICS = (
    "action",
    "action.origins",
    "head",
    "membership",
    "membership.draft",
    "membership.revoke",
    "consensus.vote",
    "consensus.preview",
    "consensus.proposal",
    "consensus.offer",
    "consensus.disputes",
    "consensus.evidence",
)


async def send_raw(port: int, data: bytes, *, half: bool = False) -> bytes:
    """Send bytes to a loopback port and return the response. With `half`, disconnect without reading it."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    try:
        writer.write(data)
        await writer.drain()
        if half:
            return b""
        writer.write_eof()
        async with asyncio.timeout(5):
            return await reader.read()
    except OSError, TimeoutError:  # OSError: half-closing a socket that the node has reset fails with "not connected"
        return b""
    finally:
        writer.close()


@contextlib.asynccontextmanager
async def outsider(world: Cluster, name: str) -> AsyncIterator[TlsNetwork]:
    """Run a peer in the test process, with the identity of the node `name`."""
    network = TlsNetwork(NetworkConfig(seed=identity(name).seed, listen_port=free_port()))
    running = [node for node in world.nodes.values() if node.runs]
    await network.start()
    try:
        for suffix in TOPICS:
            network.subscribe(topic("aurora", suffix), lambda _peer, _data: None)
        network.set_peers([Peer(peer_id(node.name), (f"127.0.0.1:{node.p2p_port}",)) for node in running])
        await until(lambda: len(network.connected()) == len(running), "the outsider is connected")
        yield network
    finally:
        await network.stop()


async def test_malformed_input_on_every_socket_is_counted_and_does_not_crash_the_node(tmp_path):
    async with cluster(Material(tmp_path)) as world:
        await world.start("v0", "v1", "v2")
        node = world["v0"]
        _, actions = registrations(3)
        await world.commit("v0", actions)
        height = (await world.same_head("v0", "v1", "v2"))["height"]

        garbage = [b"", b"\x00", b"\x13/multistream/1.0.0\n" + os.urandom(500), os.urandom(10_000), b"\xff" * 2_000_000]
        for data in garbage:
            await send_raw(node.p2p_port, data)
            await send_raw(node.p2p_port, data, half=True)
        requests = [
            b"GARBAGE\r\n\r\n",
            b"POST /v1/actions HTTP/1.1\r\nHost: x\r\nContent-Length: 100\r\n\r\nshort",
            b"POST /v1/actions HTTP/1.1\r\nHost: x\r\nContent-Length: 99999999999\r\n\r\n" + b"x" * 100_000,
            b"POST /v1/actions HTTP/1.1\r\nHost: x\r\nContent-Length: -1\r\n\r\n",
            b"GET /" + b"x" * 100_000 + b" HTTP/1.1\r\nHost: x\r\n\r\n",
            b"GET / HTTP/1.1\r\n" + b"A: b\r\n" * 100_000 + b"\r\n",
            b"GET /v1/events HTTP/1.1\r\nHost: x\r\nLast-Event-ID: \xff\xfe\r\n\r\n",
            os.urandom(100_000),
        ]
        for data in requests:
            await send_raw(node.http_port, data)
            await send_raw(node.http_port, data, half=True)

        async with outsider(world, "v3") as network:
            for suffix in TOPICS:
                for data in (b"", b"garbage", os.urandom(2000), bytes(900_000)):
                    await network.publish(topic("aurora", suffix), data)
            for protocol in ("get_blocks", "compare_revocations", "get_content", "nothing"):
                for data in (b"", b"garbage", bytes(1_000_000)):
                    with contextlib.suppress(RequestFailed, TimedOut):
                        await network.request(peer_id("v0"), f"/aw/rr/1.0.0/{protocol}", data, timeout=10)

            async def counted() -> bool:
                # Publish again, because gossip is lost until the outsider has learned the subscriptions.
                for suffix in TOPICS:
                    await network.publish(topic("aurora", suffix), b"garbage")
                _, page = await node.get("/metrics")
                refused = [line for line in page.splitlines() if line.startswith("agentworld_messages_refused_total")]
                return all(any(f'topic="{name}"' in line for line in refused) for name in ("action", "head", "vote"))

            await until(counted, "refusals are counted")
        await world.ready("v0")
        assert await node.metric("agentworld_network_height") == height
        await world.commit("v0", registrations(3, prefix="b")[1])
        assert await node.metric("agentworld_http_malformed_total") >= 4
        assert "Traceback" not in node.log.read_text()


async def test_equivocation_evidence_reaches_every_node_and_survives_restarts(tmp_path):
    async with cluster(Material(tmp_path)) as world:
        await world.start("v0", "v1", "v2")
        await world.leader()
        directory, place = world.material.genesis.directory, {"height": 1, "round_": Round(1, 0), "phase": PREVOTE}
        drafts = [draft_vote(directory, validator_id="v3", block_hash=letter * 64, **place) for letter in "ab"]
        votes = [sign(draft, signer("v3")) for draft in drafts]
        async with outsider(world, "v3") as network:

            async def seen_by_all() -> bool:
                for vote in votes:
                    await network.publish(topic("aurora", "consensus.vote"), encode(vote))
                return await world.all_report(lambda status: status["evidence"])

            await until(seen_by_all, "all have the evidence")
        await world.commit("v0", registrations(2)[1])
        status = await until(world["v1"].status, "v1 answers")
        assert status["evidence"][0]["validator_id"] == "v3"
        key = status["evidence"][0]["hash"]

        # A restarted node still has the evidence, and a node that was offline fetches it.
        await world["v1"].kill()
        await world.start("v1")

        async def told_by(name: str) -> bool:
            found = await world[name].status()
            return found is not None and [item["hash"] for item in found["evidence"]] == [key]

        await until(lambda: told_by("v1"), "v1 has it still")
        await world.start("v3")
        await until(lambda: told_by("v3"), "v3 has fetched the proof against itself")


async def test_nodes_of_different_worlds_ban_each_other_and_report_why(tmp_path, monkeypatch):
    for name in ("aurora", "borealis"):
        (tmp_path / name).mkdir()
    async with cluster(Material(tmp_path / "aurora", validators=("v0",))) as aurora:
        monkeypatch.setattr(material, "WORLD", "borealis")
        async with cluster(Material(tmp_path / "borealis", validators=("w0",))) as borealis:
            nodes = (aurora["v0"], borealis["w0"])
            for world in (aurora, borealis):
                world.material.write_peers({node.name: node.p2p_port for node in nodes})
                await world.start()

            async def parted() -> bool:
                found = [json.loads((await node.get("/v1/peers", seconds=PATIENCE))[1])["peers"] for node in nodes]
                bans = [(peer["connected"], ban["reason"]) for peers in found for peer in peers for ban in peer["bans"]]
                return [(connected, "different world" in reason) for connected, reason in bans] == [(False, True)] * 2

            async def is_said() -> bool:
                # The first ban may expire before the command starts. Later bans last longer.
                code, out, _ = await run_cli("network", "peers", "--gateway", nodes[0].url)
                return (code, "any connection for" in out) == (0, True)

            await until(parted, "both have banned each other")
            await until(is_said, "the command says so")


class TestStartupErrors:
    """A node that cannot start exits with status 1 and one line that gives the remedy, without a traceback."""

    async def refused(self, config: Path, *words: str) -> str:
        code, out, err = await run_cli("node", "--config", str(config), *words)
        assert (code, out) == (1, ""), err
        assert "Traceback" not in err
        lines = [line for line in err.splitlines() if line.startswith("error ")]
        assert len(lines) == 1, err
        return lines[0]

    async def test_locked_directory_used_port_and_missing_votes_file_are_reported(self, tmp_path):
        async with cluster(Material(tmp_path, validators=("v0",))) as world:
            material = world.material
            await world.start()
            await world.commit("v0", [agent("a").act("agent.register", {"position": [0, 0]})])
            locked = material.write_config(material.config("v0"))
            assert re.search("another process .*data directory", await self.refused(locked))
            await world["v0"].kill()
            with socket.socket() as taken:
                taken.bind(("127.0.0.1", 0))
                taken.listen()
                port = taken.getsockname()[1]
                for field in ("http_port", "p2p_port"):
                    path = material.write_config(material.config("v0", **{field: port}))
                    assert "listen" in await self.refused(path)
            (material.node_folder("v0") / "data" / "votes.sqlite").unlink()
            assert "this node has signed" in await self.refused(locked)
