"""Python rules in an in-process world, and rule tests with ``agentworld.testing.call``."""

import importlib
import sys

import pytest

from agentworld import Refused, comparison, on
from agentworld.testing import call
from agentworld.world import BEGINNING_MS, RuleFailedWarning, World
from agentworld_client.errors import ActionNotTaken
from tests.unit.agentworld.scripts import create_script_fixture, import_script

LAKE = """
from agentworld import chance, emit, every_beat, on, refuse, start

start({"stock": 1_000, "caught": {}})

@on("lake.fish")
def fish(state, action):
    wanted = action.payload["fish"]
    if not 1 <= wanted <= 100:
        refuse("one catch is 1 to 100 fish")
    state["stock"] -= wanted
    state["caught"][action.actor] = state["caught"].get(action.actor, 0) + wanted
    emit("lake.caught", agent=action.actor, fish=wanted)
    return state["stock"]

@on("lake.tell")
def tell(state, action):
    return state["caught"][action.actor]

@on("lake.empty")
def empty(state, action):
    state.clear()

@every_beat(2)
def grow(state):
    state["stock"] += chance(10)
"""


rules = create_script_fixture("Lake.py", LAKE)


def a_day_at_the_lake(rules, **options):
    world = World([rules], seed=7, **options)
    ada, bob = world.agents(["ada", "bob"])
    assert ada.act("lake.fish", fish=10).results == {"lake": 990}
    with pytest.raises(ActionNotTaken, match="one catch is 1 to 100 fish"):
        ada.act("lake.fish", fish=101)
    world.step([ada.action("lake.fish", fish=1), bob.action("lake.fish", fish=2)], ms=4_500)
    return world


def test_initial_module_state_is_readable_before_the_first_call(rules, save_script):
    world = World([rules])
    assert world.module_state("lake") == {"stock": 1_000, "caught": {}}
    later = save_script("Lake.py", LAKE.replace("1_000", "50"))
    assert world.fork("later", [later]).module_state("lake")["stock"] == 1_000
    assert World().fork("later", [later]).module_state("lake")["stock"] == 50


def test_rules_handle_actions_and_beats_alike_in_the_sandbox_and_the_host_interpreter(rules, tmp_path):
    world, native = a_day_at_the_lake(rules), a_day_at_the_lake(rules, native=True)
    assert [event.data["beat"] for event in world.events("step.beat")] == [1, 2, 3, 4]
    assert world.time_ms == BEGINNING_MS + 4_500
    assert 987 + 2 <= world.module_state("lake")["stock"] <= 987 + 20
    assert [row["fish"] for row in world.table("lake.caught")] == [10, 1, 2]
    assert native.state_root == world.state_root
    native.export(tmp_path / "run.tar")  # the export replays the run in the sandbox


@pytest.mark.parametrize("native", [True, False])
def test_error_of_a_failed_rule_names_its_line(rules, native):
    ada = World([rules], native=native, strict=False).agent("ada")
    with pytest.raises(ActionNotTaken, match=r"File \"Lake.py\", line 18, in tell: KeyError: 'ada'"):
        ada.act("lake.tell")
    ada.act("lake.empty")
    with pytest.raises(ActionNotTaken, match="KeyError"):
        ada.act("lake.fish", fish=1)


@pytest.mark.parametrize("native", [True, False])
def test_failed_actions_are_charged_only_for_the_fuel_they_use(rules, native):
    """Otherwise, twenty mistyped actions would leave no room for other actions in their block."""
    world = World([rules], native=native, fuel_limit=10_000_000, strict=False)
    ada, bob = world.agents(["ada", "bob"])
    before = world.height
    with pytest.warns(RuleFailedWarning, match="TypeError"):
        receipts = world.step(
            [*[ada.action("lake.fish", fish="3") for _ in range(30)], bob.action("lake.fish", fish=3)]
        )
    assert [receipt.ok for receipt in receipts] == [False] * 30 + [True]
    assert world.height == before + 1


MISTAKES = """
from agentworld import emit, on, refuse

SEEN = []

def checked(amount):
    if amount > 3:
        refuse("3 at most")

@on("x.halve")
def halve(state, action):
    state["caught"] = {"ada": [1, action.payload["fish"] * float("inf")]}

@on("x.number")
def number(state, action):
    state["caught"] = {"ada": {1: 2}}

@on("x.answer")
def answer(state, action):
    return {"half": float("inf")}

@on("x.emit")
def tell(state, action):
    emit("x.told", all={1, 2})

@on("x.leave")
def leave(state, action):
    raise SystemExit

@on("x.catch")
def catch(state, action):
    state["tried"] = True
    try:
        checked(action.payload["fish"])
    except Exception:
        state["caught"] = True

@on("x.catch_all")
def catch_all(state, action):
    try:
        checked(action.payload["fish"])
    except:
        state["caught"] = True
        raise ValueError("after it")

@on("x.remember")
def remember(state, action):
    max([SEEN]).append(1)  # the build would refuse a direct change
    return len(SEEN)
"""


mistakes = create_script_fixture("rules.py", MISTAKES)


EXPECTED_ERRORS = {
    "x.halve": "line 11, in halve: ValueError: caught.ada.1: a float that is kept must be finite, not inf",
    "x.number": "line 15, in number: TypeError: caught.ada: a dict that is kept has keys of type str, not int"
    "; convert them with str(), or use a list of pairs",
    "x.answer": "line 19, in answer: ValueError: result.half: a float that is kept must be finite, not inf",
    "x.emit": "line 24, in tell: TypeError: all: a value of type set cannot be kept; convert it with sorted()",
    "x.leave": "line 28, in leave: SystemExit",
}


@pytest.mark.parametrize("native", [True, False])
def test_unserializable_value_is_reported_with_its_path_and_rule(mistakes, native):
    ada = World([mistakes], native=native, strict=False).agent("ada")
    for kind, says in EXPECTED_ERRORS.items():
        with pytest.raises(ActionNotTaken) as refused:
            ada.act(kind, fish=1)
        assert refused.value.message.endswith(f'File "rules.py", {says}')


@pytest.mark.parametrize("line", [3, 6, 9])
def test_error_names_the_rule_whichever_line_it_starts_on(tmp_path, line):
    head = "from agentworld import on" + "\n" * (line - 2)
    (tmp_path / "x.py").write_text(f"{head}@on('x.y')\ndef half(state, action):\n\n    return 1e999\n")
    for native in (True, False):
        with pytest.raises(ActionNotTaken, match=f"line {line}, in half: ValueError: result: a float"):
            World([tmp_path / "x.py"], native=native, strict=False).agent("ada").act("x.y")


@pytest.mark.parametrize("native", [True, False])
@pytest.mark.parametrize("kind", ["x.catch", "x.catch_all"])
def test_rule_cannot_cancel_a_refusal_by_catching_it(mistakes, native, kind):
    world = World([mistakes], native=native, strict=False)
    with pytest.raises(ActionNotTaken, match="3 at most"):
        world.agent("ada").act(kind, fish=4)
    assert world.module_state("rules") is None


@pytest.mark.parametrize("native", [True, False])
def test_global_variables_are_reset_between_calls(mistakes, native):
    ada = World([mistakes], native=native, strict=False).agent("ada")
    assert [ada.act("x.remember").results["rules"] for _ in range(2)] == [1, 1]


def test_call_does_not_change_the_scripts_global_variables(mistakes, monkeypatch):
    rules = import_script(mistakes, monkeypatch)
    assert [call(rules["remember"], {}).result for _ in range(2)] == [1, 1]
    assert rules["SEEN"] == []


DIFFERENT = """
from agentworld import agent, every_beat, find_object, on, refuse, rows

PRICES = {"bread": 2}

def deep(n): return n and deep(n - 1)

@on("x.count")
def count(state, action):
    state["found"] = {"names": [1, str({2, 1})]}

@on("x.order")
def order(state, action):
    return list({1, 2})

@on("x.deep")
def too_deep(state, action):
    return deep(400)

@on("x.price")
def price(state, action):
    if action.payload["of"] not in PRICES:
        refuse("nobody sells that")
    return round(PRICES[action.payload["of"]] * 2.675, 2) == 5.35

@on("x.price")
def other(state, action):
    return "other"

@every_beat(3)
def beat(state):
    state["beats"] = state.get("beats", 0) + 1

@on("x.look")
def look(state, action):
    boat = find_object("boat")
    rows("own")["a"] = {"seen": boat.data["seats"]}
    return [boat.owner, agent("ada").resource("power"), rows("offers", "market")["o1"]]
"""


@pytest.fixture
def different(tmp_path, monkeypatch):
    (tmp_path / "differing.py").write_text(DIFFERENT)
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module("differing")
    del sys.modules["differing"]


@pytest.mark.quick
def test_call_fails_if_the_sandbox_behaves_differently(different, text_snapshot):
    with pytest.raises(AssertionError, match=r"^count\(\) .*: state.found.names.1 is '{2, 1}'"):
        call(different.count, {})
    with pytest.raises(AssertionError) as caught:
        call(different.order, {})
    assert str(caught.value) == text_snapshot
    with pytest.raises(AssertionError, match=r"^too_deep\(\) .*: File .*, in deep: RuntimeError: maximum recursion"):
        call(different.too_deep, {})


@pytest.mark.quick
def test_sandbox_comparison_runs_only_the_called_rule_with_the_same_inputs(different):
    assert call(different.price, {}, {"of": "bread"}).result is True
    assert call(different.other, {}).result == "other"
    assert call(different.beat, {}).state == {"beats": 1}
    with pytest.raises(Refused, match="nobody sells that"):
        call(different.price, {}, {"of": "cake"})
    seen = call(
        different.look,
        {},
        rows={"own": {}, "market/offers": {"o1": 7}},
        agents={"ada": [0, 0]},
        objects={"boat": {"owner": "bob", "data": {"seats": 2}}},
        resources={"ada": {"power": 5}},
    )
    assert (seen.result, seen.rows["own"]) == (["bob", 5, 7], {"a": {"seen": 2}})


ROWS = """
from agentworld import near, on, refuse, rows

players = rows("players")

@on("x.y")
def rule(state, action):
    LINE
"""


def in_a_rule(tmp_path, monkeypatch, line):
    """Return the result of ``call`` for a rule that consists of this line. Bob has a row, and Ada is at (0, 0)."""
    (tmp_path / "one_line.py").write_text(ROWS.replace("LINE", line))
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "one_line", raising=False)
    rule = importlib.import_module("one_line").rule
    return call(rule, {}, rows={"players": {"bob": {"gold": 3}}}, agents={"ada": [0, 0]})


@pytest.mark.parametrize(
    ("line", "result"),
    [
        ("return dict(players)", {"bob": {"gold": 3}}),
        ("return {**players, 'a': 1}", {"bob": {"gold": 3}, "a": 1}),
        ("return ['x' * 300 in players, players.get('ä' * 60)]", [False, None]),
        ("return [one.id for one in near(2**62, 2**70, 5)]", []),
        ("return [True & False, True | False, True ^ True, True & 1]", [False, True, False, 1]),
    ],
)
def test_edge_case_expressions_give_the_same_result_in_the_sandbox(tmp_path, monkeypatch, line, result):
    assert repr(in_a_rule(tmp_path, monkeypatch, line).result) == repr(result)


def test_reading_a_table_outside_a_rule_fails_without_breaking_later_calls(tmp_path, monkeypatch):
    assert in_a_rule(tmp_path, monkeypatch, "return list(players)").result == ["bob"]
    rules = importlib.reload(sys.modules["one_line"])
    with pytest.raises(RuntimeError, match="read it in a rule"):
        rules.players["bob"]
    assert call(rules.rule, {}, rows={"players": {"bob": 1}}).result == ["bob"]


def test_row_created_and_deleted_in_one_call_is_absent(tmp_path, monkeypatch):
    assert in_a_rule(tmp_path, monkeypatch, "players['eve'] = 1; del players['eve']").rows["players"].keys() == {"bob"}


@pytest.mark.parametrize(
    ("line", "error", "says"),
    [
        ("players['ä' * 60] = 1", ValueError, "a key of this table has at most 94 bytes"),
        ("rows('a/b')['c'] = 1", ValueError, "the name of a table has no slash"),
        ("players['bob']['gold'] = 1e999", ValueError, "^row/rules/players/bob.gold: a float that is kept must"),
        ("near(0, 0, -1)", ValueError, "a distance from 0 to 1048576"),
        ("players['eve'] = 'x' * 5000", AssertionError, r"^rule\(\) .*: row players/eve: 5003 bytes exceed the limit"),
        ("return 'x' * 5000", AssertionError, r"^rule\(\) .*: result: 5003 bytes exceed"),
    ],
)
def test_call_rejects_values_that_a_world_would_reject(tmp_path, monkeypatch, line, error, says):
    with pytest.raises(error, match=says):
        in_a_rule(tmp_path, monkeypatch, line)


@pytest.mark.quick
def test_monkeypatched_or_inline_rules_do_not_fail_the_sandbox_comparison(different, monkeypatch):
    monkeypatch.setitem(different.PRICES, "cake", 3)
    assert call(different.price, {}, {"of": "cake"}).result is False
    on("x.here")(rule_of_a_test := lambda state, action: PRICE < 0.5)
    assert call(rule_of_a_test, {}).result is False


PRICE = 1


def test_call_warns_once_and_skips_the_comparison_if_the_sandbox_is_missing(different, monkeypatch):
    monkeypatch.setitem(sys.modules, "agentworld_sandbox", None)
    comparison._import_builder.cache_clear()
    with pytest.warns(UserWarning, match="install wasmtime"):
        assert call(different.beat, {}).state == {"beats": 1}
    assert call(different.count, {}).state["found"]["names"][0] == 1
    comparison._import_builder.cache_clear()
