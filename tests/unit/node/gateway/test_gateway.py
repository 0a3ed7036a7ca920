"""The gateway admits each action once, from clients or gossip, and tracks it until it is committed or dropped."""

import asyncio
import dataclasses
from collections.abc import Sequence
from typing import Any

import pytest

from agentworld_core.codec import decode, encode
from agentworld_core.errors import (
    AgentWorldError,
    Busy,
    HashMismatch,
    InvalidSignature,
    NonceUsed,
    Unauthorized,
)
from agentworld_core.ids import topic
from agentworld_core.messages import ActionEnvelope, Actions, Receipt
from agentworld_core.ordering.deferred import GossipedAction
from agentworld_core.ordering.mempool import LARGE_GAP_WAIT_MS, PendingAction
from agentworld_core.world import actions as actions_module
from agentworld_core.world.actions import envelope_id
from agentworld_node import action_verifier
from agentworld_node.gateway import (
    deduplicator,
    gossip_queue,
    key_changes,
    own_actions,
    repeats,
)
from agentworld_node.gateway import gateway as gateway_module
from agentworld_node.gateway.client_admission import Accepted
from agentworld_node.gateway.deduplicator import Deduplicator
from agentworld_node.gateway.gossip_queue import GossipQueue
from tests.memory_network import MemoryNetwork
from tests.unit.core.ledger.chains import Chain, commit_agent_keys
from tests.unit.core.world.agents import action, register, rekey, signer
from tests.unit.node.rig import Rig, rig, set_gateway_clock
from tests.unit.node.running import PATIENCE
from tests.waiting import eventually

TOPIC = topic("aurora", "action")


def listen(network: MemoryNetwork) -> list[ActionEnvelope]:
    heard: list[ActionEnvelope] = []
    network.subscribe(TOPIC, lambda _peer, data: heard.extend(decode(Actions, data).actions))
    return heard


def move(name: str) -> ActionEnvelope:
    return action(name, "agent.move", {"to": [1, 1]}, 1)


async def send(network: MemoryNetwork, *actions: ActionEnvelope) -> None:
    await network.publish(TOPIC, encode(Actions(actions)))


class HeldCheck:
    """Block a rig's verifier until ``go_on`` is set. ``turns`` records the number of actions in each call."""

    def __init__(self, it: Rig):
        self.turns: list[int] = []
        self.go_on = asyncio.Event()
        self._check = it.verifier.check
        it.verifier.check = self.check

    async def check(self, actions: Sequence[ActionEnvelope], *given: Any, **options: Any) -> Any:
        self.turns.append(len(actions))
        await self.go_on.wait()
        return await self._check(actions, *given, **options)


@pytest.fixture(params=["agent", "governance"])
def key_change(request: pytest.FixtureRequest) -> Chain:
    """A chain in which ada registers in block 1, and gets the key ``ada-2`` in block 2."""
    chain = Chain()
    chain.commit(register("ada"))
    if request.param == "agent":
        chain.commit(rekey("ada", "ada-2"))
    else:
        commit_agent_keys(chain, {"ada": signer("ada-2").public_key})
    return chain


class TestKeyChanges:
    OLD = action("ada", "agent.move", {"to": [1, 1]}, 2)
    NEW = tuple(action("ada", "agent.move", {"to": [1, 1]}, nonce, key="ada-2") for nonce in range(2))

    async def test_pending_actions_of_the_old_key_are_dropped(self, it, role, key_change):
        await it.apply(key_change.bundles[0])
        assert isinstance((await role.submit([self.OLD]))[0], Accepted)
        await it.apply(key_change.bundles[1])
        with pytest.raises(Unauthorized, match="has been replaced"):
            await role.receipt(self.OLD.action_id)
        assert len(it.mempool) == 0

    async def test_a_change_during_the_verification_decides_between_the_keys(self, it, role, key_change):
        await it.apply(key_change.bundles[0])
        held = HeldCheck(it)
        submitting = asyncio.create_task(role.submit([self.OLD, self.NEW[0]]))
        await eventually(lambda: held.turns)
        await it.apply(key_change.bundles[1])
        held.go_on.set()
        assert [type(result) for result in await submitting] == [Unauthorized, Accepted]

    async def test_a_lagging_node_keeps_the_gossip_of_the_new_key_in_order(self, it, role, key_change):
        await it.apply(key_change.bundles[0])
        stranger = action("ada", "agent.move", {"to": [1, 1]}, 0, key="eve")
        await role.gossip._process_gossip([("peer", encode(Actions((stranger, self.NEW[0]))))])
        assert len(it.mempool) == 0
        await it.apply(key_change.bundles[1])
        await role.gossip._process_gossip([("peer", encode(Actions(self.NEW[1:])))])
        assert tuple(entry.action for entry in it.mempool) == self.NEW

    async def test_the_first_action_of_the_new_key_waits_for_lower_nonces(self, it, role, key_change):
        await it.apply(*key_change.bundles)
        await role.submit([action("ada", "agent.move", {"to": [1, 1]}, 5000, key="ada-2")])
        (entry,) = it.mempool
        assert [it.mempool.is_ready(entry.since_ms + wait) for wait in (0, LARGE_GAP_WAIT_MS)] == [False, True]

    async def test_the_new_key_may_retry_while_its_change_is_pending(self, it, role):
        await it.commit(register("ada"))
        stranger = action("ada", "agent.move", {"to": [1, 1]}, 0, key="eve")
        results = await role.submit([rekey("ada", "ada-2"), self.NEW[0], stranger])
        assert [type(result) for result in results] == [Accepted, Busy, Unauthorized]

    def test_actions_with_unknown_keys_are_bounded_in_number_size_and_age(self):
        early = key_changes.EarlyActions()
        large = dataclasses.replace(self.OLD, payload_cbor=bytes(key_changes.MAX_EARLY_BYTES // 2))
        for envelope, kept in ((self.OLD, key_changes.MAX_EARLY_ACTIONS), (large, 2)):
            for number in range(kept + 1):
                early.add(GossipedAction(envelope, "peer", number, 0))
            assert [entry.message for entry in early.take(0)] == [*range(1, kept + 1)]
        early.add(GossipedAction(self.OLD, "peer", 0, 0))
        assert early.take(key_changes.MAX_EARLY_AGE_MS + 1) == []


class TestGossip:
    async def test_gossiped_actions_enter_the_mempool_once(self, it):
        it.gateway()
        peer = await it.peer("peer-gateway")
        for _ in range(3):
            await send(peer, register("ada"), register("bob"))
        await eventually(lambda: len(it.mempool) == 2)
        await send(peer, register("eve"))
        await eventually(lambda: len(it.mempool) == 3)
        assert it.validator.told
        assert it.refused("action") == {}
        assert it.verifier.is_verified(envelope_id(register("ada")))
        assert not it.verifier.is_verified(register("ada").action_id)

    @pytest.mark.parametrize(
        ("payload", "code"),
        [
            (b"garbage", "malformed_encoding"),
            (b"", "malformed_encoding"),
            (encode(register("ada")), "malformed_encoding"),
            (encode(Actions((dataclasses.replace(register("ada"), signature=bytes(64)),))), "invalid_signature"),
            (encode(Actions((dataclasses.replace(register("ada"), payload_hash="a" * 64),))), "hash_mismatch"),
            (encode(Actions((action("ada", "agent.move", {"to": [1, 1]}, 1, world="mars"),))), "wrong_world"),
        ],
    )
    async def test_invalid_gossip_is_counted_and_its_sender_is_banned(self, it, payload, code):
        it.gateway()
        liar, honest = await it.peer("peer-liar"), await it.peer("peer-honest")
        await liar.publish(TOPIC, payload)
        await eventually(lambda: it.refused("action") == {code: 1})
        await send(liar, register("ada"))
        await eventually(lambda: it.refused("action").get("busy") == 1)
        await send(honest, register("bob"))
        await eventually(lambda: len(it.mempool) == 1)
        assert [entry.action for entry in it.mempool] == [register("bob")]

    async def test_a_peer_is_not_banned_for_actions_that_fail_only_against_the_state(self, it):
        it.gateway()
        await it.commit(register("ada"))
        peer = await it.peer("peer-gateway")
        await send(peer, register("ada"))  # a committed action is neither pooled nor refused
        await send(peer, action("ada", "agent.move", {"to": [1, 1]}, 0))
        await send(peer, action("nobody", "agent.move", {"to": [1, 1]}, 1))
        await eventually(lambda: it.refused("action") == {"nonce_used": 1, "unauthorized": 1})
        await send(peer, action("ada", "agent.move", {"to": [1, 1]}, 1))
        await eventually(lambda: [entry.action for entry in it.mempool] == [move("ada")])

    @pytest.mark.parametrize(("limit", "value"), [("MAX_QUEUED_BYTES", 3 * 300), ("MAX_QUEUED_MESSAGES", 3)])
    async def test_the_gossip_queue_is_bounded_in_messages_and_bytes(self, it, monkeypatch, limit, value):
        it.gateway()
        held = HeldCheck(it)
        peer = await it.peer("peer-x")
        await send(peer, register("ada"))
        await eventually(lambda: held.turns)
        monkeypatch.setattr(gossip_queue, limit, value)
        for _ in range(50):
            await peer.publish(TOPIC, bytes(300))
        await eventually(lambda: it.refused("action") == {"busy": 47})
        held.go_on.set()
        await eventually(lambda: it.refused("action") == {"busy": 47, "malformed_encoding": 3})

    async def test_queued_messages_are_verified_in_one_batch_but_rejected_individually(self, it):
        it.gateway()
        held = HeldCheck(it)
        peers = {name: await it.peer(f"peer-{name}") for name in ("first", "a", "liar", "garbage", "b")}
        await send(peers["first"], register("zoe"))
        await eventually(lambda: held.turns)
        wrong = dataclasses.replace(register("eve"), signature=bytes(64))
        await send(peers["a"], register("ada"), move("ada"))
        await send(peers["liar"], register("bob"), wrong, register("dan"))
        await peers["garbage"].publish(TOPIC, b"garbage")
        await send(peers["b"], register("ada"), register("fay"))
        # Each network has its own queue, which delivers messages during the next iterations of the event loop.
        await eventually(lambda: it.network.counters()["delivered"] == 5)
        held.go_on.set()
        await eventually(lambda: register("fay").action_id in it.mempool)
        taken = [register("zoe"), register("ada"), move("ada"), register("bob"), register("fay")]
        assert [entry.action for entry in it.mempool] == taken
        assert held.turns == [1, 7]
        assert it.refused("action") == {"invalid_signature": 1, "malformed_encoding": 1}
        sources = {one.action.actor_id: one.source for one in it.mempool}
        assert sources == {
            "zoe": "peer peer-first",
            "ada": "peer peer-a",
            "bob": "peer peer-liar",
            "fay": "peer peer-b",
        }
        for struck in ("liar", "garbage"):
            await send(peers[struck], register("guy"))
        await eventually(lambda: it.refused("action").get("busy") == 2)

    async def test_a_batch_has_the_oldest_message_and_as_many_others_as_fit(self, monkeypatch):
        monkeypatch.setattr(gossip_queue, "MAX_VERIFY_BATCH_BYTES", 100)
        queue = GossipQueue()
        for size in (300, 40, 60, 1, 99):
            assert queue.put("peer", bytes(size))
        turns = [[len(payload) for _, payload in await queue.take()] for _ in range(3)]
        assert turns == [[300], [40, 60], [1, 99]]
        assert queue.put("peer", bytes(gossip_queue.MAX_QUEUED_BYTES)), "all its room is free again"


class TestSubmission:
    async def test_only_accepted_actions_are_gossiped(self, it, role):
        heard = listen(await it.peer("peer-a"))
        wrong = (
            dataclasses.replace(register("ada"), signature=bytes(64)),
            dataclasses.replace(register("ada"), payload_hash="a" * 64),
            action("ada", "agent.move", {"to": [1, 1]}, 1, world="mars"),
            action("nobody", "agent.move", {"to": [1, 1]}, 1),
            action("ada", "dragon.summon", {}, 1),
        )
        refused = await role.submit(wrong)
        assert all(isinstance(item, AgentWorldError) for item in refused)
        (taken,) = await role.submit([register("bob")])
        assert isinstance(taken, Accepted)
        await eventually(lambda: heard)
        assert [item.action_id for item in heard] == [taken.receipt.action.action_id] == [register("bob").action_id]

    async def test_gossip_is_split_into_messages_within_the_size_limit(self, it, role):
        peer = await it.peer("peer-a")
        sizes: list[int] = []
        peer.subscribe(TOPIC, lambda _peer, data: sizes.append(len(data)))
        blob = "x" * 15_000
        actions = [register("ada")]
        actions += [action("ada", "object.create", {"object_id": f"o{n}", "data": blob}, n) for n in range(1, 60)]
        results = await role.submit(actions)
        assert all(isinstance(result, Accepted) and isinstance(result.receipt, PendingAction) for result in results)
        await eventually(lambda: len(sizes) >= 4)
        assert max(sizes) <= own_actions.MAX_GOSSIP_BYTES

    async def test_own_actions_are_rebroadcast_until_they_are_committed(self, it, monkeypatch):
        monkeypatch.setattr(gateway_module, "REPEAT_SECONDS", 0.02)
        role = it.gateway()
        await role.submit([register("ada"), register("bob")])
        heard = listen(await it.peer("peer-late"))
        await eventually(lambda: heard.count(register("ada")) >= 2 and heard.count(register("bob")) >= 2)
        await it.commit(register("ada"))
        count = heard.count(register("ada"))
        await eventually(lambda: heard.count(register("bob")) >= count + 3)
        assert heard.count(register("ada")) <= count + 1
        assert [one.action for one in role.pending_actions() if one.own] == [register("bob")]

    async def test_each_repeat_is_limited_and_every_sender_gets_its_turn(self, it, monkeypatch):
        monkeypatch.setattr(gateway_module, "REPEAT_SECONDS", 0.02)
        monkeypatch.setattr(repeats, "PROBE_ACTIONS", 3)
        role = it.gateway()
        names = [f"a{number}" for number in range(5)]
        for name in names:
            await role.submit([register(name)])
        turns: list[list[str]] = []
        peer = await it.peer("peer-late")
        peer.subscribe(TOPIC, lambda _peer, data: turns.append([one.actor_id for one in decode(Actions, data).actions]))
        await eventually(lambda: sum(turn.count(names[-1]) for turn in turns) >= 4)
        assert max(len(turn) for turn in turns if turn != names) == 3

    async def test_an_actor_may_act_in_the_request_that_registers_it(self, role):
        move = action("ada", "agent.move", {"to": [1, 1]}, 1)
        (refused,) = await role.submit([move])
        assert isinstance(refused, Unauthorized)
        results = await role.submit([register("ada"), move])
        assert [isinstance(result, Accepted) for result in results] == [True, True]
        (third,) = await role.submit([action("ada", "agent.move", {"to": [2, 2]}, 2)])
        assert isinstance(third, Accepted), "its registration waits in the mempool"

    async def test_duplicates_still_get_receipts_while_the_disk_is_full(self, it, role):
        await role.submit([register("ada")])
        it.ledger.persistence.full = True
        known, fresh = await role.submit([register("ada"), register("bob")])
        assert isinstance(known, Accepted)
        assert known.duplicate
        assert isinstance(fresh, Busy)
        assert len(it.mempool) == 1
        it.ledger.persistence.full = False
        assert isinstance((await role.submit([register("bob")]))[0], Accepted)

    async def test_duplicates_are_found_before_any_signature_is_checked(self, it, monkeypatch):
        role = it.gateway()
        await it.commit(register("ada"))
        await role.submit([register("bob")])
        checked: list[bytes] = []

        def verify(_key: bytes, signature: bytes, _data: bytes) -> bool:
            checked.append(signature)
            return True

        monkeypatch.setattr(actions_module, "verify_bytes", verify)
        committed, pooled = await role.submit([register("ada"), register("bob")])
        assert [isinstance(item, Accepted) and item.duplicate for item in (committed, pooled)] == [True, True]
        assert checked == []
        (fresh,) = await role.submit([register("eve")])
        assert isinstance(fresh, Accepted)
        assert (type(fresh.receipt), fresh.duplicate) == (PendingAction, False)
        assert len(checked) == 1

    async def test_the_cache_of_verified_actions_is_bounded(self, it, monkeypatch):
        monkeypatch.setattr(action_verifier, "MAX_CACHED_ACTIONS", 3)
        role = it.gateway()
        await role.submit([register(f"a{number}") for number in range(5)])
        assert len(it.verifier) == 3
        # The limit also applies to rejected actions, because clients can send any number of them.
        results = await role.submit([move(f"b{number}") for number in range(5)])
        assert all(isinstance(result, Unauthorized) for result in results)
        assert len(it.verifier) == 3

    async def test_a_valid_signature_is_cached_even_if_the_state_rejects_the_action(self, it):
        role = it.gateway()
        (refused,) = await role.submit([move("ada")])
        assert isinstance(refused, Unauthorized)
        assert refused.__traceback__ is None, "it would keep the whole request in memory"
        assert it.verifier.is_verified(envelope_id(move("ada")))
        (forged,) = await role.submit([dataclasses.replace(move("bob"), signature=bytes(64))])
        assert isinstance(forged, InvalidSignature)
        assert not it.verifier.is_verified(envelope_id(dataclasses.replace(move("bob"), signature=bytes(64))))

    async def test_a_duplicate_is_not_admitted_unverified_if_its_original_is_dropped(self, it):
        role = it.gateway()
        await role.submit([register("ada")])
        # The id does not cover the signature, so this looks like a duplicate of the pending action.
        copy = dataclasses.replace(register("ada"), signature=bytes(64))
        held = HeldCheck(it)
        request = asyncio.create_task(role.submit([copy, register("bob")]))
        await eventually(lambda: held.turns)
        it.mempool.remove([copy.action_id])
        held.go_on.set()
        result, other = await request
        assert isinstance(result, Busy)
        assert isinstance(other, Accepted)
        assert [entry.action for entry in it.mempool] == [register("bob")]
        assert not it.verifier.is_verified(envelope_id(copy))

    async def test_actions_verified_in_a_block_are_not_verified_again(self, it, monkeypatch):
        role = it.gateway()
        it.verifier.mark_verified([register("ada")])
        monkeypatch.setattr(actions_module, "verify_bytes", lambda _key, _signature, _data: False)
        known, strange = await role.submit([register("ada"), register("bob")])
        assert isinstance(known, Accepted)
        assert isinstance(strange, InvalidSignature)

    async def test_the_index_is_queried_once_and_only_for_used_nonces_and_unknown_keys(self, it, monkeypatch):
        done = [register("ada"), register("bob")]
        role = it.gateway()
        await it.commit(*done)
        asked: list[list[str]] = []
        committed = it.ledger.committed

        def counted(action_ids: Sequence[str]) -> set[str]:
            asked.append(list(action_ids))
            return committed(action_ids)

        monkeypatch.setattr(it.ledger, "committed", counted)
        results = await role.submit([action("ada", "agent.move", {"to": [1, 1]}, nonce) for nonce in range(1, 101)])
        assert all(isinstance(result, Accepted) and isinstance(result.receipt, PendingAction) for result in results)
        assert asked == []
        results = await role.submit([*done, register("eve")])
        kinds = [isinstance(result, Accepted) and type(result.receipt) for result in results]
        assert kinds == [Receipt, Receipt, PendingAction]
        assert asked == [[one.action_id for one in (*done, register("eve"))]]
        assert committed([register("ada").action_id, "a" * 64]) == {register("ada").action_id}

    async def test_an_action_that_reuses_a_committed_id_is_rejected(self, it, role):
        await it.commit(register("ada"))
        forged = dataclasses.replace(move("ada"), action_id=register("ada").action_id)
        (result,) = await role.submit([forged])
        assert isinstance(result, HashMismatch)
        assert len(it.mempool) == 0

    async def test_the_actor_cache_is_bounded_and_follows_the_head(self, it, monkeypatch):
        monkeypatch.setattr(deduplicator, "MAX_CACHED_ACTORS", 10)
        seen = Deduplicator(ledger=it.ledger, mempool=it.mempool)
        for number in range(30):
            new = [register(f"a{number}")]
            assert seen.filter_unseen(new) == new
        assert len(seen.actors()) <= 12
        await it.commit(register("ada"))
        assert seen.actors().agent("ada") is not None
        assert seen.actors() is seen.actors()

    async def test_a_refused_action_without_a_nonce_record_is_not_pooled_again(self, it):
        refused = action("eve", "agent.register", {"position": "nowhere"}, 0)
        gateway = it.gateway()
        await it.commit(refused)
        assert not list(it.ledger.chain.tree.items(b"nonce/"))
        assert Deduplicator(ledger=it.ledger, mempool=it.mempool).filter_unseen([refused]) == []
        assert await gateway.submit([refused]) == [Accepted(it.ledger.receipt(refused.action_id), duplicate=True)]


class TestAcceptanceTime:
    async def test_a_pending_receipt_keeps_the_time_of_the_first_acceptance(self, it, monkeypatch):
        now = [1234]
        set_gateway_clock(monkeypatch, "unix_ms", lambda: now[0])
        role = it.gateway()
        action_id = register("ada").action_id
        results = await role.submit([register("ada")])
        waiting = it.mempool.get(action_id)
        assert (results, waiting.accepted_at_ms) == ([Accepted(waiting)], 1234)
        now[0] = 5000
        assert await role.submit([register("ada")]) == [Accepted(waiting, duplicate=True)]
        assert await role.receipt(action_id) is waiting
        await send(await it.peer("peer-gateway"), register("bob"))
        gossiped = await eventually(lambda: it.mempool.get(register("bob").action_id))
        now[0] = 9000
        assert await role.submit([register("bob")]) == [Accepted(gossiped, duplicate=True)]
        assert gossiped.accepted_at_ms == 5000
        await it.commit(register("ada"))
        assert await role.receipt(action_id) == it.ledger.receipt(action_id), "which is the same at every node"


class TestOutcome:
    async def test_waiters_get_the_receipt_when_the_block_is_committed(self, it, role):
        results = await role.submit([register("ada")])
        waiting = asyncio.create_task(role.wait_committed(results, seconds=60))
        await it.commit(register("ada"))
        receipt = it.ledger.receipt(register("ada").action_id)
        assert await waiting == [Accepted(receipt)]
        assert await role.receipt(receipt.action_id) == receipt
        assert len(it.mempool) == 0
        assert it.metrics.total("agentworld_actions_committed_total") == 1

    async def test_release_waiters_returns_pending_receipts_to_current_and_later_waiters(self, tmp_path):
        async with rig(tmp_path) as it, asyncio.timeout(PATIENCE):
            role = it.gateway()
            ada, bob = await role.submit([register("ada"), register("bob")])
            waiting = [asyncio.create_task(role.wait_committed(each, seconds=3600)) for each in ([ada, bob], [bob])]
            await asyncio.sleep(0)
            role.release_waiters()
            assert await asyncio.gather(*waiting) == [[ada, bob], [bob]]
            assert await role.wait_committed([ada], seconds=3600) == [ada]

    async def test_an_action_that_lost_its_nonce_is_dropped_and_waiters_get_the_reason(self, it, role):
        await it.commit(register("ada"))
        here, there = (action("ada", "agent.move", {"to": [n, n]}, 1) for n in (1, 2))
        results = await role.submit([here])
        waiting = asyncio.create_task(role.wait_committed(results, seconds=60))
        await it.commit(there)
        (outcome,) = await waiting
        assert isinstance(outcome, NonceUsed)
        with pytest.raises(NonceUsed):
            await role.receipt(here.action_id)
        assert len(it.mempool) == 0
        assert list(role._own_actions) == []

    async def test_a_commit_drops_only_the_pending_actions_that_it_invalidates(self, it, role):
        await it.commit(register("ada"))
        first, second = (action("ada", "agent.move", {"to": [n, n]}, n) for n in (1, 2))
        rival = register("bob", 7, key="another")
        await role.submit([second, rival])
        await it.commit(first, register("bob"))
        assert [one.action for one in it.mempool] == [second]
        with pytest.raises(Unauthorized):
            await role.receipt(rival.action_id)

    async def test_an_action_committed_during_verification_does_not_enter_the_mempool(self, it):
        role = it.gateway()
        held = HeldCheck(it)
        request = asyncio.create_task(role.submit([register("ada")]))
        await eventually(lambda: held.turns)
        await it.commit(register("ada"))
        held.go_on.set()
        (result,) = await request
        assert isinstance(result, Accepted)
        assert isinstance(result.receipt, Receipt)
        assert len(it.mempool) == 0
