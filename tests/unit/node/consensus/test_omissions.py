"""Running nodes survive actions and beats that cannot be executed, and report them to the sender and the operator."""

import dataclasses
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from agentworld_client.errors import GatewayError
from agentworld_client.submit import submit_all
from agentworld_core.codec import encode
from agentworld_core.ids import topic
from agentworld_core.ledger import pacing
from agentworld_core.ledger.dispute_notices import Dispute, DisputeNotice
from agentworld_core.ledger.omissions import Omission, Omissions
from agentworld_core.manifests.delivery_spec import RevocationSpec
from agentworld_core.messages import Actions
from agentworld_core.world.state import MAX_PROTOCOL_VERSION, BeatRecord
from agentworld_node.gateway import gateway as gateway_module
from agentworld_node.gateway import gossip_admission
from agentworld_util.clock import monotonic_ms, unix_ms
from tests.unit.core.ledger.costly import ALL_FUEL, MODULES, CostlySandbox
from tests.unit.node.consensus.test_validator import refused, shorten_timeouts
from tests.unit.node.material import PARAMETERS, WORLD, Material, agent
from tests.unit.node.running import MemoryWorld, get, memory_world
from tests.waiting import eventually


@asynccontextmanager
async def costly_world(
    folder: Path, *, beat_ms: int = 0, block_interval_ms: int = 0
) -> AsyncIterator[tuple[MemoryWorld, Any, dict[str, Any]]]:
    """Yield four validators and the gateway g0, a registered agent, and the cost of a beat on all nodes."""
    parameters = dataclasses.replace(
        PARAMETERS, rules=MAX_PROTOCOL_VERSION, beat_ms=beat_ms, block_interval_ms=block_interval_ms
    )
    modules = MODULES if beat_ms else MODULES[1:]
    material, beat = Material(folder, others=["g0"], parameters=parameters, modules=modules), {}

    def create_sandbox(_name: str) -> CostlySandbox:
        sandbox = CostlySandbox()
        sandbox.beat = beat
        return sandbox

    async with memory_world(material, start=False) as world:
        world.sandbox_of = create_sandbox
        await world.start()
        await eventually(world.leader, what="a leader")
        ada = agent("ada")
        await world.commit("g0", [ada.act("agent.register", {"position": [0, 0]})])
        yield world, ada, beat
        assert not any(running.task.done() for running in world.nodes.values())


def total(world: MemoryWorld, metric: str) -> int:
    return sum(running.node.metrics.total(metric) for running in world.nodes.values())


def alert_codes(world: MemoryWorld) -> set[str]:
    validators = [running.node for running in world.nodes.values() if running.node.alerts is not None]
    return {finding.code for node in validators for finding in node.alerts.delivery.find(RevocationSpec(), {})}


def beats(world: MemoryWorld) -> int:
    return BeatRecord.read(world.nodes["g0"].node.ledger.chain.tree).beat


async def test_an_action_that_raises_is_set_aside_with_its_successor(tmp_path):
    async with costly_world(tmp_path) as (world, ada, _), world.nodes["g0"].client() as client:
        actions = [ada.act("job.run", cost) for cost in ({}, {"fail": True}, {})]
        before, failed, after = await client.submit(actions, wait=True)
        assert (before["ok"], after["error"]["code"], after["error"]["reason"]) == (True, "set_aside", "earlier_action")
        assert (await world.commit("g0", [ada.act("job.run", {})]))[0]["ok"]
        error = failed["error"]
        assert (error["code"], error["reason"], error["module_id"]) == ("set_aside", "error", "jobs")
        with pytest.raises(GatewayError) as caught:
            await client.receipt(actions[1].action_id)
        assert (caught.value.code, caught.value.reason, "jobs" in caught.value.message) == ("set_aside", "error", True)
        await eventually(lambda: not any(len(running.node.mempool) for running in world.nodes.values()))
        await eventually(lambda: total(world, "agentworld_actions_set_aside_total"))
        await eventually(lambda: "action_set_aside" in alert_codes(world))
        assert "module jobs" in (await client.status())["proposer"]["action_problem"]
        pages = "".join([(await get(running.url, "/metrics"))[1] for running in world.nodes.values()])
        assert 'agentworld_actions_set_aside_total{cause="error",module="jobs"}' in pages


async def test_followers_confirm_a_failing_action_without_waiting_for_their_turn(tmp_path):
    async with costly_world(tmp_path) as (world, ada, _), world.nodes["g0"].client() as client:
        leader = world.leader()
        (result,) = await client.submit([ada.act("job.run", {"fail": True})], wait=True)
        assert result["error"]["code"] == "set_aside"
        assert world.nodes["g0"].node.leader() == (leader, 1), "no other validator has had to lead"


async def test_more_successors_than_a_notice_holds_are_all_set_aside(tmp_path, monkeypatch):
    monkeypatch.setattr("agentworld_core.ledger.dispute_notices.MAX_SUBJECTS", 4)
    async with costly_world(tmp_path) as (world, ada, _), world.nodes["g0"].client() as client:
        actions = [ada.act("job.run", {"fail": number == 0}) for number in range(20)]
        results = await client.submit(actions[:12], wait=True) + await client.submit(actions[12:], wait=True)
        assert [result["error"]["reason"] for result in results] == ["error", *["earlier_action"] * 19]


async def test_submit_all_sends_nothing_after_an_action_that_was_set_aside(tmp_path, monkeypatch):
    monkeypatch.setattr("agentworld_client.submit.SUBMIT_CHUNK", 1)
    async with costly_world(tmp_path) as (world, ada, _), world.nodes["g0"].client() as client:
        ada._clock = lambda: 0  # the validators then cannot tell when an action was signed
        results = await submit_all(client, [ada.act("job.run", cost) for cost in ({"fail": True}, {})], wait=True)
        assert [result["error"]["reason"] for result in results] == ["error", "earlier_action"]


async def test_a_resubmitted_failing_action_is_reported_again(tmp_path, monkeypatch):
    monkeypatch.setattr(gossip_admission, "LATE_COPY_MS", 100)
    monkeypatch.setattr(gateway_module, "REPEAT_SECONDS", 0.2)
    async with costly_world(tmp_path) as (world, ada, _), world.nodes["g0"].client() as client:
        action = ada.act("job.run", {"fail": True})
        for _ in range(2):
            (result,) = await client.submit([action], wait=True)
            assert result["error"]["code"] == "set_aside"
            await eventually(lambda: not any(len(running.node.mempool) for running in world.nodes.values()))


async def test_a_late_gossip_copy_does_not_readmit_an_action_that_was_set_aside(tmp_path, monkeypatch):
    """Otherwise the follower would wait for a block that never comes, and as a leader it would commit the action.

    By then, the sender has already been told that the action failed.
    """
    monkeypatch.setattr(gossip_admission, "LATE_COPY_MS", 600_000)
    async with costly_world(tmp_path) as (world, ada, _), world.nodes["g0"].client() as client:
        failing, other = ada.act("job.run", {"fail": True}), agent("bob").act("agent.register", {"position": [0, 0]})
        await client.submit([failing], wait=True)
        follower = next(world.nodes[name].node for name in world.material.validators if name != world.leader())
        await eventually(lambda: follower.omissions.action_problem)
        await follower.gateway.gossip._process_gossip([("a-gateway", encode(Actions((failing, other))))])
        assert [entry.action for entry in follower.mempool] == [other]


async def publish_notice(world: MemoryWorld, author_id: str, omission: Omission) -> None:
    """Publish a notice for the gateway's last block, and wait until the gateway has handled it."""
    gateway, name, heard = world.nodes["g0"].node, topic(WORLD, "consensus.omissions"), []
    gateway.network.subscribe(name, lambda peer_id, _payload: heard.append(peer_id) or True)
    await world.nodes[author_id].network.publish(name, encode(Omissions(gateway.ledger.height, (omission,))))
    await eventually(lambda: heard)


async def test_only_a_well_formed_notice_of_the_proposer_about_a_beat_counts(tmp_path):
    async with costly_world(tmp_path, beat_ms=3_600_000) as (world, ada, _):
        gateway, action, omission = world.nodes["g0"].node, ada.act("job.run", {}), Omission(None, "clock", True)
        proposer_id = gateway.ledger.block(gateway.ledger.height).proposer_id
        other_id = next(name for name in world.material.validators if name != proposer_id)

        # One proposer cannot drop an action. It is only on this node, so that no block includes it.
        gateway.mempool.add(action, now_ms=monotonic_ms(), accepted_at_ms=unix_ms())
        await publish_notice(world, proposer_id, Omission(action.action_id, None, True))
        assert (action.action_id in gateway.mempool, gateway.omissions.action_problem) == (True, "")
        assert refused(world.nodes["g0"], "omissions") == {"invalid_field": 1}

        await publish_notice(world, other_id, omission)
        assert not gateway.executor.beat.is_postponed
        await publish_notice(world, proposer_id, omission)
        assert f"in module clock on validator {proposer_id}" in gateway.omissions.beat_problem

        name, receiver = topic(WORLD, "consensus.disputes"), world.nodes[proposer_id].node
        before = receiver.metrics.total("agentworld_messages_refused_total")
        await world.nodes[other_id].network.publish(name, b"malformed")
        await gateway.network.publish(name, encode(DisputeNotice((Dispute((), 1, ()),))))
        await eventually(lambda: receiver.metrics.total("agentworld_messages_refused_total") >= before + 2)
        assert receiver.executor.disputes.is_idle


async def test_a_failing_beat_is_postponed_until_it_works_again(tmp_path):
    async with costly_world(tmp_path, beat_ms=200) as (world, ada, beat), world.nodes["g0"].client() as client:
        beat["fail"] = True
        await eventually(lambda: all(running.node.executor.beat.is_postponed for running in world.nodes.values()))
        last_beat = beats(world)
        for _ in range(3):
            assert (await world.commit("g0", [ada.act("job.run", {})]))[0]["ok"]
        assert beats(world) == last_beat
        assert "clock" in (await client.status())["proposer"]["beat_problem"]
        assert (await client.time())["beat_postponed"]
        await eventually(lambda: "beat_postponed" in alert_codes(world))
        beat.clear()
        await eventually(lambda: beats(world) > last_beat + 1, seconds=120, pause=0.5)
        assert (await client.status())["proposer"]["beat_problem"] == ""


async def test_actions_get_their_own_blocks_between_beats_that_use_all_fuel(tmp_path):
    """A beat is due in every block, so the actions would starve if the proposer never delayed one."""
    async with costly_world(tmp_path, beat_ms=100, block_interval_ms=250) as (world, ada, beat):
        beat["fuel"] = ALL_FUEL
        last_beat = beats(world)
        for _ in range(3):
            assert (await world.commit("g0", [ada.act("job.run", {})]))[0]["ok"]
        assert beats(world) > last_beat


async def test_a_leader_that_keeps_failing_hands_over_the_lease(tmp_path, monkeypatch):
    monkeypatch.setattr(pacing, "SLOW_FOR_MS", 0)
    async with costly_world(tmp_path) as (world, ada, _), world.nodes["g0"].client() as client:
        while not total(world, "agentworld_writer_step_downs_total"):
            assert world.nodes["g0"].height < 100
            await client.submit([ada.act("job.run", {"fail": True})], wait=True)
        steppers = [n for n, one in world.nodes.items() if one.node.metrics.total("agentworld_writer_step_downs_total")]
        await eventually(lambda: world.leader() not in (None, steppers[0]), what="another leader")
        assert (await world.commit("g0", [ada.act("job.run", {})]))[0]["ok"]


async def test_a_validator_votes_for_a_block_that_it_finishes_after_the_propose_timeout(tmp_path):
    async with costly_world(tmp_path) as (world, ada, _):
        shorten_timeouts(world)
        finish, leader = threading.Event(), world.leader()
        followers = [world.nodes[name].node for name in world.material.validators if name != leader]
        for node in followers:
            sandbox = node.ledger.chain.sandbox
            sandbox.programs = dict.fromkeys(sandbox.programs, lambda _given: finish.wait(60) and {})
        height = world.nodes["g0"].height + 1
        try:
            async with world.nodes["g0"].client() as client:
                await client.submit([ada.act("job.run", {})])
            await eventually(lambda: all(node.executor.running_validations() for node in followers))
            timers = [node.validator._timers for node in followers]
            await eventually(lambda: not any(name.startswith("propose:") for names in timers for name in names))
            assert all(node.executor.running_validations() for node in followers)
        finally:
            finish.set()
        await world.height(height)
        assert len(world.nodes["g0"].node.ledger.bundle(height).batch.actions) == 1
