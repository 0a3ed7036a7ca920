"""A seeded world gives each action and event a source of random numbers that follows from the agents' actions alone."""

import random
from dataclasses import replace
from typing import Any

import pytest

from agentworld_core.world.kernel import replay_events
from agentworld_core.world.modules.capacity import state_size, with_limit
from agentworld_core.world.modules.isolation import RULE_ENTRY
from agentworld_core.world.modules.randomness import MAX_COUNTERS, SHARED, seed_digest
from agentworld_core.world.modules.sandbox import CallFailed
from agentworld_core.world.modules.state_records import read_manifest
from agentworld_core.world.state import SEEDS, DrawRecord, SeedRecord
from tests.unit.core.world.modules.governed import LIMITS, GovernedWorld, payload_of

DIGEST = seed_digest("7")
ACTIONS = {"action_kinds": ["dice.*", "agent.register", "object.create"], "stage": "post_action"}


def fields_of(given: dict[str, Any]) -> str:
    """Return the fields of a call's source, separated by spaces."""
    chance: bytes = (given.get("action") or given["event"])["chance"]
    assert chance.startswith(DIGEST)
    return chance.removeprefix(DIGEST).decode().removesuffix("\0").replace("\0", " ")


def dice(given: dict[str, Any]) -> dict[str, Any]:
    """Return the action's source, or refuse with it. The payload can ask for a refusal, a failure or an event."""
    action = given["action"]
    if action["payload"].get("fail"):
        raise CallFailed("trap", "")
    if action["payload"].get("refuse") or action["actor_id"] == "unwelcome":
        return {"refuse": fields_of(given)}
    return {"result": fields_of(given), "emits": [{"kind": "dice.fell", "payload": {}}]}


def watcher(given: dict[str, Any]) -> dict[str, Any]:
    return {"emits": [{"kind": "watch.saw", "payload": fields_of(given)}]}


def create_world(*, is_seeded: bool = True, max_batch: int = 0) -> GovernedWorld:
    world = GovernedWorld(rules=SEEDS, beat_ms=3_600_000)
    world.enter("ada", "bob")
    limits = {**LIMITS, "max_batch": max_batch, "max_call_rate": 4096}
    world.install("dice", dice if is_seeded else lambda _: {}, subscriptions=[ACTIONS], limits=limits)
    if is_seeded:
        events = {"event_kinds": ["dice.fell", "step.beat", "object.created"]}
        world.install("watcher", watcher, subscriptions=[events], limits=limits)
        world.tree = world.tree.update({SeedRecord.key(): SeedRecord(DIGEST).encode()})
    world.first, world.events = world.tree, []
    return world


def play(world: GovernedWorld, *actions: tuple[str, str, dict[str, Any]]) -> list[str]:
    """Execute one block, and return the source of each action, or its refusal code if no module has named one."""
    receipts = world.step(*[world.signed(*action) for action in actions]).receipts
    return [
        item.results["dice"] if item.ok else item.message.partition("refuses it: ")[2] or item.code for item in receipts
    ]


def seen(world: GovernedWorld) -> list[str]:
    emitted: list[Any] = [event.payload for event in world.events if event.kind == "module.emitted"]
    return [payload["payload"] for payload in emitted if payload["kind"] == "watch.saw"]


def counters_of(world: GovernedWorld, owner: str) -> dict[str, int]:
    record = DrawRecord.read(world.tree, owner)
    return {} if record is None else record.counters


def test_each_agent_has_a_counter_for_each_kind_of_action_and_of_event():
    world = create_world()
    actions = [("ada", "dice.roll", {}), ("bob", "dice.roll", {}), ("ada", "dice.toss", {}), ("ada", "dice.roll", {})]
    assert play(world, *actions) == [
        "action ada dice.roll 0",
        "action bob dice.roll 0",
        "action ada dice.toss 0",
        "action ada dice.roll 1",
    ]
    world.step(time_ms=3_600_000)
    events = ["event ada dice.fell 0", "event bob dice.fell 0", "event ada dice.fell 1", "event ada dice.fell 2"]
    assert seen(world) == [*events, "beat 1"]


def test_an_action_that_a_module_refuses_or_fails_is_counted_but_its_events_are_not():
    world = create_world()
    payloads: list[dict[str, Any]] = [{"refuse": True}, {"fail": True}, {}]
    sources = play(world, *[("ada", "dice.roll", payload) for payload in payloads])
    assert sources == ["action ada dice.roll 0", "rule_failed", "action ada dice.roll 2"]
    assert seen(world) == ["event ada dice.fell 0"]


def test_an_action_that_reaches_no_module_is_not_counted():
    world = create_world()
    box = {"object_id": "box", "data": 1}
    assert world.codes(world.signed("ada", "dice.roll", {}, key="mallory")) == ["unauthorized"]
    assert play(world, ("bob", "object.create", box), ("ada", "object.create", box))[1] == "already_exists"
    world.move("ada")
    assert counters_of(world, "ada") == {}


def test_a_refused_newcomer_draws_again_and_leaves_no_record():
    world = create_world()
    names = ["cy", "dee", "unwelcome", "unwelcome"]
    sources = play(world, *[(name, "agent.register", {}) for name in names])
    assert sources == ["newcomer cy 0", "newcomer dee 0", "newcomer unwelcome 0", "newcomer unwelcome 1"]
    assert not [key for key, _ in world.tree.items() if b"unwelcome" in key]


def test_an_agent_that_returns_does_not_repeat_its_numbers():
    world = create_world()
    before = play(world, ("cy", "agent.register", {}), ("cy", "dice.roll", {}))
    assert world.do("cy", "agent.leave", {}).ok
    assert not set(before) & set(play(world, ("cy", "agent.register", {}), ("cy", "dice.roll", {})))


def test_the_seal_of_a_transcript_does_not_change_the_numbers_of_other_objects():
    world = create_world()
    creations = [("ada", "object.create", {"object_id": name, "data": 1}) for name in ("record-1", "box")]
    assert play(world, *creations) == ["action ada seal: 0", "action ada object.create 0"]
    assert seen(world)[2] == "event ada object.created 0"


def test_an_agent_has_a_bounded_number_of_counters_and_still_never_repeats_a_source():
    world = create_world()
    actions = [("ada", f"dice.kind{index}", {"refuse": True}) for index in range(MAX_COUNTERS + 20)]
    sources = play(world, *actions, *actions)
    assert len(set(sources)) == len(sources)
    assert len(counters_of(world, "ada")) == MAX_COUNTERS + 1


def test_a_full_state_gets_no_new_counter_and_refuses_no_action():
    world = create_world()
    padded = replace(read_manifest(world.tree), content={"padding": "x" * 60_000})
    world.tree = world.tree.update({padded.key(): padded.encode()})
    world.tree = world.tree.update({padded.key(): with_limit(padded, state_size(world.tree)).encode()})
    full = play(world, *[("ada", "dice.roll", {})] * 3)
    assert list(counters_of(world, "ada")) == [SHARED]
    world.tree = world.tree.update({padded.key(): padded.encode()})
    later = play(world, *[("ada", "dice.roll", {})] * 3)
    assert "dice.roll" in counters_of(world, "ada")
    assert len({*full, *later}) == 6


def test_a_replaced_action_keeps_the_source_of_the_original():
    def replace_action(given: dict[str, Any]) -> dict[str, Any]:
        override = {"kind": "dice.roll", "payload": {}}
        decision = {"action_id": given["action"]["action_id"], "verdict": "modify", "override_action": override}
        return {"emits": [{"kind": "rule.decision", "payload": decision}]}

    world = create_world()
    world.install("swap", replace_action, subscriptions=[{"action_kinds": ["agent.move"]}])
    assert play(world, *[("ada", "agent.move", {"to": [1, 1]})] * 2) == [f"action ada agent.move {n}" for n in (0, 1)]


def test_rules_that_are_called_alone_get_the_source_of_the_failed_call():
    def rules(given: dict[str, Any]) -> dict[str, Any]:
        selection = given["ctx"].get("rule")
        if selection is None:
            raise CallFailed("trap", "")
        return watcher(given) if selection else {"rules": ["first", "second"]}

    world = create_world()
    exports, events = ["reduce", RULE_ENTRY], [{"event_kinds": ["agent.moved"]}]
    world.install("sky", rules, kind="reducer", exports=exports, subscriptions=events)
    world.move("ada")
    assert seen(world) == ["event ada agent.moved 0"] * 2


@pytest.mark.parametrize("seed", range(4))
def test_blocks_and_batches_do_not_change_the_sources_and_the_events_rebuild_the_counters(seed):
    rng = random.Random(seed)
    choices: list[tuple[str, dict[str, Any]]] = [
        *[("dice.roll", {})] * 6,
        ("dice.toss", {}),
        ("dice.roll", {"refuse": True}),
        ("agent.register", {}),
        ("agent.leave", {}),
    ]
    actions = [(rng.choice(["ada", "bob", "cy", "unwelcome"]), *rng.choice(choices)) for _ in range(80)]

    def run(block_size: int, max_batch: int) -> tuple[object, ...]:
        world = create_world(max_batch=max_batch)
        receipts = [
            receipt
            for start in range(0, len(actions), block_size)
            for receipt in world.step(*[world.signed(*item) for item in actions[start : start + block_size]]).receipts
        ]
        assert replay_events(world.first, world.events).root == world.tree.root
        assert any(call.entry == "call_batch" for call in world.sandbox.calls) == bool(max_batch)
        return [(item.message, item.results) for item in receipts], seen(world), [*world.tree.items(b"draws/")]

    assert run(1, 0) == run(7, 0) == run(80, 0) == run(80, 16)


def test_an_unseeded_world_has_no_sources_and_no_counters():
    world = create_world(is_seeded=False)
    world.sandbox.calls.clear()
    result = world.step(world.signed("ada", "dice.roll", {}))
    assert list(payload_of(result, "nonces.used")) == ["used"]
    assert [call.input.count(b"chance") for call in world.sandbox.calls] == [1], "only the context has the key"
    assert not [*world.tree.items(b"draws/")]
