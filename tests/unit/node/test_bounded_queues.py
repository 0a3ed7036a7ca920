"""The consensus inbox and the set of clients that wait for a commit stay bounded under any load."""

import asyncio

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

    async def test_local_events_come_first_and_members_are_served_round_robin(self):
        inbox, _ = self.inbox("a", "b")
        for number in range(3):
            inbox.put_message(message("a", number))
        inbox.put_message(message("b", 9))
        inbox.put_event(WorkPending(True))
        taken = [await inbox.take() for _ in range(5)]
        assert taken == [WorkPending(True), message("a", 0), message("b", 9), message("a", 1), message("a", 2)]
        assert len(inbox) == 0

    async def test_messages_from_non_members_are_refused(self):
        inbox, metrics = self.inbox("a")
        inbox.put_message(message("eve", 1))
        assert len(inbox) == 0
        assert 'agentworld_messages_refused_total{code="unauthorized",topic="vote"} 1.0' in metrics.page()

    async def test_flooding_peer_loses_only_its_own_messages(self):
        inbox, metrics = self.inbox("flood", "quiet")
        inbox.put_message(message("quiet", 1))
        for number in range(10 * inbox_module.MESSAGES_PER_PEER):
            inbox.put_message(message("flood", number))
        assert len(inbox) == inbox_module.MESSAGES_PER_PEER + 1
        assert await inbox.take() == message("quiet", 1)
        dropped = 9 * inbox_module.MESSAGES_PER_PEER
        assert metrics.total("agentworld_messages_refused_total") == dropped

    async def test_byte_limit_per_peer_drops_the_oldest_messages(self):
        inbox, _ = self.inbox("a")
        size = inbox_module.BYTES_PER_PEER // 4
        for number in range(20):
            inbox.put_message(message("a", number, kind="proposal", size=size))
        assert len(inbox) == 4
        assert await inbox.take() == message("a", 16, kind="proposal", size=size)


class TestCommitWaiters:
    async def test_timeout_and_cancellation_remove_the_waiter(self):
        waiters = CommitWaiters(10)
        await waiters.wait(["x", "x"], seconds=0.01)
        waiting = asyncio.create_task(waiters.wait(["x"], seconds=60))
        await asyncio.sleep(0)
        waiting.cancel()
        await asyncio.gather(waiting, return_exceptions=True)
        assert waiters.count == 0

    async def test_each_waiter_wakes_when_its_own_last_action_is_released(self):
        waiters = CommitWaiters(10)
        both = asyncio.create_task(waiters.wait(["x", "y", "x"], seconds=60))
        one = asyncio.create_task(waiters.wait(["x"], seconds=60))
        await asyncio.sleep(0)
        waiters.release(["x"])
        await one
        assert not both.done()
        waiters.release(["y", "unknown"])
        await both
        assert waiters.count == 0

    async def test_wait_returns_immediately_above_the_limit(self):
        waiters = CommitWaiters(2)
        waiting = asyncio.create_task(waiters.wait(["x", "y"], seconds=60))
        await asyncio.sleep(0)
        await waiters.wait(["z"], seconds=60)
        assert waiters.count == 2
        waiters.release(["x", "y"])
        await waiting
