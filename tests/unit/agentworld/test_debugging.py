"""Recorded actions and beats run again, with the deployed rules or with edited ones."""

import lzma
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from agentworld import deployed_scripts
from agentworld.debugging import block, deployed_code, find_changes, rerun
from agentworld.debugging.block import rerun_block
from agentworld.debugging.history import rerun_range
from agentworld.debugging.local_rules import LocalRules
from agentworld.modules import ScriptSource, build_module
from agentworld.sources import open_source, run_to_completion
from agentworld.tracebacks import format_failure
from agentworld.world import World
from agentworld_client.audit.history import Step
from agentworld_client.scripts.overrides import hash_value
from agentworld_core.errors import AgentWorldError
from agentworld_core.ledger.block import execute
from agentworld_core.ledger.solo import solo_header

pytestmark = pytest.mark.filterwarnings("ignore::agentworld.world.RuleFailedWarning")

COMPAT = Path(__file__).parents[2] / "compat"
SHOP = """from agentworld import chance, emit, every_beat, migration, on, refuse, rows, start
from prices import PRICE
FEE = 1
start({"sold": 0})
people = rows("people")
print("top level")

@on("shop.buy")
def buy(state, action, count: int):
    print("buy", count, state["sold"])
    if count == 0:
        refuse("too few")
    if count == 13:
        people["nobody"]
    while count == 99:
        pass
    state["sold"] += count
    people[action.actor] = {"paid": count * PRICE + FEE}
    emit("shop.sold")
    return [chance(10**9), action.time_ms]

@every_beat()
def first(state):
    print("first")

@every_beat()
def second(state):
    print("second")
    state["missing"]

@every_beat()
def third(state):
    print("third")
    state["luck"] = chance(10**9)
"""
TAX = """from agentworld import chance, on_event
@on_event("shop.sold")
def tax(state, event):
    print("tax")
    state["draw"] = chance(10**9)
"""


def write(directory, shop=SHOP, price=5):
    for name, text in {"shop": shop, "tax": TAX, "prices": f"PRICE = {price}\n"}.items():
        (directory / f"{name}.py").write_text(text)
    return [directory / "shop.py", directory / "tax.py"]


def record(files):
    world = World(files, fuel_limit=10_000_000, strict=False)
    ada = world.agent("ada")
    counts = [1, 2, 0, 13, 99, 3]
    receipts = world.step([ada.action("shop.buy", count=count) for count in counts], ms=1000)
    return world, dict(zip(counts, receipts, strict=True))


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    files = write(tmp_path_factory.mktemp("shop"))
    return *record(files), files


def test_an_action_runs_with_its_recorded_state_time_and_draws(shop, tmp_path):
    world, receipts, files = shop
    world.export(tmp_path / "world.tar")
    for source in (world, tmp_path / "world.tar"):
        run = rerun(source, receipts[3], files)
        assert (run.same, run.prints, run.notes) == (True, "buy 3 3\ntax\n", ())
        assert run.outcome.results == receipts[3].results
        assert run.outcome.changes["row/shop/people/ada"] == ({"paid": 11}, {"paid": 16})
        assert [file.status for file in run.files] == ["deployed", "deployed"]
        assert find_changes(source, files) == []


def test_code_from_the_ledger_runs_only_in_the_sandbox(shop):
    world, receipts, _ = shop
    run = rerun(world, receipts[13])
    assert (run.same, run.prints, run.error, run.outcome.code) == (True, "", None, "rule_failed")


@pytest.mark.parametrize(("count", "error"), [(0, "NoneType"), (13, "KeyError"), (99, "OutOfFuel")])
def test_refusing_failing_and_endless_rules_show_their_prints(shop, count, error):
    world, receipts, files = shop
    run = rerun(world, receipts[count], files)
    assert (run.same, run.outcome.ok, run.prints, type(run.error).__name__) == (True, False, f"buy {count} 3\n", error)


def test_a_debugger_stops_once_and_only_in_the_chosen_call(shop, tmp_path, monkeypatch):
    world, receipts, _ = shop
    files = write(tmp_path, "\n" + SHOP.replace("print(", "breakpoint(); print("))
    stops = []
    monkeypatch.setattr(sys, "breakpointhook", lambda: stops.append(sys._getframe(1).f_code.co_name))
    assert rerun(world, receipts[2], files).files[0].status == "edited"
    beat = rerun(world, world.height, files)
    assert (beat.prints, beat.traceback.count("File ")) == ("first\nsecond\nthird\n", 1)
    assert find_changes(world, files) == []  # although the failures have moved by a line
    assert stops == ["buy", "first", "second", "third"]


def test_a_change_affects_neither_later_actions_nor_the_draws_for_events(tmp_path, monkeypatch):
    monkeypatch.setattr("agentworld.world._random_seed_of", lambda *_: "")
    world, receipts = record(write(tmp_path))
    edit = '    if count == 1:\n        emit("shop.first")\n        state["sold"] += 50\n    while'
    (run,) = find_changes(world, write(tmp_path, SHOP.replace("    while", edit)))
    assert (run.action_id, run.differences) == (receipts[1].action_id, ("events", "changes"))
    assert run.outcome.changes["modstate/tax"] == run.recorded.changes["modstate/tax"]


def test_new_migrations_finish_first_and_new_subscriptions_apply(shop, tmp_path):
    world, receipts, _ = shop
    added = """
@migration("cents", people)
def cents(state, key, row):
    row["paid"] *= 100
@on("agent.register")
def greet(state, action):
    rows("guests")[action.actor] = 1
"""
    files = write(tmp_path, SHOP + added)
    assert rerun(world, receipts[3], files).outcome.changes["row/shop/people/ada"] == ({"paid": 1100}, {"paid": 16})
    assert [run.outcome.changes for run in find_changes(world, files)] == [{"row/shop/guests/ada": (None, 1)}]


@pytest.mark.long
def test_a_block_that_used_up_its_budget_has_no_changes(shop):
    world = World(shop[2], fuel_limit=10_000_000)
    ada, chain = world.agent("ada"), world._chain
    actions = [ada.action("shop.buy", count=count) for count in [99] * 21 + [1]]
    # A leader would split this block, but validators accept it.
    previous = chain.blocks[-1][0]
    batch = replace(previous.batch, actions=tuple(actions))
    execution = execute(chain.state, batch, solo_header(chain.state, chain._signer, time_ms=world.time_ms))
    bundle = replace(previous, block=execution.block, batch=batch)
    step = Step(bundle, execution.events, chain.state.tree, execution.chain_after(bundle.block))
    runs = rerun_block(step, LocalRules(shop[2]))
    assert "used up" in runs[-1].outcome.message
    assert all(run.same for run in runs)


def test_a_file_does_not_apply_before_the_first_deployment_of_its_module(shop):
    world, rules = World(strict=False), LocalRules(shop[2])
    with pytest.warns(Warning, match="shop.buy"):
        world.step(world.agent("ada").action("shop.buy", count=1))
    step = Step(*world._chain.blocks[1][:2], world._chain.state_at(1), world._chain.state)
    assert [run.same for run in rerun_block(step, rules)] == [False]
    assert [run.same for run in rerun_block(step, rules, later=shop[0]._chain.state.tree)] == [True]


def test_an_edited_import_or_parameter_is_not_the_deployed_code(shop, tmp_path):
    tree, files = shop[0]._chain.state.tree, shop[2]
    assert LocalRules(write(tmp_path, price=6)).compare(tree)[0].file.status == "edited"
    assert LocalRules(files, {"FEE": 2}).compare(tree)[0].notes == ("the world had FEE = 1, but shop.py has 2",)


@pytest.mark.parametrize(("target", "text"), [(1, "no beat"), (0, "from 1 to 2"), ("0" * 64, "not found")])
def test_a_missing_target_is_explained(shop, target, text):
    with pytest.raises(AgentWorldError, match=text):
        rerun(shop[0], target)


async def rerun_all(place, files=()):
    async with open_source(str(place), token=None, ca_file=None) as source:
        return [run async for run in rerun_range(source, await source.genesis(), LocalRules(files))]


@pytest.mark.parametrize("release", [pytest.param(n, marks=pytest.mark.long) for n in (2, 3)] + [4])
def test_a_script_that_an_older_release_built_is_recognized(release, tmp_path):
    archive = tmp_path / "rules.tar"
    archive.write_bytes(lzma.decompress((COMPAT / f"release-{release}/rules.tar.xz").read_bytes()))
    runs = run_to_completion(rerun_all(archive, COMPAT / "jobs.py"))
    assert {(run.same, run.files[0].status) for run in runs} == {(True, "deployed")}


@pytest.mark.parametrize("release", [pytest.param(n, marks=pytest.mark.long) for n in (1, 2, 3)] + [4])
def test_every_action_in_a_data_directory_repeats_its_outcome(release, tmp_path):
    subprocess.run(["tar", "xf", COMPAT / f"release-{release}/world.tar.xz", "-C", tmp_path], check=True)
    (directory,) = tmp_path.iterdir()
    assert {run.same for run in run_to_completion(rerun_all(directory))} == {True}


def test_overridden_parameters_are_inherited_unless_they_are_edited_or_set(tmp_path):
    source = SHOP.replace("FEE = 1", 'FEE = 1\nSIGN = ""').replace("action.time_ms]", "SIGN]")
    file = write(tmp_path, source)[0]
    world = World([file], FEE=7, SIGN="'\"\nraise SystemExit # \0" * 9)
    (receipt,) = world.step(world.agent("ada").action("shop.buy", count=1))
    run = rerun(world, receipt, file)
    assert (run.same, run.files[0].status, run.error) == (True, "deployed", None)
    assert run.notes == ("shop.py runs with the world's values of FEE, SIGN",)

    def source_of(text, **parameters):
        return LocalRules(write(tmp_path, text)[0], parameters).compare(world._chain.state.tree)[0].script.source

    assert b"FEE = 7" in source_of(source + "print(1)")
    assert b"FEE = 2" in source_of(source.replace("FEE = 1", "FEE = 2"))
    assert b"FEE = 1" in source_of(source, FEE=1)


@pytest.mark.parametrize("value", [b"__import__('os').getpid()", b"'7'", b"1e999", b"("])
def test_a_recorded_parameter_that_is_no_valid_literal_is_not_inherited(tmp_path, monkeypatch, value):
    monkeypatch.setattr(deployed_scripts, "read_entry", lambda *_: {"FEE": hash_value(1)})
    monkeypatch.setattr(deployed_scripts, "_read_script", lambda *_: b"FEE = " + value)
    script = ScriptSource(tmp_path / "shop.py", b"FEE = 1\n", {})
    result, notes = deployed_code.inherit_parameters(script, b"", keep=())
    assert (result, notes) == (script, ("the world overrides FEE with a value that shop.py cannot take",))


def test_swapped_or_removed_imports_are_not_the_deployed_code(tmp_path):
    imports = {"low": b"X = 1\n", "high": b"X = 2\n", "bisect": b"X = 3\n"}
    script = ScriptSource(tmp_path / "My Tax.py", b"import low, high, bisect\n" + TAX.encode(), imports)
    code = build_module(script, native=True).code
    assert deployed_code.has_source(code, script)
    for others in (imports | {"low": b"X = 2\n", "high": b"X = 1\n"}, {"low": b"X = 1\n", "high": b"X = 2\n"}):
        assert not deployed_code.has_source(code, script._replace(imports=others))


@pytest.mark.parametrize(("length", "same"), [(100, False), (300, True)])
def test_failures_are_compared_as_far_as_they_were_recorded(shop, length, same):
    run = rerun(shop[0], shop[1][1])
    texts = [format_failure([("shop.py", line, "buy")], "x" * length + str(line), "") for line in (9, 1000)]
    recorded, outcome = (replace(run.outcome, failures=(("shop", "trap", text),)) for text in texts)
    assert replace(run, recorded=recorded, outcome=outcome).same is same


def test_a_range_that_calls_no_rule_is_an_error(shop):
    with pytest.raises(AgentWorldError, match="nothing was checked"):
        find_changes(shop[0], shop[2], last=1)


def test_a_copy_under_another_name_is_reported(shop, tmp_path):
    (tmp_path / "tax2.py").write_text(TAX.replace('state["draw"] = ', ""))
    with pytest.raises(AgentWorldError, match="seems to be a copy of the module tax"):
        find_changes(shop[0], tmp_path / "tax2.py")
    with pytest.warns(UserWarning, match="had no module tax2"):
        assert find_changes(shop[0], [*shop[2], tmp_path / "tax2.py"]) == []


def test_migrations_run_only_for_actions_that_call_a_rule(shop, tmp_path, monkeypatch):
    files = write(tmp_path, SHOP + '@migration("same", people)\ndef same(state, key, row):\n    pass\n')
    monkeypatch.setattr(block, "migrate", spy := Mock(wraps=block.migrate))
    assert find_changes(shop[0], files) == []
    assert spy.call_count == len(shop[1]) + 2  # and the beat and the final state, but not the registration
