"""A follower in a busy world defers the verification of gossip, but answers its clients as if it did not."""

import asyncio

import pytest

from agentworld_core.codec import encode
from agentworld_core.errors import Busy, NonceUsed, NotFound
from agentworld_core.ledger.omissions import Omission, SetAside
from agentworld_core.messages import ActionEnvelope, Actions
from agentworld_core.ordering import deferred as deferred_module
from agentworld_core.ordering.deferred import BUSY_ACTIONS, MAX_AGE_MS, STALL_MS, DeferredActions, GossipedAction
from agentworld_core.ordering.mempool import MempoolLimits, NonceContested, PendingAction
from agentworld_node.gateway import gossip_admission
from agentworld_node.gateway.client_admission import Accepted
from tests.unit.core.world.agents import action, register
from tests.unit.node.gateway.test_gateway import HeldCheck
from tests.unit.node.material import forged
from tests.unit.node.rig import Rig
from tests.waiting import eventually

AGENTS = [f"a{number}" for number in range(BUSY_ACTIONS)]


def move(name: str, nonce: int = 1, *, x: int = 1) -> ActionEnvelope:
    return action(name, "agent.move", {"to": [x, 1]}, nonce)


class Follower:
    """The gateway of a follower that has just committed a large block."""

    def __init__(self, it: Rig):
        self.it = it
        self.gateway = it.gateway()
        it.validator.is_follower = True

    async def hear(self, *actions: ActionEnvelope, peer_id: str = "peer-x") -> None:
        await self.gateway.gossip._process_gossip([(peer_id, encode(Actions(actions)))])

    @property
    def pooled(self) -> list[ActionEnvelope]:
        return [entry.action for entry in self.it.mempool]


@pytest.fixture
async def follower(it: Rig, monkeypatch: pytest.MonkeyPatch) -> Follower:
    monkeypatch.setattr(deferred_module, "STALL_MS", 600_000)
    monkeypatch.setattr(deferred_module, "MAX_AGE_MS", 600_000)
    monkeypatch.setattr(gossip_admission, "DEFERRED_POLL_SECONDS", 0.01)
    made = Follower(it)
    await it.commit(*map(register, AGENTS))
    return made


async def test_actions_committed_while_deferred_are_never_verified(follower):
    check, moves = HeldCheck(follower.it), [move(name) for name in AGENTS]
    await follower.hear(*moves)
    assert len(follower.it.deferred) == len(moves)
    await follower.it.commit(*moves)
    await follower.hear(*moves)  # a late copy
    assert (len(follower.it.deferred), follower.pooled, check.turns) == (0, [], [])


@pytest.mark.parametrize("cause", ["small block", "no block", "old action", "leader"])
async def test_deferred_actions_enter_the_mempool_in_order(follower, monkeypatch, cause):
    monkeypatch.setattr(gossip_admission, "DEFERRED_CHUNK", 2)
    waiting = [register("new"), move("new"), move("a1", 2), move("a0", 2), move("a1", 3)]
    await follower.hear(*waiting[:3])
    await follower.hear(*waiting[3:], peer_id="peer-y")
    assert follower.pooled == []
    if cause == "small block":
        await follower.it.commit(move("a2"))
    elif cause == "no block":
        monkeypatch.setattr(deferred_module, "STALL_MS", STALL_MS)
        await follower.it.commit(*map(move, AGENTS))
    elif cause == "old action":
        monkeypatch.setattr(deferred_module, "MAX_AGE_MS", MAX_AGE_MS)
    else:
        follower.it.validator.is_follower = False
    await eventually(lambda: not follower.it.deferred)
    assert follower.pooled == waiting


@pytest.mark.parametrize(("limit", "value"), [("MAX_ACTIONS", 2), ("MAX_BYTES", 2 * len(encode(move("a0"))))])
async def test_actions_over_the_limit_are_verified_immediately_and_keep_their_order(
    follower, monkeypatch, limit, value
):
    monkeypatch.setattr(deferred_module, limit, value)
    moves = [move(name) for name in AGENTS[:3]]
    await follower.hear(*moves[:2])
    assert follower.pooled == []
    await follower.hear(moves[2])
    assert (len(follower.it.deferred), follower.pooled) == (0, moves)


def test_a_slow_execution_extends_the_deferral_but_does_not_restart_it():
    deferred, entry = DeferredActions(), GossipedAction(move("a0"), "peer-x", 1, 0)
    deferred.note_block(AGENTS, 0)
    deferred.defer([entry], 0)
    deferred.note_execution(STALL_MS - 1)
    assert (deferred.is_due(2 * STALL_MS - 2), deferred.is_due(2 * STALL_MS - 1)) == (False, True)
    deferred.note_execution(2 * STALL_MS)
    assert deferred.is_due(2 * STALL_MS)


def test_one_burst_is_deferred_after_each_block():
    deferred, burst = DeferredActions(), [GossipedAction(move(name), "peer-x", 1, 0) for name in AGENTS]
    for now_ms in (0, 10 * STALL_MS):
        deferred.note_block([], now_ms)
        assert deferred.defer(burst[:1], now_ms) == burst[:1]
        assert not deferred.defer(burst, now_ms)
        assert deferred.is_due(now_ms + STALL_MS)
        deferred.clear()
        assert deferred.defer(burst, now_ms + STALL_MS) == burst


async def test_a_deferred_action_is_never_reported_as_unknown(follower):
    await follower.hear(move("a0"), move("a1"))
    check = HeldCheck(follower.it)
    first = asyncio.create_task(follower.gateway.receipt(move("a0").action_id))
    await eventually(lambda: check.turns)
    during_the_check = asyncio.create_task(follower.gateway.receipt(move("a1").action_id))
    await asyncio.sleep(0)
    check.go_on.set()
    assert [entry.action for entry in await asyncio.gather(first, during_the_check)] == [move("a0"), move("a1")]


async def test_a_client_gets_the_same_answers_as_without_deferring(follower):
    await follower.hear(move("a0"))
    (copy,) = await follower.gateway.submit([move("a0")])
    assert copy.duplicate
    await follower.hear(move("a1"))
    (rival,) = await follower.gateway.submit([move("a1", x=2)])
    assert isinstance(rival, NonceContested)
    await follower.hear(register("new"))
    (after_registration,) = await follower.gateway.submit([move("new")])
    assert isinstance(after_registration, Accepted)


async def test_an_unrelated_request_leaves_the_actions_deferred(follower):
    await follower.hear(move("a0"))
    await follower.gateway.submit([move("a0", 2), register("new")])
    with pytest.raises(NotFound):
        await follower.gateway.receipt("a" * 64)
    assert len(follower.it.deferred) == 1


async def test_the_reason_is_reported_when_a_deferred_action_cannot_be_committed(follower):
    loser, failing = move("a0", x=2), move("a1", 2)
    await follower.hear(loser, failing)
    await follower.it.commit(*map(move, AGENTS))
    follower.gateway.set_aside(failing.action_id, SetAside(Omission(failing.action_id, None, True), "a"))
    with pytest.raises(NonceUsed):
        await follower.gateway.receipt(loser.action_id)
    with pytest.raises(SetAside):
        await follower.gateway.receipt(failing.action_id)
    assert follower.pooled == []


async def test_a_node_without_the_first_blocks_does_not_report_a_used_nonce(follower):
    """The action may be in one of the missing blocks. A client that got ``nonce_used`` would act twice."""
    old = move("a0", x=2)
    await follower.it.commit(*map(move, AGENTS))
    follower.it.ledger.retention.first = 2
    await follower.hear(old)
    with pytest.raises(NotFound):
        await follower.gateway.receipt(old.action_id)


async def test_a_late_copy_of_an_action_that_was_set_aside_is_not_deferred(follower, monkeypatch):
    monkeypatch.setattr(gossip_admission, "LATE_COPY_MS", 600_000)
    failing = move("a0")
    follower.gateway.set_aside(failing.action_id, SetAside(Omission(failing.action_id, None, True), "a"))
    await follower.hear(failing)
    assert (len(follower.it.deferred), follower.pooled) == (0, [])


async def test_deferred_actions_count_towards_the_limit_of_the_mempool(follower):
    follower.it.mempool.limits = MempoolLimits(max_actions=16)
    await follower.hear(*map(move, AGENTS[:12]))
    assert len(follower.it.deferred) == 12
    results = await follower.gateway.submit([move(name, 2) for name in AGENTS])
    assert [type(result) for result in results] == [Accepted] * 4 + [Busy] * 12


async def test_a_forged_action_gets_its_peer_banned_and_is_never_reported(follower):
    await follower.hear(forged(move("a0")))
    with pytest.raises(NotFound):
        await follower.gateway.receipt(move("a0").action_id)
    assert follower.it.refused("action") == {"invalid_signature": 1}
    assert not follower.gateway.gossip._on_gossip("peer-x", b"")


@pytest.mark.parametrize("forgery", [forged(move("a0")), forged(move("a0", x=2))], ids=["same id", "same nonce"])
async def test_a_forged_action_does_not_block_the_genuine_one(follower, forgery):
    await follower.hear(forgery, peer_id="peer-liar")
    await follower.hear(move("a0"))
    entry = await follower.gateway.receipt(move("a0").action_id)
    assert isinstance(entry, PendingAction)
    assert follower.pooled == [move("a0")]
