"""One failing rule of a script does not undo the other rules for the same beat or event."""

import pytest

from agentworld.world import World
from tests.unit.agentworld.scripts import create_script_fixture

pytestmark = pytest.mark.filterwarnings("ignore::agentworld.world.RuleFailedWarning")

SKY = """\
from agentworld import chance, emit, every_beat, on, on_event, refuse, remove, rows, start

start({"fault": "", "log": [], "draws": []})
marks = rows("marks")

def work(state, name):
    state["log"].append(name)
    marks[name] = marks.get(name, 0) + 1
    emit("sky.worked", name=name)

@on("sky.set")
def set_fault(state, action, fault: str):
    state["fault"] = fault

@every_beat()
@on_event("agent.moved")
def first(state, event=None):
    work(state, "first")
    state["draws"].append(chance(10**9))

@every_beat(1000)
def rare(state):
    work(state, "rare")

@every_beat()
@on_event("agent.moved")
def broken(state, event=None):
    work(state, "broken")
    remove("bob")
    fault = state["fault"]
    if fault == "exception":
        state["water"] += 1
    if fault == "refusal":
        refuse("not today")
    if fault == "float":
        state["water"] = float("inf")
    if fault == "large row":
        marks["large"] = "x" * 5000
    if fault == "kind":
        emit("sky." + "Wrong")
    if fault == "draw":
        raise ValueError(chance(10**9))
    while fault == "fuel":
        pass
    if fault == "memory":
        return "x" * 10**7

@every_beat()
@on_event("agent.mov*")
def last(state, event=None):
    work(state, "last")
    state["draws"].append(chance(10**9))
"""
FAULTS = {
    "exception": "line 32, in broken: KeyError: 'water'",
    "refusal": "line 34, in broken: Refused: not today",
    "float": "line 27, in broken: ValueError: water: a float that is kept must be finite, not inf",
    "large row": "line 27, in broken: row marks/large: 5003 bytes exceed",
    "kind": "line 27, in broken: emits[1].kind: must be a kind",
    "fuel": "line 27, in broken: it needs more than the world's fuel limit",
    "memory": "line 46, in broken: MemoryError",
}
ONLY_IN_THE_SANDBOX = ("fuel", "memory")


sky = create_script_fixture("sky.py", SKY)


def run_with_fault(sky, fault, occasion, *, native):
    world = World(sky, native=native, fuel_limit=10_000_000, strict=False)
    ada, _ = world.agents(["ada", "bob"])
    ada.act("sky.set", fault=fault)
    if occasion == "beat":
        world.step(ms=1000)
    else:
        ada.act("agent.move", to=[3, 4])
    return world


@pytest.mark.parametrize("occasion", ["beat", "event"])
@pytest.mark.parametrize("fault", FAULTS)
def test_only_the_changes_of_the_failing_rule_are_lost(sky, fault, occasion):
    world = run_with_fault(sky, fault, occasion, native=False)
    assert world.module_state("sky")["log"] == ["first", "last"]
    assert world.rows("sky", "marks") == {"first": 1, "last": 1}
    assert [row["name"] for row in world.table("sky.worked")] == ["first", "last"]
    assert world.value("agent/bob") is not None
    (failure,) = world.events("module.call_failed")
    assert failure.payload["detail"].startswith(f'File "sky.py", {FAULTS[fault]}')
    if fault not in ONLY_IN_THE_SANDBOX:
        native = run_with_fault(sky, fault, occasion, native=True)
        assert (native.state_root, native.events()) == (world.state_root, world.events())


def test_rules_of_one_beat_share_a_random_number_sequence(sky):
    world = run_with_fault(sky, "draw", "beat", native=False)
    first, last = world.module_state("sky")["draws"]
    (failure,) = world.events("module.call_failed")
    assert first != last
    assert f"ValueError: {last} " in failure.payload["detail"]  # the draw of the failed rule is undone too


def test_a_native_run_logs_a_failure_once(sky, caplog):
    run_with_fault(sky, "exception", "beat", native=True)
    assert [record.message for record in caplog.records] == ["sky.py failed"]
