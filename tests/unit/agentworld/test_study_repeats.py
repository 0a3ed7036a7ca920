"""A study stores the history in its prompts once, and returns whole requests."""

import json
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from agentworld.studies import Study, journal, read_turns, repeats
from agentworld.studies.repeats import CHANGED, RequestNotes, Requests
from agentworld_core.errors import InvalidField
from tests.unit.agentworld.test_studies import RULES, Scripted

pytestmark = pytest.mark.quick


ROUNDS = 12
KEY = "sk-" + "a" * 24


def list_history(turn):
    return [message | {"content": message["content"] * 10} for message in turn.history]


def as_messages(turn):
    return [
        {"role": "system", "content": f"Round {turn.round}"},
        *list_history(turn),
        {"role": "user", "content": "Go"},
    ]


def as_text(turn):
    return f"Round {turn.round}: {json.dumps(list_history(turn))} Go"


@pytest.fixture(scope="module")
def study(tmp_path_factory):
    rules = tmp_path_factory.mktemp("rules") / "dice.py"
    rules.write_text(RULES)
    return Study(rules, ["ada"], prompt=as_messages, tools=["dice_roll"], rounds=ROUNDS)


def list_sent(model):
    return [request["messages"] for request in model.requests]


def list_read(directory):
    return [turn["messages"] for turn in read_turns(directory)]


@pytest.mark.slow
@pytest.mark.parametrize("prompt", [as_messages, as_text])
def test_a_history_is_stored_once_and_read_whole(study, prompt, tmp_path):
    study, run, model = replace(study, prompt=prompt), tmp_path / "run", Scripted()
    replace(study, rounds=ROUNDS - 1).run(run, model)
    root = study.run(run, model).world.state_root
    assert len(model.requests) == ROUNDS
    for name in ("answers.log", "ada.jsonl"):
        last = next(line for line in (run / name).read_text().splitlines()[::-1] if "response_format" in line)
        assert len(last) < len(json.dumps(model.requests[-1])) / 3
    assert study.rerun(run).world.state_root == root
    assert study.branch(run, tmp_path / "branch", Scripted(), from_round=ROUNDS).world.state_root == root
    assert list_read(run) == list_read(tmp_path / "branch") == list_sent(model)

    (run / "answers.log").unlink()
    assert list_read(run) == list_sent(model)
    transcript = run / "ada.jsonl"
    lines = transcript.read_text().splitlines(keepends=True)
    transcript.write_text("".join([lines[0], lines[-1]]))
    with pytest.raises(InvalidField, match=f"round {ROUNDS} that does not fit"):
        read_turns(run)


@pytest.mark.slow
def test_a_study_with_whole_requests_keeps_its_state_root_and_continues(study, tmp_path, monkeypatch):
    shorter, model = replace(study, rounds=ROUNDS - 1), Scripted()
    with monkeypatch.context() as patch:
        patch.setattr(journal, "FORMAT", 2)
        patch.setattr("agentworld.studies.answers.FORMAT", 2)
        patch.setattr(Requests, "shorten", lambda _, request: request)
        root = shorter.run(tmp_path, model).world.state_root
    assert shorter.rerun(tmp_path).world.state_root == shorter.run(tmp_path, model).world.state_root == root
    assert study.run(tmp_path, model).world.state_root == study.rerun(tmp_path).world.state_root
    assert (tmp_path / "ada.jsonl").read_text().count(CHANGED) == 1
    assert list_read(tmp_path) == list_sent(model)


PASSAGES = st.lists(st.sampled_from(["a", "b" * 300, "cd " * 1500, "é\n" * 2500]), max_size=4).map("".join)
MESSAGES = st.fixed_dictionaries({"content": PASSAGES | st.sampled_from([None, [[0, 1]]]), "role": st.just("user")})


@pytest.mark.slow
@settings(max_examples=30)
@given(st.lists(st.lists(MESSAGES, min_size=1, max_size=4), max_size=4))
def test_stored_requests_expand_to_equal_ones(prompts):
    writer, reader = Requests(), Requests()
    for messages in prompts:
        request = {"messages": messages, "seed": 1}
        stored = json.dumps(writer.shorten(request))
        writer.add(request)
        assert reader.add(json.loads(stored)) == request


def test_the_stored_form_stays_the_same_because_it_is_sealed():
    requests, text = Requests(), "".join(f"{number:04} " for number in range(1000))
    requests.add({"messages": [{"content": "1"}, {"content": text}, {"content": text + "?"}]})
    stored = requests.shorten({"messages": [{"content": "2"}, {"content": text}, {"content": f"!{text}"}]})
    assert stored == {CHANGED: [{"content": "2"}, [1, 2], [{"content": [f"!{text[:255]}", [255, 4863], text[4863:]]}]]}


@pytest.mark.parametrize("items", [[[0, 1], [0, 1]], [[0, 2]], [[-1, 1]], [[{"content": [[0, 2], [0, 2]]}]]])
def test_slices_that_overlap_or_lie_outside_are_refused(items):
    requests = Requests()
    requests.add({"messages": [{"content": "ab"}]})
    with pytest.raises(ValueError, match="outside of the previous request"):
        requests.add({CHANGED: items})


def test_only_new_or_edited_messages_are_searched_for_keys(monkeypatch):
    searched, build_note = [], repeats.build_note
    monkeypatch.setattr(repeats, "build_note", lambda note: searched.append([*note["messages"]]) or build_note(note))
    notes, messages = RequestNotes(), [{"content": KEY}, {"content": "plain"}, {"content": ["part"]}]
    notes.build({"messages": messages})
    messages[1]["content"] = f"now {KEY}"
    messages[2]["content"].append(KEY)
    contents = [message["content"] for message in notes.build({"messages": messages})["messages"]]
    assert contents == ["[redacted]", "now [redacted]", ["part", "[redacted]"]]
    assert searched == [["0", "1", "2"], ["1", "2"]]
