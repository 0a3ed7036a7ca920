"""Alerts in a shared world, which has no leader: each party is alerted about the quorum and its own nodes."""

import asyncio
import dataclasses
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from typer.testing import CliRunner, Result

from agentworld_cli.app import app
from agentworld_core.alerts.rules import CRITICAL, WARN, Alert
from agentworld_core.errors import Unsupported
from agentworld_core.ordering.lease import WriterTransfer
from agentworld_core.signing import add_signature
from agentworld_node.alerts.findings import AT_RISK_SECONDS
from tests.unit.core.consensus.test_evidence import proof
from tests.unit.node.material import PARAMETERS, WORLD, Material, now_ms, signer
from tests.unit.node.running import MemoryWorld, get, memory_world
from tests.waiting import eventually

NAMES = ("a-0", "b-0", "b-1", "c-0")


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[MemoryWorld]:
    material = Material(tmp_path, validators=NAMES, parameters=dataclasses.replace(PARAMETERS, leaseless=True))
    material.share_among_parties()
    often = {"checkpointInterval": "5s", "reconcileInterval": "20s", "alerts": {"suppressWindow": "3s"}}
    material.write_settings({"revocation": often})
    async with memory_world(material) as running:
        await eventually(lambda: all(len(each.node.health.voters()) == len(NAMES) for each in running.nodes.values()))
        yield running


def open_alerts(world: MemoryWorld, name: str) -> dict[tuple[str, str], Alert]:
    return {subject: item.alert for subject, item in world.nodes[name].node.alerts.delivery.open.items()}


async def test_each_party_is_alerted_about_the_quorum_and_only_its_own_absent_validators(world, text_snapshot):
    quorum = (WORLD, "quorum_at_risk")
    await world.nodes.pop("b-1").stop()
    await asyncio.sleep(AT_RISK_SECONDS - 10)
    assert open_alerts(world, "a-0") == {}, "a party may be replacing its validator"
    await asyncio.sleep(20)
    assert [list(open_alerts(world, name)) for name in ("a-0", "c-0")] == [[quorum], [quorum]]
    assert set(open_alerts(world, "b-0")) == {quorum, ("b-1", "reconcile_silent")}
    assert open_alerts(world, "a-0")[quorum].severity == WARN
    assert open_alerts(world, "a-0")[quorum].message == text_snapshot(name="another party's validator")
    assert open_alerts(world, "b-0")[quorum].message == text_snapshot(name="own validator")
    assert "agentworld_spare_votes 0" in (await get(world.nodes["a-0"].url, "/metrics"))[1]

    await world.nodes.pop("c-0").stop()
    await eventually(lambda: open_alerts(world, "a-0")[quorum].severity == CRITICAL)
    assert open_alerts(world, "a-0")[quorum].message == text_snapshot(name="quorum lost")
    await world.start("b-1", "c-0")
    await eventually(lambda: quorum not in open_alerts(world, "a-0"))


async def test_double_vote_is_reported_once_per_party_with_a_removal_hint_for_the_others(world):
    await asyncio.sleep(2)
    for running in world.nodes.values():
        running.node.ledger.evidence.add(proof("c-0", directory=world.material.genesis.directory))
    subject = ("c-0", "double_vote")
    await eventually(lambda: all(subject in open_alerts(world, name) for name in ("a-0", "b-0", "c-0")))
    assert open_alerts(world, "b-1") == {}
    assert open_alerts(world, "b-0")[subject].message.endswith("agentworld governance prepare remove c-0")
    assert open_alerts(world, "c-0")[subject].message.endswith("agentworld evidence")


@pytest.mark.quick
async def test_commands_report_that_a_shared_world_has_no_leader(world, text_snapshot):
    async def run(*words: str) -> Result:
        return await asyncio.to_thread(CliRunner().invoke, app, [*words, "--gateway", world.nodes["a-0"].url])

    lines = (await run("consensus", "status")).output.splitlines()
    assert [" ".join(line.split()) for line in lines if "lease" in line.lower()] == text_snapshot
    refused = await run("leader", "transfer", "--to", "b-0")
    assert refused.exit_code
    assert " ".join(refused.output.split()) == text_snapshot
    wish = add_signature(WriterTransfer(WORLD, "b-0", 0, now_ms() + 1000, ()), signer("gov"))
    with pytest.raises(Unsupported) as caught:
        await world.nodes["a-0"].node.handover.transfer(wish)
    assert str(caught.value) == text_snapshot
