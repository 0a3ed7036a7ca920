"""A running node shows its links in its peers, its status and its metrics."""

import asyncio
import dataclasses

from agentworld_cli.commands.network import _find_status_problems, _print_peers, find_problems
from agentworld_cli.node_status import _link_problems
from agentworld_client.nodes.status import NodeStatus
from agentworld_core.slow_links import ROUND_TRIP_SAMPLES, TRANSFER_SAMPLES
from agentworld_node.sync.presence import LIVENESS_TIMEOUT_MS
from tests.scraping import scraped
from tests.unit.node.material import PARAMETERS, Material, peer_id, registrations
from tests.unit.node.running import memory_world
from tests.waiting import eventually

LEASELESS = dataclasses.replace(PARAMETERS, leaseless=True)


async def test_a_distant_leader_is_reported_until_its_link_recovers(tmp_path, capsys, text_snapshot):
    async with memory_world(Material(tmp_path, validators=("v0",), others=("g0",))) as world:
        await world.commit("v0", registrations(1)[1])
        await world.height(1)
        gateway = world.nodes["g0"]

        async def report(round_trip_ms: int | None) -> tuple[NodeStatus, dict[str, object], dict[str, float]]:
            gateway.network.link_overrides[peer_id("v0")] = {"round_trip_ms": round_trip_ms, "undelivered_bytes": 1200}
            await asyncio.sleep(ROUND_TRIP_SAMPLES + 1)
            async with gateway.client() as client:
                status, peers = NodeStatus.from_json(await client.status()), await client.peers()
            values = scraped(gateway.node.metrics.page())[1]
            return status, peers, {name: value for name, value in values.items() if 'member="v0"' in name}

        status, peers, metrics = await report(1500)
        assert status.link_problem == text_snapshot
        assert _link_problems(status) == [("network", status.link_problem)]
        assert [f"{item.cause}; {item.remedy}" for item in _find_status_problems(status)] == [status.link_problem]
        assert [item.cause for item in find_problems(status, peers)] == text_snapshot
        assert metrics == {
            'agentworld_peer_round_trip_seconds{member="v0"}': 1.5,
            'agentworld_peer_undelivered_bytes{member="v0"}': 1200,
        }

        status, peers, _ = await report(250)
        assert (status.link_problem, list(find_problems(status, peers))) == ("", [])
        peers["peers"][0]["roles"] = ["validator", "address=ada.example:4001"]
        _print_peers(peers)
        assert "v0 validator yes 250 ms 1.2 kB" in " ".join(capsys.readouterr().out.split())

        _, peers, metrics = await report(None)
        assert list(metrics) == ['agentworld_peer_undelivered_bytes{member="v0"}']
        _print_peers(peers)
        assert "unknown 1.2 kB" in " ".join(capsys.readouterr().out.split())


async def test_a_lagging_node_says_how_fast_it_is_receiving(tmp_path):
    async with memory_world(Material(tmp_path, validators=("v0", "v1"), parameters=LEASELESS)) as world:
        running = world.nodes["v1"]
        await eventually(lambda: running.node.health.not_ready() is None)
        running.node.sync.record_decided(20)
        await asyncio.sleep(0.25)  # change the count between two samples
        for second in range(TRANSFER_SAMPLES + 1):
            running.network.link_overrides[peer_id("v0")] = {"received_bytes": 250_000 * second, "is_receiving": True}
            await asyncio.sleep(1)
        reason = "20 blocks behind; receiving about 2 Mbit/s from v0"
        assert running.node.health.not_ready() == reason
        assert reason in running.node.progress.verdict().message


async def test_commit_times_and_the_rounds_of_an_absent_proposer_are_counted(tmp_path):
    async with memory_world(Material(tmp_path, parameters=LEASELESS), start=False) as world:
        await world.start("v0", "v1", "v2")
        await asyncio.sleep(2 * LIVENESS_TIMEOUT_MS / 1000)
        for action in registrations(4)[1]:
            await world.commit("v0", [action])
        node = world.nodes["v0"].node
        attempts = [node.ledger.certificate(height).attempt for height in range(1, 5)]
        values = scraped(node.metrics.page())[1]
        assert values['agentworld_failed_rounds_total{proposer="absent"}'] == 1
        assert node.metrics.total("agentworld_failed_rounds_total") == sum(attempts)
        assert values["agentworld_commit_seconds_count"] == 4
