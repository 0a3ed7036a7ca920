"""Consensus progress as reported by the HTTP API, the node status and ``agentworld consensus status``."""

import asyncio
import json
import re
import socket
from types import SimpleNamespace
from typing import Any

import pytest
from typer.testing import CliRunner, Result

from agentworld_cli.app import FAILED, NO_ANSWER, app
from agentworld_cli.commands import consensus
from agentworld_node.api import status
from agentworld_node.consensus import progress as progress_module
from tests.unit.node.material import Material, registrations
from tests.unit.node.running import MemoryWorld, get, memory_world
from tests.waiting import eventually

assert consensus.consensus_app is not None, "importing it registers its commands"


async def fetch_consensus(world: MemoryWorld, name: str) -> dict[str, Any]:
    async with world.nodes[name].client() as client:
        return await client.consensus()


async def wait_for_verdict(world: MemoryWorld, name: str, state: str, *validators: str) -> dict[str, Any]:
    """Wait until a node's verdict has this state and names exactly these validators. Return its consensus document."""
    progress = world.nodes[name].node.progress

    def is_reached() -> bool:
        verdict = progress.verdict()
        return (verdict.state, *re.findall(r"\bv\d\b", verdict.message)) == (state, *validators)

    await eventually(is_reached, what=f"{name} reports {state}")
    return await fetch_consensus(world, name)


async def invoke(*words: str) -> Result:
    return await asyncio.to_thread(CliRunner().invoke, app, ["consensus", "status", *words])


async def test_idle_world_is_reported_as_idle(tmp_path, text_snapshot):
    async with memory_world(Material(tmp_path, others=("g0",))) as world:
        leader = await eventually(world.leader, what="a leader")
        await world.commit("v0", registrations(2)[1])
        v0 = world.nodes["v0"].node
        await eventually(lambda: v0.lease is not None and v0.lease.view == (1, leader), what="v0 sees the lease")
        found = await wait_for_verdict(world, "v0", "Idle")
        message = found["verdict"]["message"]
        assert message == text_snapshot
        assert found["verdict"] == {"state": "Idle", "message": message, "stalled": False, "waited_ms": 0}
        assert found["height"] == found["head"]["height"] + 1
        assert found["head"]["since_ms"] < 60_000
        assert found["votes"] is True
        assert (found["step"], found["pool"], found["proposal"]) == ("propose", {"actions": 0}, None)
        assert found["quorum"] == {"needed": 3, "total": 4, "prevotes": 0, "precommits": 0}
        lease = found["lease"]
        assert (lease["holder"], lease["term"], lease["store_answers"]) == (leader, 1, True)
        assert 0 < lease["expires_in_ms"] <= 3000
        async with world.nodes["v0"].client() as client:
            status = await client.status()
        assert status["consensus"] == {"state": "Idle", "message": message, "stalled": False}

        observer = await wait_for_verdict(world, "g0", "Idle")
        assert observer["verdict"]["message"] == message
        assert (observer["votes"], observer["step"]) == (False, None)
        shown = await invoke("--gateway", world.nodes["g0"].url)
        assert shown.exit_code == 0, shown.output
        assert f"ok {message}" in shown.output
        assert [line.strip() for line in shown.output.splitlines() if "v0, v1, v2, v3" in line] == text_snapshot
        assert len(shown.output.splitlines()) <= 24, "one screen"


async def test_missing_quorum_names_absent_validators_and_becomes_a_stall(tmp_path, monkeypatch, text_snapshot):
    async with memory_world(Material(tmp_path), start=False) as world:
        # A validator proposes only after comparing revocations with a quorum, so a third one runs at first.
        (third,) = await world.start("v2", roles=("validator", "storage"))
        await world.start("v0", "v1")
        await eventually(world.leader, what="a leader")
        await third.stop()
        async with world.nodes["v0"].client() as client:
            await client.submit(registrations(1)[1])
        found = await wait_for_verdict(world, "v1", "NoQuorum", "v2", "v3")
        message = found["verdict"]["message"]
        assert message == text_snapshot
        assert [row["in_touch"] for row in found["validators"]] == [True, True, False, False]
        assert found["pool"] == {"actions": 1}
        now = progress_module.monotonic_ms
        monkeypatch.setattr(progress_module, "monotonic_ms", lambda: now() + 11_000)
        found = await fetch_consensus(world, "v1")
        assert found["verdict"]["stalled"] is True
        assert found["verdict"]["waited_ms"] >= 11_000
        assert "agentworld_stalled 1.0\n" in (await get(world.nodes["v1"].url, "/metrics"))[1]
        shown = await invoke("--gateway", world.nodes["v1"].url)
        assert re.search(rf"stalled {re.escape(message)} \(\D*1\d", " ".join(shown.output.split()))

        await world.start("v2")
        await world.height(1, "v0", "v1", "v2")
        found = await wait_for_verdict(world, "v1", "Idle")
        assert found["verdict"]["stalled"] is False


async def test_missing_prevotes_are_reported_by_validator(tmp_path, text_snapshot):
    """One validator's engine is disabled, so it stays connected but sends no votes."""
    async with memory_world(Material(tmp_path), start=False) as world:
        await world.start("v0", "v1", "v2")
        leader = await eventually(world.leader, what="a leader")
        silent = next(name for name in ("v2", "v1") if name != leader)
        other = next(name for name in ("v0", "v1", "v2") if name not in (leader, silent))
        world.nodes[silent].node.validator._dispatch_effects = lambda effects: None  # type: ignore[method-assign]
        async with world.nodes[other].client() as client:
            await client.submit(registrations(1)[1])
        missing = sorted(("v3", silent))
        found = await wait_for_verdict(world, other, "Prevotes", *missing)
        assert found["verdict"]["message"].replace(silent, "<silent>") == text_snapshot
        assert found["missing"]["prevotes"] == missing
        assert found["proposer"] == leader
        votes = {row["validator_id"]: row["prevote"] for row in found["validators"]}
        assert votes == {
            name: None if name in missing else {"block_hash": found["proposal"]} for name in ("v0", "v1", "v2", "v3")
        }
        shown = await invoke("--gateway", world.nodes[other].url)
        assert f"deciding {found['verdict']['message']}" in " ".join(shown.output.split())
        as_json = await invoke("--gateway", world.nodes[other].url, "--output", "json")
        assert json.loads(as_json.output)["height"] == 1


async def test_unknown_local_node_is_refused(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    monkeypatch.delenv("AGENTWORLD_DATA", raising=False)
    result = await invoke("--node", "v9")
    assert result.exit_code == FAILED


async def test_unresponsive_node_is_reported_after_a_timeout(monkeypatch, text_snapshot):
    """The kernel still accepts connections for a frozen process, which then never responds."""
    monkeypatch.setattr(consensus, "REQUEST_TIMEOUT_SECONDS", 0.2)
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        url = f"http://127.0.0.1:{frozen.getsockname()[1]}"
        shown = await invoke("--gateway", url)
    assert shown.exit_code == NO_ANSWER, shown.output
    said = " ".join(shown.stderr.split())
    assert url in said
    assert said == text_snapshot


def test_disk_usage_ratio_matches_df(monkeypatch):
    """Reserved space counts as neither used nor free."""
    node: Any = SimpleNamespace(config=SimpleNamespace(data_folder="/data"))
    monkeypatch.setattr(status.shutil, "disk_usage", lambda _: SimpleNamespace(total=250, used=30, free=60))
    assert status.used_ratio(node) == pytest.approx(0.33, abs=0.005)
    monkeypatch.setattr(status.shutil, "disk_usage", lambda _: SimpleNamespace(total=0, used=0, free=0))
    assert status.used_ratio(node) is None
