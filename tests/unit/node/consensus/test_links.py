"""Running nodes adapt their rounds to absent members and to proposals that are slow to arrive."""

import asyncio
import dataclasses
from typing import Any

import pytest

from agentworld_core.consensus.events import Timeouts
from agentworld_core.ids import topic
from agentworld_node.consensus import validator as validator_module
from tests.unit.node.material import PARAMETERS, Material, agent, peer_id, registrations
from tests.unit.node.running import MemoryWorld, memory_world
from tests.waiting import eventually

LEASELESS = dataclasses.replace(PARAMETERS, leaseless=True, block_interval_ms=0)
HOUR_MS = 3_600_000
OTHERS = ("v0", "v2", "v3")  # v1 proposes first at height 1


def set_timeouts(world: MemoryWorld, *names: str, **timeouts: int) -> None:
    for name in names or world.nodes:
        engine = world.nodes[name].node.validator.engine
        engine.settings = dataclasses.replace(engine.settings, timeouts=Timeouts(longest_ms=HOUR_MS, **timeouts))


async def test_an_absent_validator_costs_no_timeout_and_gets_its_turns_back(tmp_path):
    ada = agent("ada")

    async def commit_block() -> str:
        (receipt,) = await world.commit("v0", [ada.act("agent.move", {"to": [1, 1]})])
        return world.nodes["v0"].node.ledger.block(receipt["height"]).proposer_id

    async def is_proposed_by_v1() -> bool:
        return await commit_block() == "v1"

    async with memory_world(Material(tmp_path, parameters=LEASELESS), start=False) as world:
        await world.start(*OTHERS)
        set_timeouts(world, propose_ms=HOUR_MS, vote_ms=HOUR_MS)
        await world.commit("v0", [ada.act("agent.register", {"position": [0, 0]})])
        assert {await commit_block() for _ in range(5)} == set(OTHERS)

        set_timeouts(world)
        await world.start("v1")
        await eventually(is_proposed_by_v1, pause=0.1)


@pytest.mark.parametrize("fault", ["clock ahead", "missing key"])
async def test_a_connected_validator_that_gets_no_block_decided_costs_no_timeout(tmp_path, monkeypatch, fault):
    async with memory_world(Material(tmp_path, parameters=LEASELESS)) as world:
        faulty = world.nodes["v1"].node
        plan = faulty.executor.builder.plan

        def plan_ahead(chain: Any, header: Any, *rest: Any) -> Any:
            return plan(chain, dataclasses.replace(header, timestamp_ms=header.timestamp_ms + HOUR_MS), *rest)

        if fault == "clock ahead":
            monkeypatch.setattr(faulty.executor.builder, "plan", plan_ahead)
        else:
            monkeypatch.setattr(faulty.executor.keyring.folder, "choose", lambda *_: None)
        first, *later = registrations(6)[1]
        # Only a missed turn reveals a missing key, so the first turn must time out.
        set_timeouts(world, propose_ms=200, propose_step_ms=HOUR_MS, absent_ms=HOUR_MS)
        await world.commit("v0", [first])
        set_timeouts(world, propose_ms=HOUR_MS, vote_ms=HOUR_MS)
        for action in later:
            await world.commit("v0", [action])
        assert world.nodes["v0"].node.ledger.block(5).proposer_id != "v1"


@pytest.mark.parametrize(
    ("silent_ms", "grace_seconds"),
    [(0, validator_module.PROPOSAL_GRACE_SECONDS), (60_000, 3600.0)],
    ids=["trickles", "silent"],
)
async def test_a_proposer_cannot_hold_its_round_with_an_unfinished_message(
    tmp_path, monkeypatch, silent_ms, grace_seconds
):
    monkeypatch.setattr(validator_module, "PROPOSAL_GRACE_SECONDS", grace_seconds)
    async with memory_world(Material(tmp_path, parameters=LEASELESS), start=False) as world:
        mute = world.network("v1")
        await mute.start()
        for running in await world.start(*OTHERS):
            running.network.link_overrides[peer_id("v1")] = {"is_receiving": True, "silent_ms": silent_ms}
        set_timeouts(world, propose_ms=50, vote_ms=50)
        async with world.nodes["v0"].client() as client:
            # A request for a receipt would end at about the same time as the default grace period.
            await client.submit([agent("ada").act("agent.register", {"position": [0, 0]})])
        await eventually(world.nodes["v0"].node.ledger.count_actions, seconds=120)
        await mute.stop()


async def test_a_proposal_that_is_still_arriving_is_awaited_and_not_sent_in_full_again(tmp_path):
    proposals, offers = topic("aurora", "consensus.proposal"), topic("aurora", "consensus.offer")
    async with memory_world(Material(tmp_path, parameters=LEASELESS)) as world:
        for name in OTHERS:
            world.nodes[name].network.link_overrides[peer_id("v1")] = {"is_receiving": True}
        set_timeouts(world, *OTHERS, propose_ms=1)
        set_timeouts(world, "v1", propose_ms=HOUR_MS, rebroadcast_ms=50)
        network, held = world.nodes["v1"].network, []
        publish = network.publish

        async def hold_proposals(name: str, payload: bytes) -> None:
            if name in (proposals, offers):
                held.append((name, payload))
            else:
                await publish(name, payload)

        network.publish = hold_proposals
        committing = asyncio.create_task(world.commit("v1", registrations(50)[1]))
        await eventually(lambda: len(held) >= 3)
        assert [name for name, _ in held[:3]] == [proposals, offers, offers]
        network.publish = publish
        await publish(*held[0])
        await committing
        assert world.nodes["v1"].node.ledger.block(1).attempt == 0
