"""A node reports the rules that fail, without quoting the state, until they work again."""

import dataclasses
import json
import logging
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from agentworld.modules import engine
from agentworld_client.agent import ConnectedAgent
from agentworld_client.description import described_by
from agentworld_client.errors import ActionNotTaken
from agentworld_client.nodes.status import FailingRule, NodeStatus
from agentworld_control.modules.deploy import deploy_module
from agentworld_core.messages import genesis_module
from agentworld_core.world.modules.manifest import parse_manifest
from agentworld_node.ledger import failing_rules
from agentworld_node.ledger.failing_rules import ACTION, BEAT, EVENT, FailingRules, Failure
from agentworld_supervisor.module_build import build_source
from tests.unit.node.material import PARAMETERS, Material, agent, signer
from tests.unit.node.running import PATIENCE, MemoryWorld, get, memory_world
from tests.waiting import eventually

pytestmark = pytest.mark.quick


SECRET = "wolf-is-bob"
RULES = f"""from agentworld import *
@every_beat(2)
def grow(state):
    state["{SECRET}"] += 1
@on("town.divide")
def divide(state, action):
    return 1 // action.payload["by"]
@on("town.spin")
def spin(state, action):
    while True: pass
@on("town.refuse")
def never(state, action):
    refuse("no")
@on("town.fix")
def fix(state, action):
    state["{SECRET}"] = 0
@on_event("agent.moved")
def follow(state, event):
    raise ValueError("{SECRET}")
@view
def see(state, agent):
    return state["{SECRET}"]
"""
MIGRATION = f"""from agentworld import *
@migration("convert", in_new_worlds=True)
def convert(state):
    state["{SECRET}!"] += 1
@view
def see(state, agent):
    return None
"""


class Town:
    """A world of one node with the module ``town`` and the agent ``ada``."""

    def __init__(self, world: MemoryWorld):
        self.world = world

    async def status(self) -> dict[str, Any]:
        async with self.world.nodes["v0"].client() as client:
            return await client.status()

    def failing(self) -> set[tuple[str, str, str, str]]:
        ledger = self.world.nodes["v0"].node.ledger
        (module,) = ledger.failing_rules.report(ledger.chain.tree)
        return {(rule.trigger, rule.code, rule.place, rule.error) for rule in module.failing_rules}

    async def act(self, kind: str, **payload: Any) -> str:
        """Submit an action, and return the code of its refusal."""
        async with self.world.nodes["v0"].client(patience=PATIENCE) as client:
            ada = ConnectedAgent(client, agent("ada"))
            await ada.register()
            try:
                await ada.act(kind, **payload)
            except ActionNotTaken as error:
                return error.code
        return ""


@pytest.fixture
async def town(tmp_path: Path) -> AsyncIterator[Town]:
    module = build_source({"town.py": RULES.encode()}, "town.py", {})
    parameters = dataclasses.replace(PARAMETERS, leaseless=True, beat_ms=100, snapshot_interval=2)
    genesis = [genesis_module(module.manifest, module.code)]
    material = Material(tmp_path, validators=("v0",), parameters=parameters, modules=genesis)
    async with memory_world(material, start=False) as world:
        world.sandbox_of = lambda _name: engine()
        await world.start()
        yield Town(world)


@pytest.mark.slow
async def test_every_kind_of_failure_is_reported_until_its_rule_works_or_is_replaced(town, caplog, monkeypatch):
    assert await town.act("town.refuse") == "denied"
    for _ in range(3):
        assert await town.act("town.divide", by=0) == "rule_failed"
    assert await town.act("town.spin") == "rule_failed"
    assert await town.act("agent.move", to=[1, 1]) == ""
    beat = ("beat", "trap", 'File "town.py", line 4, in grow', "KeyError")
    division = ("action", "trap", 'File "town.py", line 7, in divide', "ZeroDivisionError")
    others = {
        ("action", "out_of_fuel", 'File "town.py", line 10, in spin', ""),
        ("event", "trap", 'File "town.py", line 19, in follow', "ValueError"),
    }
    await eventually(lambda: town.failing() == {beat, division, *others})
    document, (_, metrics) = await town.status(), await get(town.world.nodes["v0"].url, "/metrics")
    assert 'agentworld_failing_rules{module="town"} 4.0' in metrics
    assert 'agentworld_rule_failures_total{module="town"}' in metrics
    lines = [record.getMessage() for record in caplog.records if record.name == failing_rules.__name__]
    assert len(lines) == 4
    assert SECRET not in f"{json.dumps(document)}{metrics}{lines}"

    await town.world.stop()
    await town.world.start()
    assert town.failing() == {beat, division, *others}

    async with town.world.nodes["v0"].client() as client:
        await ConnectedAgent(client, agent("ada")).view()
        assert ("view", "trap", 'File "town.py", line 22, in see', "KeyError") in town.failing()
        assert ("line 22, in see" in caplog.text, SECRET in caplog.text) == (True, False)
        monkeypatch.setattr(failing_rules, "QUIET_MS", 0)
        assert [await town.act("town.fix"), await town.act("town.divide", by=1)] == ["", ""]
        await ConnectedAgent(client, agent("ada")).view()
        await eventually(lambda: town.failing() == others)

        await deploy_module(
            client, build_source({"town.py": MIGRATION.encode()}, "town.py", {}), signers=[signer("gov")]
        )
    await eventually(lambda: town.failing() == {("beat", "trap", 'File "town.py", line 4, in convert', "KeyError")})
    (module,) = NodeStatus.from_json(await town.status()).modules or ()
    assert (module.module_id, module.since_height > 0, len(module.failing_rules)) == ("town", True, 1)


@pytest.mark.parametrize(
    ("code", "text", "place", "error"),
    [
        (
            "trap",
            "File \"a b.py\", line 3: KeyError: 'x' (last row read: wolves['x'])",
            'File "a b.py", line 3',
            "KeyError",
        ),
        ("trap", 'File "a.py", line 3, in f: Stop (called from a.py:9 in g)', 'File "a.py", line 3, in f', "Stop"),
        ("trap", 'File "a.py", line 3, in f: trap', 'File "a.py", line 3, in f', ""),
        ("invalid_output", 'File "a.py", line 3, in f: bob: is too large', 'File "a.py", line 3, in f', ""),
        ("trap", "Bob: is the wolf", "", ""),
        ("trap", 'bob: File "a.py", line 3: KeyError', "", ""),
        ("trap", 'File "a\nb.py", line 3: KeyError', "", ""),
    ],
)
def test_only_the_place_and_the_type_of_an_error_are_kept(code, text, place, error):
    rule = failing_rules.parse_failure(ACTION, code, text)
    assert rule == FailingRule(trigger=ACTION, code=code, place=place, error=error)


def failure(trigger: str, line: int = 1, **fields: Any) -> Failure:
    rule = FailingRule(trigger=trigger, code="trap", place=f'File "a.py", line {line}')
    return Failure(**{"module_id": "a", "activation": "1@0", "rule": rule, "subject": "k", "time_ms": 0, **fields})


def test_a_player_can_neither_hide_a_beat_failure_nor_flood_the_log(caplog):
    rules = FailingRules()
    rules.add(failure(BEAT, beat=1))
    with caplog.at_level(logging.WARNING):
        for line in [*range(200), *range(200)]:
            rules.add(failure(ACTION, line))
    triggers = [rule.trigger for rule in rules.current("a", "1@0", now_ms=0)]
    assert triggers == [BEAT] + [ACTION] * failing_rules.MAX_PER_TRIGGER
    assert len(caplog.records) == failing_rules.MAX_LOG_LINES


def test_a_success_ends_a_failure_only_after_a_quiet_period():
    rules = FailingRules()
    rules.add(failure(ACTION))
    rules.note_successes(ACTION, {"another kind"})
    assert rules.current("a", "1@0", now_ms=failing_rules.QUIET_MS)
    rules.note_successes(ACTION, {"k"})
    assert rules.current("a", "1@0", now_ms=failing_rules.QUIET_MS - 1)
    assert not rules.current("a", "1@0", now_ms=failing_rules.QUIET_MS)


@pytest.mark.parametrize("trigger", [ACTION, EVENT])
def test_a_failure_that_is_never_retried_expires(trigger):
    rules = FailingRules()
    rules.add(failure(trigger))
    assert not rules.current("a", "1@0", now_ms=failing_rules.EXPIRY_MS)


@pytest.mark.slow
def test_the_period_of_a_beat_rule_is_known_from_its_first_failure():
    source = "from agentworld import every_beat\n" + "".join(
        f"@every_beat({beats})\ndef rule_{beats}(state):\n    pass\n" for beats in (1, 7, 3600)
    )
    module = build_source({"town.py": source.encode()}, "town.py", {})
    description = described_by([(parse_manifest(module.manifest), module.code)])["modules"]["town"]
    assert [failing_rules.period_at(beat, description) for beat in (3600, 3605, 3607)] == [3600, 7, 1]
    rules = FailingRules()
    rules.add(failure(BEAT, beat=3600, period=3600))
    rules.note_beat(7199)
    assert rules.current("a", "1@0", now_ms=failing_rules.QUIET_MS)


def test_a_rare_beat_rule_stays_reported_between_its_calls():
    rules, late_ms = FailingRules(), 10 * failing_rules.EXPIRY_MS
    rules.add(failure(BEAT, beat=86_400))
    rules.note_beat(90_000)
    rules.add(failure(BEAT, beat=2 * 86_400))
    rules = FailingRules(rules.encoded)
    rules.note_beat(3 * 86_400 - 1)
    assert rules.current("a", "1@0", now_ms=late_ms)
    rules.note_beat(3 * 86_400)
    assert not rules.current("a", "1@0", now_ms=late_ms)


@pytest.mark.parametrize("stored", ["{", "[1]", '[{"from_a_later_release": 1}]'])
def test_an_unreadable_record_does_not_stop_the_node(stored, caplog):
    assert FailingRules(stored).encoded == "[]"
    assert "ignoring the stored" in caplog.text
