"""The gateway's limits: actions per source, expiry of pending actions, and the number of verification threads."""

import asyncio
import dataclasses
import threading
from collections.abc import Callable

import pytest

from agentworld_core.errors import AgentWorldError, Expired, InvalidSignature, Unauthorized
from agentworld_core.messages import ActionEnvelope, Receipt
from agentworld_core.ordering.mempool import MempoolLimits, PendingAction
from agentworld_core.signing import verify_bytes
from agentworld_core.world import actions as actions_module
from agentworld_core.world.actions import envelope_id
from agentworld_node import action_verifier
from agentworld_node.action_verifier import MAX_DEFAULT_WORKERS, worker_count
from agentworld_node.gateway import gateway as gateway_module
from agentworld_node.gateway.client_admission import Accepted
from tests.unit.core.ordering.actions import from_source
from tests.unit.core.world.agents import action, register
from tests.unit.node.gateway.test_gateway import listen, send
from tests.unit.node.material import registrations
from tests.unit.node.rig import set_gateway_clock
from tests.waiting import eventually


class TestSources:
    async def test_a_peer_is_limited_to_its_quota_but_not_banned_for_exceeding_it(self, it):
        it.mempool.limits = MempoolLimits(max_actions=10, max_per_source=2)
        role = it.gateway()
        await role.submit([register("own")], source="192.0.2.1")
        loud, quiet = await it.peer("peer-loud"), await it.peer("peer-quiet")
        # An action that is already pending does not count toward the quota of the peer that repeats it.
        await send(loud, register("own"), register("a"), register("b"), register("c"), register("d"))
        await eventually(lambda: it.refused("action") == {"busy": 2})
        await send(quiet, register("c"))
        await eventually(lambda: len(it.mempool) == 4)
        assert [from_source(it.mempool, f"peer {name}") for name in ("peer-loud", "peer-quiet")] == [2, 1]
        it.mempool.remove([register("a").action_id])
        await send(loud, register("d"))
        await eventually(lambda: register("d").action_id in it.mempool)

    async def test_the_source_of_an_http_request_is_the_client_address(self, alone):
        (stuck,) = await alone.start("g0", mempool_max_per_source=2)
        _, actions = registrations(3)
        async with stuck.client(patience=0) as client:
            results = await client.submit(actions)
        assert from_source(stuck.node.mempool, "client 127.0.0.1") == 2
        assert [result.get("status") or result["error"]["code"] for result in results] == ["pooled", "pooled", "busy"]


class TestExpiry:
    async def test_an_expired_action_is_reported_and_dropped_and_can_be_resubmitted(
        self, it, monkeypatch, text_snapshot
    ):
        monkeypatch.setattr(gateway_module, "REPEAT_SECONDS", 0.02)
        now = [1_000_000]
        set_gateway_clock(monkeypatch, "monotonic_ms", lambda: now[0])
        set_gateway_clock(monkeypatch, "unix_ms", lambda: now[0])
        it.mempool.limits = MempoolLimits(expiry_ms=60_000)
        role = it.gateway()
        results = await role.submit([register("ada")])
        now[0] += 30_000
        await role.submit([register("bob")])
        waiting = asyncio.create_task(role.wait_committed(results, seconds=60))
        told = it.validator.told
        now[0] += 30_001
        (outcome,) = await waiting
        assert isinstance(outcome, Expired)
        assert outcome.retryable
        assert str(outcome) == text_snapshot
        with pytest.raises(Expired):
            await role.receipt(register("ada").action_id)
        assert it.mempool.take_batch(now[0]) == (register("bob"),)
        assert it.validator.told == told + 1
        assert it.metrics.total("agentworld_actions_expired_total") == 1
        heard = listen(await it.peer("peer-a"))
        await eventually(lambda: heard.count(register("bob")) >= 3)
        assert register("ada") not in heard
        # The resubmitted action runs only once, even if its first copy still reaches a block while this one is
        # pending.
        (again,) = await role.submit([register("ada")])
        assert isinstance(again, Accepted)
        assert (again.receipt.accepted_at_ms, again.duplicate) == (now[0], False)
        await it.commit(register("ada"))
        assert isinstance(await role.receipt(register("ada").action_id), Receipt)
        assert [entry.action for entry in it.mempool] == [register("bob")]

    @pytest.mark.parametrize(("config", "seconds"), [({}, 600), ({"mempool_expiry_ms": 2000}, 2)])
    async def test_actions_expire_after_the_configured_time(self, alone, config, seconds):
        (stuck,) = await alone.start("g0", **config)
        _, (one,) = registrations(1)
        async with stuck.client(patience=0) as client:
            await client.submit([one])
            await asyncio.sleep(seconds - 1)
            assert len(stuck.node.mempool) == 1
            (result,) = await client.submit([one], wait=True)
            assert (result["error"]["code"], result["error"]["retryable"]) == ("action_expired", True)
        assert len(stuck.node.mempool) == 0


def wrong(name: str) -> ActionEnvelope:
    return dataclasses.replace(register(name), signature=bytes(64))


class TestWorkers:
    @pytest.fixture(autouse=True)
    def use_threads_for_few_actions(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(action_verifier, "MAX_INLINE_ACTIONS", 4)
        monkeypatch.setattr(action_verifier, "_MIN_ACTIONS_PER_THREAD", 8)

    @pytest.mark.parametrize(("workers", "count"), [(8, 1), (2, 7), (2, 16), (1, 41), (3, 41), (8, 41)])
    async def test_results_keep_the_request_order_with_any_number_of_threads(self, it, monkeypatch, workers, count):
        set_gateway_clock(monkeypatch, "unix_ms", lambda: 1234)
        kinds: list[tuple[Callable[[str], ActionEnvelope], type[AgentWorldError] | None]] = [
            (register, None),
            (wrong, InvalidSignature),
            (lambda name: action(name, "agent.move", {"to": [1, 1]}, 1), Unauthorized),
        ]
        made = [(kinds[number % 3][0](f"a{number}"), kinds[number % 3][1]) for number in range(count)]
        role = it.gateway(workers=workers)
        results = await role.submit([one for one, _ in made])
        for (one, expected), result in zip(made, results, strict=True):
            if expected is None:
                assert isinstance(result, Accepted)
                assert isinstance(result.receipt, PendingAction)
                assert (result.receipt.action, result.receipt.accepted_at_ms) == (one, 1234)
            else:
                assert isinstance(result, expected)
            assert it.verifier.is_verified(envelope_id(one)) == (expected is not InvalidSignature)

    async def test_the_signatures_of_one_request_are_verified_by_all_threads_in_parallel(self, it, monkeypatch):
        meeting = threading.Barrier(3, timeout=30)
        met: set[str] = set()

        def verify_together(key: bytes, signature: bytes, data: bytes) -> bool:
            name = threading.current_thread().name
            if name not in met:
                # Block until three threads have arrived.
                meeting.wait()
                met.add(name)
            return verify_bytes(key, signature, data)

        monkeypatch.setattr(actions_module, "verify_bytes", verify_together)
        role = it.gateway(workers=3)
        results = await role.submit([register(f"a{number}") for number in range(48)])
        assert all(isinstance(result, Accepted) for result in results)
        assert len(met) == 3
        assert threading.current_thread().name not in met

    async def test_each_verified_action_is_cached_before_the_request_finishes(self, it, monkeypatch):
        actions = [register(f"a{number}") for number in range(16)]
        go_on = threading.Event()

        def hold_the_last(key: bytes, signature: bytes, data: bytes) -> bool:
            if signature == actions[-1].signature:
                assert go_on.wait(30)
            return verify_bytes(key, signature, data)

        monkeypatch.setattr(actions_module, "verify_bytes", hold_the_last)
        role = it.gateway(workers=2)
        request = asyncio.create_task(role.submit(actions))
        await eventually(lambda: all(it.verifier.is_verified(envelope_id(one)) for one in actions[:-1]))
        assert not request.done()
        go_on.set()
        await request
        assert it.verifier.is_verified(envelope_id(actions[-1]))

    async def test_committed_actions_leave_the_cache_and_the_threads_stop_with_the_node(self, alone, monkeypatch):
        monkeypatch.setattr(action_verifier, "CACHED_COMMITTED_ACTIONS", 2)
        before = set(threading.enumerate())

        def threads() -> set[str]:
            return {one.name for one in set(threading.enumerate()) - before if one.name.startswith("verification")}

        (node,) = await alone.start("v0", verification_workers=2)
        assert node.node.verifier.workers == 2
        await alone.commit("v0", registrations(40)[1])
        assert len(node.node.verifier) == 2
        assert "verification_0" in threads(), "the other one is started when this one is busy"
        await node.stop()
        assert threads() == set()

    @pytest.mark.parametrize(
        ("setting", "cores", "expected"),
        [(0, 2, 2), (0, 64, MAX_DEFAULT_WORKERS), (0, None, 1), (1, 64, 1), (12, 2, 12)],
    )
    def test_the_default_is_one_thread_per_core_up_to_a_maximum(self, monkeypatch, setting, cores, expected):
        monkeypatch.setattr("os.cpu_count", lambda: cores)
        assert worker_count(setting) == expected
