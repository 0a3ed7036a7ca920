"""The news that a study shows, the turns that it skips, and the answers that it keeps after a change."""

import json
import shutil
from dataclasses import replace

import pytest

from agentworld.studies import Study, StudyDiffers, StudyStopped, seats
from agentworld.studies.journal import read_record
from agentworld.studies.turns import list_current_turns
from agentworld.world import RuleFailed, World
from agentworld_core.errors import InvalidField
from tests.model_api import completion

RULES = """
from agentworld import emit, on, refuse, start
STRICT = False
LOUD_FROM = 99
start({"said": 0, "charter": ["article " * 20] * 5 + ["last article"]})

@on("talk.say")
def say(state, action, text: str, times: int, to: str):
    if text == "typo" and STRICT:
        refuse("no typos")
    state["said"] += {"typo": None}.get(text, 1)
    for number in range(times):
        if to:
            emit("talk.whispered", to=[to], says=text + "-" + str(number))
        else:
            emit("talk.said", says=text + "-" + str(number) + ("!" if state["said"] >= LOUD_FROM else ""))
"""
AGENTS = ["ada", "bob"]


def call(tool, **arguments):
    return json.dumps({"call": {"tool": tool, "arguments": arguments}})


def say(text, times=1, to=""):
    return call("talk_say", text=text, times=times, to=to)


def label(turn):
    return f"{turn.agent}|{turn.round}|{turn.observation}"


class Scripted:
    """A model with an answer for some turns. It keeps the observation of each request."""

    def __init__(self, script=None, *, name="scripted", settings=None):
        self.script, self.name, self.settings, self.seen = script or {}, name, settings, {}

    async def __call__(self, request):
        agent, number, observation = request["messages"][-1]["content"].split("|", 2)
        self.seen[agent, int(number)] = observation
        return completion(self.script.get((agent, int(number)), say(f"{agent}{number}")))

    @property
    def rounds(self):
        return sorted(number for _, number in self.seen)


def read_current_run(directory):
    return list_current_turns(read_record(directory))


@pytest.fixture(scope="module")
def study(tmp_path_factory):
    rules = tmp_path_factory.mktemp("rules") / "talk.py"
    rules.write_text(RULES)
    return Study(rules, AGENTS, prompt=label, rounds=3)


@pytest.fixture(scope="module")
def original(study):
    return study.run(study.rules.parent / "run", Scripted())


@pytest.fixture
def recorded(study, original, tmp_path):
    return shutil.copytree(study.rules.parent / "run", tmp_path / "run")


def with_parameters(study, **parameters):
    return replace(study, rules=lambda seed: World(study.rules, seed=seed, strict=True, **parameters))


def test_a_skipped_agent_gets_everything_since_its_last_turn(study, tmp_path):
    turns = {}

    def prompt(turn):
        turns[turn.agent, turn.round] = turn
        return label(turn) if turn.agent == "bob" or turn.round in (1, 5) else None

    letters = [{"tool": "speak", "arguments": {"to": "ada", "text": f"letter-{n} " + "x" * 400}} for n in range(12)]
    script = {
        ("ada", 1): say("own", 70),
        ("bob", 1): say("word " * 100, 30),
        ("bob", 2): say("secret", 70, to="ada"),
        ("bob", 3): json.dumps({"call": letters}),
        ("bob", 4): say("hidden", to="bob"),
    }
    model, study = Scripted(script), replace(study, prompt=prompt, rounds=5)
    result = study.run(tmp_path, model)
    text, turn = model.seen["ada", 5], turns["ada", 5]
    assert [text.count(part) for part in ("own-", "word -", "secret-", "letter-", "hidden")] == [70, 30, 70, 12, 0]
    assert text.startswith("Committed in block")
    assert "last article" in text
    assert not any("look" in seen or "shortened" in seen for seen in model.seen.values())
    assert "own-" not in model.seen["bob", 3]
    names = [event.name for event in turn.events]
    assert names == ["talk.said"] * 100 + ["talk.whispered"] * 70 + ["message.sent"] * 12
    assert (turn.view["states"]["talk"]["said"], len(turn.history), result.omitted_events) == (4, 2, 0)
    assert [(row["turns"], row["acted"], row["calls_without_note"]) for row in result.usage] == [(2, 2, 0), (5, 5, 0)]
    assert len(model.seen) == len(read_current_run(tmp_path)) == 7
    assert study.rerun(tmp_path).world.state_root == result.world.state_root


def test_a_crowd_gets_the_newest_public_events_and_the_others_are_counted(study, tmp_path, monkeypatch, capsys):
    assert [seats.limit_public_events(agents) for agents in (10, 300, 5_000)] == [10_000, 333, 100]
    monkeypatch.setattr("agentworld.studies.rounds.limit_public_events", lambda _: 20)
    model = Scripted({("bob", 1): say("news", 25), ("ada", 1): say("secret", 25, to="bob")})
    assert replace(study, rounds=2).run(tmp_path, model).omitted_events == 5
    assert [number for number in range(25) if f'"news-{number}"' in model.seen["ada", 2]] == [*range(5, 25)]
    assert "5 older public events were skipped" in model.seen["ada", 2]
    assert model.seen["bob", 2].count("secret-") == 25
    assert "5 events were left out" in capsys.readouterr().err


def test_a_model_is_told_why_its_answer_did_nothing(study, tmp_path):
    model = Scripted({("ada", 1): "Let me think.", ("bob", 1): call("look")})
    with pytest.warns(UserWarning, match="scripted"):
        study.run(tmp_path, model)
    assert model.seen["ada", 2].startswith("Your last answer could not be read")
    assert "could not be read" not in model.seen["ada", 3]
    assert "unknown tool look; available tools: read, speak" in model.seen["bob", 2]


def test_a_repaired_rule_keeps_the_answers_in_a_resume_and_in_a_branch(study, tmp_path):
    script = {("ada", 2): say("typo")}
    with pytest.raises(RuleFailed):
        study.run(tmp_path / "run", Scripted(script))
    assert {turn.answer[:2]: turn.outcome for turn in read_current_run(tmp_path / "run")}[2, "ada"] is None
    repaired, model = with_parameters(study, STRICT=True), Scripted(name="other")
    repaired.branch(tmp_path / "run", tmp_path / "branch", model, from_round=3)
    assert model.rounds == [3, 3]
    repaired.run(tmp_path / "run", model := Scripted())
    assert model.rounds == [3, 3]
    assert [turn.outcome for turn in read_current_run(tmp_path / "run")].count("refused") == 1
    repaired.rerun(tmp_path / "run")


def test_a_rerun_compares_the_root_although_the_questions_are_the_same(study, recorded):
    changed, model = with_parameters(study, STRICT=True), Scripted()
    with pytest.raises(StudyDiffers, match=r"the run ended with .* their parameters.*resume the study"):
        changed.rerun(recorded)
    assert changed.run(recorded, model).world.state_root == changed.rerun(recorded).world.state_root
    assert not model.seen


def test_replaced_answers_are_paid_for_and_are_valid_when_their_questions_return(study, original, recorded, capsys):
    changed, model = with_parameters(study, LOUD_FROM=3), Scripted({("ada", 3): say("other")})
    with pytest.raises(StudyDiffers, match=r"prompt has changed for \w+ in round 3"):
        changed.rerun(recorded)
    assert changed.run(recorded, model).tokens == original.tokens * 8 // 6
    assert model.rounds == [3, 3]
    assert capsys.readouterr().err.count("asking again, because the prompt has changed") == 1
    assert str([turn.calls for turn in read_current_run(recorded)]).count("'other'") == 1
    assert study.run(recorded, model := Scripted()).world.state_root == original.world.state_root
    assert (model.seen, study.rerun(recorded).rounds) == ({}, 3)
    assert read_current_run(recorded) == read_current_run(study.rules.parent / "run")


@pytest.mark.parametrize(
    ("fields", "identity", "notice"),
    [
        ({"settings": {"temperature": 1}}, {}, "the settings have changed"),
        ({}, {"name": "large"}, "the model has changed"),
        ({}, {"settings": {"top_k": 3}}, "the model has changed"),
    ],
)
def test_the_model_and_the_settings_are_part_of_a_question(study, recorded, capsys, fields, identity, notice):
    replace(study, **fields).run(recorded, model := Scripted(**identity))
    assert len(model.seen) == 6
    assert notice in capsys.readouterr().err


def test_a_study_that_now_ends_earlier_keeps_its_later_answers(study, original, recorded):
    short = replace(study, until=lambda world: world.steps == 1)
    assert short.run(recorded, Scripted()).rounds == short.rerun(recorded).rounds == 1
    assert len(read_current_run(recorded)) == 2
    assert study.run(recorded, model := Scripted()).world.state_root == original.world.state_root
    assert not model.seen


def test_a_change_resumes_from_a_crash_in_any_of_its_lines(study, recorded):
    path, changed = recorded / "answers.log", with_parameters(study, LOUD_FROM=3)
    before = path.read_bytes()
    with pytest.raises(StudyStopped, match="is used up"):
        changed.run(recorded, Scripted(), token_budget=1)
    with pytest.raises(StudyStopped, match="matches up to that point"):
        changed.rerun(recorded)
    path.write_bytes(before)
    state_root, turns = changed.run(recorded, Scripted()).world.state_root, read_current_run(recorded)
    added = path.read_bytes().removeprefix(before).splitlines(keepends=True)
    for count, line in enumerate(added[:6]):
        path.write_bytes(b"".join([before, *added[:count], line[:9]]))
        assert changed.run(recorded, model := Scripted()).world.state_root == state_root
        assert len(model.seen) == 2 - sum(line.startswith(b'{"answer"') for line in added[:count])
        assert read_current_run(recorded) == turns


def test_a_branch_follows_its_source_until_an_agent_observes_something_else(study, recorded, tmp_path):
    quiet = replace(study, prompt=lambda turn: label(turn) if turn.agent == "ada" else None)
    quiet.branch(recorded, tmp_path / "quiet", model := Scripted(), from_round=3)
    assert ([*model.seen], len(read_current_run(tmp_path / "quiet"))) == ([("ada", 3)], 5)
    replace(study, rounds=4).branch(tmp_path / "quiet", tmp_path / "longer", model := Scripted(), from_round=4)
    assert (model.rounds, len(read_current_run(tmp_path / "longer"))) == ([4, 4], 7)
    loud, model = with_parameters(study, LOUD_FROM=1), Scripted()
    for _ in range(2):
        loud.branch(recorded, tmp_path / "loud", model := Scripted(), from_round=3)
        assert {turn.answer.round for turn in read_current_run(tmp_path / "loud") if "!" in str(turn.answer)} == {2, 3}
    assert (model.seen, loud.rerun(tmp_path / "loud").rounds) == ({}, 3)
    with pytest.raises(InvalidField, match="not empty"):
        study.branch(tmp_path / "quiet", recorded, model, from_round=1)
