"""Reading the turns of a study, with `read_turns` and with `agentworld transcripts`."""

import json
import shutil
from dataclasses import replace

import pytest
from typer.testing import CliRunner

from agentworld.studies import Study, StudyStopped, read_turns
from agentworld.studies.turns import read_reasoning, split_messages
from agentworld.world import RuleFailed
from agentworld_cli.app import app
from agentworld_cli.output import console
from agentworld_core.errors import InvalidField
from tests.archives import extract
from tests.compat.conftest import RELEASE_5
from tests.model_api import completion
from tests.readme import ROOT, code_block, transcript

pytestmark = pytest.mark.quick


RULES = """
from agentworld import on, start
start({"total": 0})

@on("sum.add")
def add(state, action, number: int):
    state["total"] += 12 // number
    return state["total"]
"""
THOUGHTS = "Hm.\x1b[2J\r\nRound 9, eve\ud800"
PARTIAL = "is running or was stopped"


def adding(number):
    async def model(_request):
        call = {"tool": "sum_add", "arguments": {"number": number}}
        return completion(json.dumps({"call": call}), reasoning_content=THOUGHTS)

    model.name = f"adds-{number}"
    return model


def skip_bob_in_round_two(turn):
    return None if (turn.agent, turn.round) == ("bob", 2) else turn.observation


def show(*words):
    return CliRunner().invoke(app, ["transcripts", *map(str, words)])


def columns(rows, *names):
    return [tuple(row[name] for name in names) for row in rows]


@pytest.fixture(scope="module")
def study(tmp_path_factory):
    rules = tmp_path_factory.mktemp("rules") / "sum.py"
    rules.write_text(RULES)
    return Study(rules, ["ada", "bob"], prompt=skip_bob_in_round_two, tools=["sum_add"], rounds=3, take_turns=True)


@pytest.fixture(scope="module")
def finished(study):
    study.run(study.rules.parent / "run", adding(4))
    return study.rules.parent / "run"


def test_each_turn_is_a_row_in_the_order_of_play_and_only_the_journal_is_needed(finished, tmp_path):
    shutil.copy(finished / "answers.log", tmp_path)
    rows = read_turns(str(tmp_path))
    assert [row["round"] for row in rows] == [1, 1, 2, 3, 3]
    assert [row["result"].split()[-1] for row in rows] == ["3", "6", "9", "12", "15"]
    row = rows[2]
    assert row == {
        "round": 2,
        "agent": "ada",
        "model": "adds-4",
        "prompt": row["messages"][1]["content"],
        "reasoning": THOUGHTS,
        "answer": json.dumps({"call": row["call"]}),
        "call": {"tool": "sum_add", "arguments": {"number": 4}},
        "result": row["result"],
        "outcome": "acted",
        "error": None,
        "input_tokens": 300,
        "output_tokens": 20,
        "messages": row["messages"],
        "finished": True,
    }


@pytest.mark.slow
def test_a_running_or_stopped_study_is_not_presented_as_whole(study, tmp_path):
    counts = []

    async def reading(request):
        with pytest.warns(UserWarning, match=PARTIAL):
            counts.append(len(read_turns(tmp_path)))
        return await adding(4)(request)

    reading.name = "reading"
    with pytest.raises(StudyStopped):
        study.run(tmp_path, reading, token_budget=600)
    with pytest.warns(UserWarning, match=PARTIAL):
        assert columns(read_turns(tmp_path), "outcome", "finished") == [("acted", False)] * 2
    assert counts == [0, 1]
    assert PARTIAL in show(tmp_path, "--round", 1).stderr


@pytest.mark.slow
def test_the_answer_that_broke_a_rule_is_shown_and_replaced_answers_are_not(study, finished, tmp_path):
    with pytest.raises(RuleFailed):
        study.branch(finished, tmp_path / "run", adding(0), from_round=2)
    with pytest.warns(UserWarning, match=PARTIAL):
        rows = read_turns(tmp_path / "run")
    assert columns(rows, "model", "outcome") == [("adds-4", "acted"), ("adds-4", "acted"), ("adds-0", None)]
    assert columns(rows[2:], "call", "result") == [({"tool": "sum_add", "arguments": {"number": 0}}, None)]

    for name, divisor in (("first", "(number or 1)"), ("second", "(number or 2)")):
        (tmp_path / name).mkdir()
        (tmp_path / name / "sum.py").write_text(RULES.replace("// number", f"// {divisor}"))
        replace(study, rules=tmp_path / name / "sum.py").run(tmp_path / "run", adding(0))
    assert [row["result"].split()[-1] for row in read_turns(tmp_path / "run")] == ["3", "6", "12", "18", "24"]


def test_the_studies_of_release_0_4_0_are_read(tmp_path):
    extract(RELEASE_5 / "studies.tar.xz", tmp_path)
    rows = read_turns(tmp_path / "finished")
    assert columns(rows, "round", "outcome", "input_tokens") == [(1, "acted", 100)] * 3 + [(2, "acted", 100)] * 3
    assert [row["result"] for row in rows[:2]] == ["Committed in block 3.", "Committed in block 4."]
    with pytest.warns(UserWarning, match="its 4 turns are not the whole run"):
        interrupted = read_turns(tmp_path / "interrupted")
    assert columns(interrupted, "call", "result") == [*columns(rows[:3], "call", "result"), (rows[3]["call"], None)]

    transcript = tmp_path / "finished/ada.jsonl"  # a budget has stopped the study after Ada's next look
    transcript.write_text(transcript.read_text() + '{"tool": "look", "arguments": {}, "answer": ""}\n')
    with pytest.warns(UserWarning, match=PARTIAL):
        read_turns(tmp_path / "finished")


def test_a_study_of_release_0_3_0_is_read(tmp_path):
    extract(ROOT / "tests/compat/study-0.3.0.tar.xz", tmp_path)
    rows = read_turns(tmp_path)
    assert [row["round"] for row in rows] == [1] * 5 + [2] * 5 + [3] * 5
    assert columns([row for row in rows if row["agent"] == "di"][:2], "outcome", "call", "input_tokens", "error") == [
        ("timeout", None, None, "no answer within 2 seconds"),
        ("acted", {"tool": "fishery_ask", "arguments": {"month": 2, "tons": 5}}, 300, None),
    ]
    transcript = tmp_path / "eve.jsonl"
    transcript.write_text("".join(transcript.read_text().splitlines(keepends=True)[:-1]))
    with pytest.warns(UserWarning, match="its 14 turns"):
        read_turns(tmp_path)


def test_a_directory_without_a_study_is_refused(tmp_path):
    with pytest.raises(InvalidField, match=r"has neither answers\.log nor transcripts"):
        read_turns(tmp_path)
    with pytest.raises(InvalidField, match="cannot be read"):
        read_turns(tmp_path / "typo")


@pytest.mark.parametrize(
    "response",
    [
        completion("{}", reasoning="why", reasoning_details=[{"type": "reasoning.text", "text": "why"}]),
        completion("{}", reasoning_details=[{"type": "reasoning.encrypted", "data": "x"}, {"summary": "why"}]),
        completion("{}", reasoning_content="", thinking_blocks=[{"thinking": "why", "signature": "x"}]),
        completion([{"type": "thinking", "thinking": [{"type": "text", "text": "why"}]}, {"text": "{}"}]),
        completion("<think>why", "length"),
        "<think>\nwhy\n</think>{}",
        "why</think>{}",
        '<think>why</think>{"call": {"tool": "say", "arguments": {"text": "</think>"}}}',
    ],
)
def test_reasoning_is_found_in_fields_parts_and_tags(response):
    assert read_reasoning(response) == "why"


def test_the_prompt_is_the_text_after_the_history():
    roles = ("system", "user", "assistant", "user", "user", "assistant")
    messages = [{"role": role, "content": [{"type": "text", "text": str(index)}]} for index, role in enumerate(roles)]
    assert split_messages(messages) == ("0", 2, "3\n4\n5")


def test_the_command_shows_the_selected_turns_and_a_model_cannot_forge_a_line(finished, monkeypatch):
    text = show(finished, "--agent", "bob").stdout
    assert [line for line in text.splitlines() if line[:1].strip()] == [
        f"Round {number}, bob, adds-4, acted, 300 + 20 tokens" for number in (1, 3)
    ]
    assert "  Reasoning  Hm.\\x1b[2J\n             Round 9, eve\\ud800\n  Call       sum_add {" in text
    assert [text.count(f"\n  {label} ") for label in ("System", "Prompt", "Answer", "Result")] == [1, 2, 0, 2]
    document = json.loads(show(finished / "ada.jsonl", "--round", 3, "-ojson").stdout)
    assert columns(document["turns"], "round", "agent") == [(3, "ada")]

    monkeypatch.setattr(type(console), "is_terminal", True)
    monkeypatch.setattr(console, "_width", 60)
    assert max(map(len, show(finished, "--round", 1).stdout.splitlines())) <= 60


@pytest.mark.parametrize(
    ("words", "status", "message"),
    [
        (["--agent", "cy"], 1, "choose one of ada, bob"),
        (["--round", 0], 1, "choose one of 1-3"),
        (["--round", 2, "--agent", "bob"], 1, "choose one of 1, 3"),
        (["--round", 2, "--source", "world.tar"], 2, "only show turns"),
    ],
)
def test_the_command_lists_the_known_agents_or_rounds(finished, words, status, message):
    result = show(finished, *words)
    assert (result.exit_code, message in result.stderr) == (status, True)


def test_in_a_servers_transcript_a_call_without_a_note_is_a_turn_of_its_own(tmp_path):
    look = {"height": 1, "tool": "look", "arguments": {}, "answer": "You see a lake."}
    lines = [
        {"object": "record-1", "agent": "ada", "key_scope": "scope", "model": "small"},
        look,
        {"height": 1, "tool": "swim", "arguments": {}, "answer": "Queued.", "failure": "paused"},
        {"height": 2, "queued": "swim", "answer": "Committed.", "action": {}},
        {"note": {"messages": "Go.", "answer": {"text": "Done."}}},
        {"note": {"error": "no answer", "failure": "timeout"}},
        *[look | {"height": 2}] * 2,
    ]
    (tmp_path / "ada.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines))
    assert columns(read_turns(tmp_path), "prompt", "result", "outcome") == [
        ("Go.", "You see a lake.\nCommitted.", "acted"),
        (None, None, "timeout"),
        *[(None, "You see a lake.", "abstained")] * 2,
    ]
    assert "  Call       look {}\n             swim {}\n" in show(tmp_path, "--agent", "ada").stdout
    assert "so use --agent" in show(tmp_path, "--round", 1).stderr


@pytest.mark.slow
def test_the_examples_of_the_guide_run(tmp_path, monkeypatch, capsys):
    pytest.importorskip("pandas", reason="needs pandas, which has no build for this Python version")
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    monkeypatch.chdir(tmp_path)
    page = "docs/guides/llm-agents.md"
    for heading in ("Let agents talk", "Read the turns"):
        exec(code_block(heading, "python", page=page), {})
    assert capsys.readouterr().out == code_block("Read the turns", "text", page=page)
    ((command, output),) = transcript("Read the turns", page=page)
    shown = show(*command.split()[2:]).stdout
    assert all(part.strip() in shown for part in output.split("…"))
