"""The checks notice a break, and the list must name exactly the failures."""

import pytest

import agentworld.world
from tests.previous_release import command_lines, python_names
from tests.previous_release.sessions import SESSIONS
from tests.previous_release.terminal import matches, open_terminal
from tests.previous_release.verdicts import Example, find_stale_entries, judge, parse_breaks

WORKS = Example("works", ("a.md#1",), lambda _: None)
BROKEN = Example("broken", ("a.md#2",), lambda _: 1 / 0)
CHANGELOG = """\
# Changelog
## 0.7.0
## Breaking changes
### `head` is removed
```sh
### a comment
```
## Added
### A feature
"""


def list_failed(examples, context=None):
    return [fault.partition(" no longer works")[0].strip("'\"") for fault in judge(examples, context, {})]


def test_a_listed_failure_is_accepted():
    assert judge([WORKS, BROKEN], None, {"broken": "Heading"}) == []


def test_an_unlisted_failure_is_reported_with_its_place_and_cause():
    (fault,) = judge([BROKEN, WORKS], None, {})
    assert all(text in fault for text in ("'broken' no longer works", "a.md#2", "ZeroDivisionError"))


def test_a_listed_example_that_works_is_reported_also_after_a_failure():
    (fault,) = judge([BROKEN, WORKS], None, {"broken": "Heading", "works": "Heading"})
    assert "'works' works. Remove it" in fault


def test_a_failed_preparation_cannot_pass_as_a_listed_failure():
    (fault,) = judge([Example(None, (), BROKEN.attempt), BROKEN], None, {"broken": "Heading"})
    assert "A preparation has failed" in fault


@pytest.mark.parametrize(
    ("example", "heading", "fault"),
    [
        ("broken", "`head` is removed", None),
        ("misspelled", "`head` is removed", "is not an example"),
        ("broken", "Unknown", "lacks `### Unknown`"),
        ("broken", "A feature", "lacks `### A feature`"),
        ("broken", "a comment", "lacks `### a comment`"),
    ],
)
def test_an_entry_needs_an_example_and_a_heading_among_the_breaks(example, heading, fault):
    faults = find_stale_entries(parse_breaks(f'["{heading}"]\nexamples = ["{example}"]'), ["broken"], CHANGELOG)
    assert [fault in text for text in faults] == ([True] if fault else [])


@pytest.mark.parametrize(
    "text",
    ["[A]", "[A]\nexamples = []", "A = 1", '[A]\nexamples = ["x"]\nnote = 1', '[A]\nexamples = ["x", "x"]'],
)
def test_a_malformed_list_is_refused(text):
    with pytest.raises(ValueError, match=r"breaks\.toml"):
        parse_breaks(text)


@pytest.mark.parametrize(
    ("output", "expected"),
    [("ok;  returned 97\nnew\nend", True), ("ok; returned 970\nend", False), ("end\nok; returned 97", False)],
)
def test_an_output_needs_the_shown_lines_in_their_order(output, expected):
    assert matches("… returned 97\nend\n", output) == expected


@pytest.mark.parametrize(
    ("method", "failed"),
    [
        (lambda self, module_id, height=0, added=0: None, []),
        (lambda self, module_id, height=0, *, added: None, ["call agentworld.world.World.module_state"]),
        (lambda self, renamed=0, height=0: None, ["parameter agentworld.world.World.module_state(module_id)"]),
        (
            lambda self, other=0, height=0, *, module_id: None,
            ["parameter agentworld.world.World.module_state(module_id)"],
        ),
        (
            lambda self, other=0, height=0, module_id=0: None,
            ["parameter agentworld.world.World.module_state(module_id)"],
        ),
    ],
    ids=["optional", "required", "renamed", "keyword-only", "moved"],
)
def test_a_changed_signature_is_noticed(method, failed, monkeypatch):
    monkeypatch.setattr(agentworld.world.World, "module_state", method)
    assert list_failed(item for item in python_names.list_examples() if "World.module_state" in item.id) == failed


def test_a_removed_name_is_noticed(monkeypatch):
    monkeypatch.delattr(agentworld, "every_beat")
    failed = list_failed(item for item in python_names.list_examples() if "every_beat" in item.id)
    assert {"import agentworld.every_beat", "name agentworld.every_beat"} <= set(failed)


@pytest.mark.parametrize(
    "line",
    [
        "agentworld gone",
        "agentworld inspect gone",
        "agentworld status --gone",
        "agentworld status --output gone",
        "agentworld inspect block",
        "agentworld inspect block 1 2",
        "kubectl agentworld status --gone",
    ],
)
def test_a_command_line_that_does_not_parse_is_noticed(line):
    assert list_failed([Example(line, (), lambda _: command_lines.check_line(line.split()))]) == [line]


def test_a_forked_program_has_its_own_streams_exit_code_and_signals(tmp_path):
    with open_terminal(tmp_path) as terminal:
        terminal.run("echo ada | python -c 'print(input().upper())' | tr D V", "AVA")
        terminal.run("python -c '1 / 0' || echo code $?", "ZeroDivisionError\ncode 1")
        terminal.run("agentworld gone || echo code $?", "code 2")
        terminal.start("""python -c 'import time; print("waiting"); time.sleep(600)'""", "waiting")
        terminal.jobs[0].stop()
        assert "KeyboardInterrupt" in terminal.jobs[0].read()


def test_a_changed_result_fails_only_its_own_example(tmp_path):
    save_rules, simulate = SESSIONS["experiments"].steps[:2]
    with open_terminal(tmp_path) as terminal:
        save_rules.attempt(terminal)
        assert list_failed([simulate], terminal) == []
        terminal.write(
            "planted/sitecustomize.py",
            "from agentworld.world import World\nWorld.module_state = lambda *_: {'stock': 1012}\n",
        )
        terminal.environment["PYTHONPATH"] = str(terminal.directory / "planted")
        assert list_failed([simulate], terminal) == ["run docs/guides/experiments.md#2"]
