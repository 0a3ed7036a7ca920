"""The consensus inbox and the set of clients that wait for a commit stay bounded under any load."""

from __future__ import annotations

import asyncio

import pytest

from agentworld_core.consensus.events import WorkPending
from agentworld_node.consensus import inbox as inbox_module
from agentworld_node.consensus.inbox import ConsensusInbox, ConsensusMessage
from agentworld_node.gateway.waiters import CommitWaiters
from agentworld_node.metrics import Metrics


def message(peer: str, number: int, *, kind: str = "vote", size: int = 1) -> ConsensusMessage:
    return ConsensusMessage(kind, peer, bytes([number % 256]) * size)


class TestConsensusInbox:
    def inbox(self, *members: str) -> tuple[ConsensusInbox, Metrics]:
        metrics = Metrics()
        return ConsensusInbox(is_member=lambda peer: peer in members, metrics=metrics), metrics

    async def test_own_events_come_first_and_members_take_turns(self) -> None:
        inbox, _ = self.inbox("a", "b")
        for number in range(3):
            inbox.put_message(message("a", number))
        inbox.put_message(message("b", 9))
        inbox.put_event(WorkPending(True))
        taken = [await inbox.take() for _ in range(5)]
        assert taken == [WorkPending(True), message("a", 0), message("b", 9), message("a", 1), message("a", 2)]
        assert len(inbox) == 0

    async def test_strangers_are_not_heard(self) -> None:
        inbox, metrics = self.inbox("a")
        inbox.put_message(message("eve", 1))
        assert len(inbox) == 0
        assert 'agentworld_messages_refused_total{code="unauthorized",topic="vote"} 1.0' in metrics.page()

    async def test_a_flood_of_one_costs_only_itself(self) -> None:
        inbox, metrics = self.inbox("flood", "quiet")
        inbox.put_message(message("quiet", 1))
        for number in range(10 * inbox_module.MESSAGES_PER_PEER):
            inbox.put_message(message("flood", number))
        assert len(inbox) == inbox_module.MESSAGES_PER_PEER + 1
        assert await inbox.take() == message("quiet", 1)
        dropped = 9 * inbox_module.MESSAGES_PER_PEER
        assert metrics.total("agentworld_messages_refused_total") == dropped

    async def test_large_messages_are_bounded_in_bytes_and_the_newest_stay(self) -> None:
        inbox, _ = self.inbox("a")
        size = inbox_module.BYTES_PER_PEER // 4
        for number in range(20):
            inbox.put_message(message("a", number, kind="proposal", size=size))
        assert len(inbox) == 4
        assert await inbox.take() == message("a", 16, kind="proposal", size=size)

    async def test_taking_waits_for_the_next(self) -> None:
        inbox, _ = self.inbox("a")
        taking = asyncio.create_task(inbox.take())
        await asyncio.sleep(0)
        inbox.put_message(message("a", 7))
        assert await taking == message("a", 7)


class TestWaiters:
    async def test_they_wake_when_all_are_settled(self) -> None:
        waiters = CommitWaiters(10)
        waiting = asyncio.create_task(waiters.wait(["x", "y"], seconds=60))
        await asyncio.sleep(0)
        waiters.release(["x"])
        await asyncio.sleep(0)
        assert not waiting.done()
        waiters.release(["y", "unknown"])
        await waiting
        assert waiters.count == 0

    async def test_time_out_and_cancellation_leave_nothing(self) -> None:
        waiters = CommitWaiters(10)
        await waiters.wait(["x", "x"], seconds=0.01)
        waiting = asyncio.create_task(waiters.wait(["x"], seconds=60))
        await asyncio.sleep(0)
        waiting.cancel()
        await asyncio.gather(waiting, return_exceptions=True)
        assert waiters.count == 0

    async def test_each_wakes_with_its_own_last_action(self) -> None:
        waiters = CommitWaiters(10)
        both = asyncio.create_task(waiters.wait(["x", "y", "x"], seconds=60))
        one = asyncio.create_task(waiters.wait(["x"], seconds=60))
        await asyncio.sleep(0)
        waiters.release(["x"])
        await one
        assert not both.done()
        waiters.release(["y"])
        await both
        assert waiters.count == 0

    @pytest.mark.slow
    async def test_more_than_the_limit_are_answered_at_once(self) -> None:
        waiters = CommitWaiters(2)
        waiting = asyncio.create_task(waiters.wait(["x", "y"], seconds=60))
        await asyncio.sleep(0)
        await waiters.wait(["z"], seconds=60)
        assert waiters.count == 2
        waiters.release(["x", "y"])
        await waiting
