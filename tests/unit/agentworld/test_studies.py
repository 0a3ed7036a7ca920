"""Studies with scripted models: concurrency, failures, budgets, resuming and branching."""

import asyncio
import errno
import json
import os
import shutil
import sys
from contextlib import closing
from dataclasses import replace

import pytest

from agentworld.experiments import batch_run
from agentworld.gateway import MemoryGateway
from agentworld.studies import OpenAIModel, Study, StudyDiffers, StudyStopped
from agentworld.studies.display import Display
from agentworld.world import RuleFailed, World
from agentworld_core.errors import AgentWorldError, InvalidField
from tests.model_api import completion, is_probe

RULES = """
from agentworld import chance, on, start
SIDES = 1000
start({"log": []})

@on("dice.roll")
def roll(state, action, divisor: int):
    state["log"].append([action.actor, chance(SIDES) // divisor])
"""
AGENTS = ["ada", "bob", "cy"]
PRICES = {"small": (1_000, 10_000)}  # an answer costs 0.5


class Scripted:
    """A model that rolls the dice. It first awaits `before` with the number of the request, from 1."""

    def __init__(self, before=None, *, name="small", divisor=1, wrap=completion):
        self.name, self.before, self.requests = name, before, []
        self.response = wrap(json.dumps({"call": {"tool": "dice_roll", "arguments": {"divisor": divisor}}}))

    async def __call__(self, request):
        if is_probe(request):
            return "OK"
        self.requests.append(request)
        if self.before:
            await asyncio.wait_for(self.before(len(self.requests)), 60)
        return self.response


def files_of(directory):
    return {path.name: path.read_bytes() for path in directory.iterdir()}


@pytest.fixture(scope="module")
def study(tmp_path_factory):
    rules = tmp_path_factory.mktemp("rules") / "dice.py"
    rules.write_text(RULES)
    return Study(rules, AGENTS, tools=["dice_roll"], rounds=2)


@pytest.fixture(scope="module")
def undisturbed(study):
    return study.run(study.rules.parent / "run", Scripted(), concurrency=1).world


@pytest.fixture
def recorded(study, undisturbed, tmp_path):
    return shutil.copytree(study.rules.parent / "run", tmp_path / "run")


@pytest.fixture
def resume(study, undisturbed):
    """Finish the study in a directory, compare it with an undisturbed one, and return the number of requests."""

    def finish(directory, **limits):
        model = Scripted()
        assert study.run(directory, model, **limits).world.state_root == undisturbed.state_root
        return len(model.requests)

    return finish


async def test_the_order_of_arrival_does_not_matter_and_the_caller_may_have_a_loop(study, undisturbed, tmp_path):
    answered = [asyncio.Event() for _ in range(7)]

    async def last_first(number):
        if number % 3:
            await answered[number + 1].wait()
        answered[number].set()

    result = await study.run_async(tmp_path, Scripted(last_first))
    assert result.world.state_root == study.rerun(tmp_path).world.state_root == undisturbed.state_root
    order = [agent for agent, _ in result.world.module_state("dice")["log"]]
    assert order[:3] != order[3:]


@pytest.mark.parametrize("take_turns", [False, True])
def test_agents_see_the_actions_of_their_round_only_if_they_take_turns(study, tmp_path, take_turns):
    def remember(turn):
        return [*turn.history, {"role": "user", "content": turn.observation}]

    models = {agent: Scripted(name=f"{agent}-model") for agent in AGENTS}
    study = replace(study, take_turns=take_turns, prompt=remember, rounds=9, until=lambda world: world.steps == 2)
    result = replace(study, settings={"seed": None, "top_p": 0.5}).run(tmp_path, models)
    assert [(row["model"], row["acted"]) for row in result.usage] == [(f"{agent}-model", 2) for agent in AGENTS]
    saw_nothing = ['"log": []' in model.requests[0]["messages"][0]["content"] for model in models.values()]
    assert saw_nothing.count(True) == (1 if take_turns else 3)
    last = models["ada"].requests[-1]
    assert last.keys() == {"messages", "response_format", "top_p"}
    assert [message["role"] for message in last["messages"]] == ["user", "assistant", "user"]
    assert study.rerun(tmp_path).rounds == 2


@pytest.mark.parametrize("error", [KeyError, asyncio.CancelledError])
def test_a_failing_model_stops_the_study_and_the_answer_in_flight_is_saved(study, resume, tmp_path, error):
    failed = asyncio.Event()

    async def fail_fifth(number):
        if number == 4:
            await failed.wait()
        if number == 5:
            failed.set()
            raise error

    with pytest.raises(StudyStopped, match=f"in round 2: .*{error.__name__}"):
        study.run(tmp_path, Scripted(fail_fifth), concurrency=2)
    with pytest.raises(StudyStopped, match="matches up to that point"):
        study.rerun(tmp_path)
    assert resume(tmp_path) == 2


@pytest.mark.parametrize("lines", [0, 1, 3, 5, 13])
def test_a_study_resumes_from_a_journal_that_ends_inside_any_line(study, resume, recorded, lines):
    journal = (recorded / "answers.log").read_bytes().splitlines(keepends=True)
    (recorded / "answers.log").write_bytes(b"".join(journal[:lines]) + journal[lines][:20])
    assert resume(recorded) == 6 - sum(line.startswith(b'{"answer"') for line in journal[:lines])
    study.rerun(recorded)


def test_a_full_disk_stops_the_study(study, resume, tmp_path, monkeypatch):
    write = os.write

    def fill(descriptor, data):
        if data.startswith(b'{"answer": {"round": 2'):
            write(descriptor, data[:30])
            raise OSError(errno.ENOSPC, "No space left on device")
        return write(descriptor, data)

    with monkeypatch.context() as patch:
        patch.setattr(os, "write", fill)
        with pytest.raises(StudyStopped, match="space"):
            study.run(tmp_path, model := Scripted(), concurrency=1)
    assert (len(model.requests), resume(tmp_path)) == (4, 3)


def test_a_tool_call_that_times_out_is_no_outcome(study, resume, tmp_path, monkeypatch):
    async def time_out(_gateway, kind, _payload):
        if kind == "dice.roll":
            raise TimeoutError

    with monkeypatch.context() as patch:
        patch.setattr(MemoryGateway, "refusal", time_out)
        with pytest.raises(StudyStopped, match="did not answer in time"):
            study.run(tmp_path, Scripted())
    assert resume(tmp_path) == 3


def test_a_failing_rule_stops_the_study_before_the_next_round_is_paid(study, tmp_path):
    with pytest.raises(RuleFailed):
        study.run(tmp_path, model := Scripted(divisor=0))
    assert len(model.requests) == 3


@pytest.mark.parametrize(("name", "amount"), [("token_budget", 1_280), ("cost_budget", 2)])
def test_a_budget_covers_all_starts_and_can_be_raised(study, resume, tmp_path, name, amount):
    model = Scripted()
    for _ in range(2):
        with pytest.raises(StudyStopped, match="is used up"):
            study.run(tmp_path, model, concurrency=1, prices=PRICES, **{name: amount})
        assert len(model.requests) == 4
    assert resume(tmp_path, prices=PRICES, **{name: 1.5 * amount}) == 2


def test_unknown_usage_does_not_disable_a_budget(study, tmp_path):
    with pytest.raises(StudyStopped, match="reports no usage"):
        study.run(tmp_path, Scripted(wrap=str), token_budget=10**9)
    result = study.run(tmp_path, Scripted(wrap=str), prices=PRICES)
    assert (result.tokens, result.cost) == (None, None)


def test_an_answer_is_printed_on_one_line_without_control_characters(capsys):
    with closing(Display(1, verbose=True)) as display:
        display.show_turn(1, "ada", summary="I\n roll\x1b[2J")
    assert capsys.readouterr().out == "round 1, ada: I roll\\x1b[2J\n"


def test_a_finished_study_can_get_more_rounds_and_shows_their_cost(study, resume, tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    replace(study, rounds=1).run(tmp_path, Scripted(), prices=PRICES)
    assert "960 tokens, cost 1.5000" in capsys.readouterr().err
    assert resume(tmp_path, prices=PRICES) == 3
    assert "1,920 tokens, cost 3.0000" in capsys.readouterr().err


def test_another_study_is_refused_without_a_request_or_a_write(study, recorded):
    before, model = files_of(recorded), Scripted()
    changes = {
        "seed has changed from `1` to `2`": {"seed": 2},
        "agents has changed": {"agents": AGENTS[:2]},
        "the record reaches round 2": {"rounds": 1},
    }
    for message, change in changes.items():
        with pytest.raises(StudyDiffers, match=message):
            replace(study, **change).run(recorded, model)
    assert (files_of(recorded), model.requests) == (before, [])


@pytest.mark.parametrize(
    ("name", "old", "message"),
    [
        ("ada.jsonl", "fp_1", "changed after the run: ada.jsonl"),
        ("answers.log", "fp_1", "but the run ended with"),
        ("answers.log", '"situation"', "line 2: is damaged"),
        ("answers.log", '"format": 3', "written by a later release"),
    ],
)
def test_a_rerun_notices_an_edited_file(study, recorded, name, old, message):
    (recorded / name).write_text((recorded / name).read_text().replace(old, f"{old}0"))
    with pytest.raises(AgentWorldError, match=message):
        study.rerun(recorded)


def test_a_branch_pays_only_for_its_own_rounds_and_keeps_the_random_numbers(study, undisturbed, recorded, tmp_path):
    before, model, changed = files_of(recorded), Scripted(name="large"), replace(study, prompt=lambda _: "Be fair")
    for _ in range(2):
        result = changed.branch(recorded, tmp_path / "b", model, from_round=2, prices={"large": PRICES["small"]})
        assert (len(model.requests), result.cost) == (3, 1.5)
    assert result.world.module_state("dice") == undisturbed.module_state("dice")
    assert [row["model"] for row in changed.rerun(tmp_path / "b").usage] == ["small", "large"] * 3
    assert (tmp_path / "b" / "ada.jsonl").read_text().count("Be fair") == 1
    for name, number, message in (("c", 4, "from 1 to 3"), ("b", 3, "not empty"), ("run", 1, "not empty")):
        with pytest.raises(InvalidField, match=message):
            changed.branch(recorded, tmp_path / name, model, from_round=number)
    assert files_of(recorded) == before


@pytest.mark.parametrize(
    ("fields", "limits", "message"),
    [
        ({"agents": "ada"}, {}, "agents: must be a list"),
        ({"agents": ["ada", "ada"]}, {}, "different ids"),
        ({"rounds": 0}, {}, "at least 1"),
        ({"prompt": "Be fair"}, {}, "ordinary function"),
        ({"prompt": lambda _: []}, {}, "returned no messages"),
        ({"tools": ["wait"]}, {}, "cannot include wait"),
        ({"settings": {"model": "large"}}, {}, "cannot include model"),
        ({"settings": {"temprature": 1}}, {}, "write temperature"),
        ({"rules": lambda _: World()}, {}, "without a seed"),
        ({"rules": lambda _: World(fast=True)}, {}, "without fast"),
        ({}, {"model": {"ada": Scripted()}}, "missing for bob"),
        ({}, {"model": dict.fromkeys([*AGENTS, "bbo"], Scripted())}, "does not have.*bbo"),
        ({}, {"concurrency": 0}, "at least 1"),
        ({}, {"token_budget": float("nan")}, "must be a number"),
        ({}, {"cost_budget": 1, "prices": {"large": (1, 2)}}, "for the model small"),
    ],
)
def test_invalid_input_is_refused(study, tmp_path, fields, limits, message):
    with pytest.raises(InvalidField, match=message):
        replace(study, **fields).run(tmp_path, **{"model": Scripted(), **limits})


def run_one(rules, directory, seed):
    study = Study(rules, AGENTS, tools=["dice_roll"], rounds=2, seed=seed)
    return {"root": study.run(f"{directory}/{seed}", Scripted()).world.state_root}


@pytest.mark.parametrize("processes", [1, pytest.param(2, marks=pytest.mark.long)])
def test_studies_run_in_a_sweep(study, undisturbed, tmp_path, processes, capsys):
    parameters = {"rules": str(study.rules), "directory": str(tmp_path), "seed": [1, 2]}
    rows = batch_run(run_one, parameters, number_processes=processes, results=tmp_path / "kept")
    assert [row["root"] == undisturbed.state_root for row in rows] == [True, False]
    assert batch_run(run_one, parameters, number_processes=processes, results=tmp_path / "kept") == rows
    assert "reused 2 of 2" in capsys.readouterr().err


MODEL = """
import functools, json
BASE, calls, log = 1, 0, []
def choose(extra):
    return sum(BASE + extra for _ in "x")
def create(offset):
    async def roll(request, bound, default=3):
        global calls
        calls += 1
        log.append(request)
        return json.dumps({"call": {"tool": "dice_roll", "arguments": {"divisor": choose(offset + bound + default)}}})
    return roll
model = functools.partial(create(4), bound=5)
"""


def define_model(old="", new=""):
    namespace = {"__name__": "__main__"}
    exec(MODEL.replace(old, new), namespace)
    return namespace["model"]


def test_a_finished_study_is_not_taken_for_the_result_of_an_edited_model(study, tmp_path, capsys):
    short, model = replace(study, rounds=1), define_model()
    for same in (model, model, define_model("def choose", "# a comment\ndef choose")):
        short.run(tmp_path, same)
    for edit in (("offset +", "offset *"), ("sum", "max"), ("1, 0", "2, 0"), ("3", "9"), ("4", "9"), ("5", "9")):
        with pytest.raises(StudyDiffers, match="the model roll has changed"):
            short.run(tmp_path, define_model(*edit))
    repaired = define_model("5", "9")
    for _ in range(2):
        study.run(tmp_path, repaired)
    assert capsys.readouterr().err.count("from an earlier version of the model roll") == 1
    model.name = "roll"
    study.run(tmp_path, model)


def test_the_history_has_native_tool_calls_and_no_empty_message(study, tmp_path):
    native = {"tool_calls": [{"function": {"name": "dice_roll", "arguments": '{"divisor": 7}'}}]}
    messages = {"ada": native, "bob": native | {"content": "I roll."}, "cy": {"refusal": "No."}}
    models = {agent: Scripted() for agent in AGENTS}
    for agent, model in models.items():
        model.response = {"choices": [{"message": messages[agent]}]}
    with pytest.warns(UserWarning, match="lost 2 of 6 turns"):
        replace(study, prompt=lambda turn: turn.history or "Begin").run(tmp_path, models)
    call = '{"call": {"tool": "dice_roll", "arguments": {"divisor": 7}}}'
    remembered = [model.requests[1]["messages"][1]["content"] for model in models.values()]
    assert remembered == [call, f"I roll.\n{call}", "(no answer)"]


def test_the_command_line_prints_usage_as_plain_text_at_full_width(study, tmp_path, capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "40")
    models = dict(zip(AGENTS, (Scripted(name=name) for name in ("[/b]", ":smile:", "[red]c")), strict=True))
    study.main(models, arguments=["run", str(tmp_path / "run")])
    header, *rows = (line.split() for line in capsys.readouterr().out.splitlines()[-5:-1])
    assert [row[header.index("model")] for row in rows] == ["[/b]", ":smile:", "[red]c"]
    assert {len(row) for row in rows} == {len(header)}


def test_a_prompt_that_returns_nothing_gives_no_result(study, tmp_path):
    with pytest.raises(StudyStopped, match="skipped every turn"):
        replace(study, prompt=lambda _: None).run(tmp_path, Scripted())


def test_the_command_line_refuses_an_option_that_the_model_overrides(study, tmp_path):
    model = OpenAIModel("m", "http://127.0.0.1:1/v1", temperature=0.2)
    with pytest.raises(SystemExit, match="--temperature: would have no effect"):
        study.main(model, arguments=["run", str(tmp_path), "--temperature", "1"])


def test_a_study_keeps_the_long_name_of_a_tool_that_its_records_have(tmp_path):
    kind = f"dice.{'r' * 55}"
    (tmp_path / "dice.py").write_text(RULES.replace("dice.roll", kind))
    Study(tmp_path / "dice.py", ["ada"]).run(tmp_path / "run", model := Scripted())
    assert f"{kind.replace('.', '_')}:" in model.requests[0]["messages"][0]["content"]


def test_the_command_line_refuses_a_timeout_above_an_hour(study, recorded):
    with pytest.raises(SystemExit, match="at most 3600 s"):
        study.main(arguments=["resume", str(recorded), "--url", "http://127.0.0.1:1/v1", "--timeout", "86400"])


def test_the_prompt_does_not_advise_a_tool_that_is_not_offered(recorded):
    lines = map(json.loads, (recorded / "ada.jsonl").read_text().splitlines())
    instructions = next(line["note"] for line in lines if "note" in line)["messages"][0]["content"]
    assert "dice_roll" in instructions
    assert "look" not in instructions
