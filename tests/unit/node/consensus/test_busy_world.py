"""Whole nodes under load: followers defer gossip and execute previews, and a faulty leader still loses no action."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from agentworld_core.codec import encode
from agentworld_core.ids import topic
from agentworld_core.ledger import validate
from agentworld_core.ledger.preview import BlockPreview
from agentworld_core.messages import ActionEnvelope, WorldBlock
from agentworld_core.ordering import deferred as deferred_module
from agentworld_node.consensus import previews
from agentworld_node.consensus.executor import MIN_PREVIEW_ACTIONS
from agentworld_node.gateway import gossip_admission
from agentworld_node.node import Node
from tests.unit.node.consensus.test_validator import refused, shorten_timeouts
from tests.unit.node.material import WORLD, Material, registrations
from tests.unit.node.running import MemoryWorld, memory_world
from tests.waiting import eventually

COUNT = max(MIN_PREVIEW_ACTIONS, deferred_module.BUSY_ACTIONS)
PREVIEWS = topic(WORLD, "consensus.preview")


@dataclasses.dataclass
class BusyWorld:
    """Four validators and the gateway g0, after a block that was large enough to start deferring."""

    world: MemoryWorld
    agents: list[Any]
    leader: Node
    followers: list[Node]

    def moves(self) -> list[ActionEnvelope]:
        return [one.act("agent.move", {"to": [1, 1]}) for one in self.agents]

    async def defer_unproposed(self, monkeypatch: pytest.MonkeyPatch) -> list[ActionEnvelope]:
        """Submit actions that the leader ignores, and kill their gateway once the followers have deferred them."""
        monkeypatch.setattr(self.leader.executor, "has_work", lambda: False)
        monkeypatch.setattr(self.leader.executor, "build", lambda *_: asyncio.sleep(0))
        actions = self.moves()
        await self.world.nodes["g0"].node.gateway.submit(actions)
        await eventually(lambda: all(len(node.deferred) == COUNT for node in self.followers))
        await self.world.nodes["g0"].kill()
        return actions

    async def committed(self, actions: list[ActionEnvelope]) -> None:
        for node in self.followers:
            await eventually(lambda node=node: all(node.ledger.receipt(action.action_id) for action in actions))


@asynccontextmanager
async def busy_world(folder: Path) -> AsyncIterator[BusyWorld]:
    async with memory_world(Material(folder, others=["g0"])) as world:
        leader = world.nodes[await eventually(world.leader, what="a leader")].node
        agents, actions = registrations(COUNT)
        await world.commit(leader.config.node_id, actions)
        await world.height(leader.ledger.height)
        followers = [world.nodes[name].node for name in world.material.validators if name != leader.config.node_id]
        await eventually(lambda: all(node.engine.is_follower and not node.mempool for node in followers))
        for node in followers:
            node.metrics._counters.clear()
        yield BusyWorld(world, agents, leader, followers)


@pytest.fixture
async def busy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[BusyWorld]:
    # Disable the timers that admit deferred actions, so that the tests show that the other triggers are enough.
    monkeypatch.setattr(deferred_module, "STALL_MS", 600_000)
    monkeypatch.setattr(gossip_admission, "DEFERRED_POLL_SECONDS", 600)
    monkeypatch.setattr(previews, "MISSING_ACTION_RETRIES", 3000)
    async with busy_world(tmp_path) as world:
        yield world


@pytest.mark.parametrize("late_follower_learns_from", [None, "votes", "block sync"])
async def test_followers_execute_a_large_block_before_it_is_proposed(busy, monkeypatch, late_follower_learns_from):
    late = busy.followers[0]
    if late_follower_learns_from == "block sync":
        monkeypatch.setattr(late.validator, "_receive_proposal", AsyncMock(return_value=None))
    if late_follower_learns_from == "votes":
        # This follower never validates the proposal.
        async def let_consensus_commit_first(block: WorldBlock) -> None:
            await eventually(lambda: late.ledger.height >= block.height)

        monkeypatch.setattr(late.executor, "validate", lambda _body: asyncio.sleep(0))
        monkeypatch.setattr(late.sync, "execution_of", let_consensus_commit_first)
    publish_preview = busy.leader.executor.publish_preview

    async def wait_for_the_followers(preview: BlockPreview) -> None:
        await publish_preview(preview)
        attempts = lambda: [node.executor.previews._attempt for node in busy.followers]  # noqa: E731
        await eventually(lambda: all(attempt and attempt.result for attempt in attempts()))

    monkeypatch.setattr(busy.leader.executor, "publish_preview", wait_for_the_followers)
    monkeypatch.setattr(validate, "execute", None)  # a validation that executed the block again would fail
    await busy.world.nodes["g0"].kill()  # a gateway gets no previews
    actions = busy.moves()
    await busy.world.commit(busy.leader.config.node_id, actions)
    await busy.committed(actions)
    for node in busy.followers:
        page = node.metrics.page()
        assert 'agentworld_block_previews_total{outcome="used"}' in page
        assert f'agentworld_actions_deferred_total{{outcome="committed"}} {COUNT}' in page


@pytest.mark.parametrize("lie", ["order", "time", "unknown action", "duplicate action"])
async def test_a_false_preview_is_discarded_and_the_block_is_committed(busy, monkeypatch, lie):
    publish_preview = busy.leader.executor.publish_preview

    async def publish_a_lie(preview: BlockPreview) -> None:
        ids = preview.action_ids
        changed = {"order": ids[::-1], "unknown action": ("a" * 64, *ids), "duplicate action": ids + ids}.get(lie, ids)
        await publish_preview(BlockPreview(preview.height, preview.timestamp_ms + (lie == "time"), changed))
        await eventually(lambda: all(node.executor.previews._attempt for node in busy.followers))

    monkeypatch.setattr(busy.leader.executor, "publish_preview", publish_a_lie)
    actions = busy.moves()
    await busy.world.commit("g0", actions)
    await busy.committed(actions)
    for node in busy.followers:
        assert node.ledger.chain.round.attempt == 0
        assert 'agentworld_block_previews_total{outcome="discarded"}' in node.metrics.page()


async def test_only_the_first_preview_of_the_proposer_is_executed(busy):
    target, other = busy.followers[:2]
    chain = target.ledger.chain
    for number, (sender, delay_ms) in enumerate([(other, 1), (busy.leader, 2), (busy.leader, 3)], 1):
        await sender.validator.publish_preview(BlockPreview(chain.next_height, chain.time_ms + delay_ms, ()))
        await sender.network.publish(PREVIEWS, encode(chain.directories[0].directory))  # refused after the preview
        running = busy.world.nodes[target.config.node_id]
        await eventually(lambda running=running, number=number: sum(refused(running, "preview").values()) == number)
    assert target.executor.previews._attempt.preview.timestamp_ms == chain.time_ms + 2


async def test_deferred_actions_survive_the_loss_of_their_gateway_and_the_leader(busy, monkeypatch):
    actions = await busy.defer_unproposed(monkeypatch)
    await busy.world.nodes[busy.leader.config.node_id].kill()
    await busy.committed(actions)


async def test_followers_admit_deferred_actions_once_the_world_is_no_longer_busy(tmp_path, monkeypatch):
    async with busy_world(tmp_path) as busy:
        await busy.defer_unproposed(monkeypatch)
        await asyncio.sleep(deferred_module.STALL_MS / 1000 + 2 * gossip_admission.DEFERRED_POLL_SECONDS)
        assert [len(node.mempool) for node in busy.followers] == [COUNT] * 3


async def test_deferred_actions_that_the_leader_ignores_are_committed(busy, monkeypatch):
    """The followers time out against the leader although their mempools are empty."""
    shorten_timeouts(busy.world)
    actions = await busy.defer_unproposed(monkeypatch)
    await busy.committed(actions)


async def test_a_clean_stop_saves_the_deferred_actions_or_only_its_own_if_verification_fails(busy, monkeypatch):
    actions, other = await busy.defer_unproposed(monkeypatch), busy.followers[1]
    await busy.world.nodes[other.config.node_id].stop()
    assert [saved.action for saved in other.mempool_persistence.file.load()] == actions

    node, own = busy.followers[0], registrations(1, prefix="own")[1]
    await node.gateway.submit(own)
    monkeypatch.setattr(node.verifier, "check", AsyncMock(side_effect=OSError("the disk is gone")))
    await busy.world.nodes[node.config.node_id].stop()
    assert [saved.action for saved in node.mempool_persistence.file.load()] == own
