"""A build refuses or warns of rules that are silently wrong, and is quiet about correct ones."""

import json
import re
import runpy
import warnings
from pathlib import Path

import pytest

import agentworld
from agentworld.modules import ACCEPTS_MISTAKES
from agentworld.testing import call
from agentworld.world import World
from agentworld_client.scripts.build_warnings import MAX_WARNING_LENGTH, MAX_WARNINGS, BuildWarning, limit_warnings
from agentworld_control.modules.build import BuildFailed, build_arguments, decode_build_output
from agentworld_core.errors import InvalidField
from agentworld_sandbox.scripts import build_script
from tests.unit.cli.test_cli import invoke

HEADER = 'from agentworld import *\nstart({"fee": 200, "shelves": [{"size": 1}]}); BEAT = "step.beat"\n'


def rule(decorator, body="pass", parameters="state, trigger"):
    return f"@{decorator}\ndef rule({parameters}):\n    {body}\n"


def migration(body, arguments='"m"'):
    return rule(f"migration({arguments})", body, "state")


def findings_of(source, beside=None, *, header=HEADER):
    """Return the errors or else the warnings of a build, as ``FILE:LINE: error: TEXT`` and ``FILE:LINE: TEXT``."""
    found = []
    try:
        build_script("shop.py", (header + source).encode(), beside=beside, report=found.extend)
    except InvalidField as error:
        return re.sub(r'File "(.*?)", line (\d+):', r"\1:\2: error:", str(error), count=1).split("\nFile ")
    return [str(warning) for warning in found]


def findings_in(file, source, folder):
    """Put the rules into the script itself, a file next to it, or a file in a package."""
    if file == "shop.py":
        return findings_of(source)
    (folder / file).parent.mkdir(exist_ok=True)
    (folder / file).write_text(HEADER + source)
    return findings_of(f"import {file.removesuffix('.py').replace('/', '.')}\n", folder, header="")


BUY = rule('on("shop.buy")', 'emit("shop.sold")')
SKIPPED = migration('state.pop("old")', '"skipped", in_new_worlds=False')
SCRIPT_OR_PACKAGE = pytest.mark.parametrize("file", ["shop.py", "market/trading.py"])


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        (migration('state["fee"] *= 100'), r"4: error: .*state\['fee'\] from 200 to 20000.*in_new_worlds=False"),
        (migration('state["new"] = state.pop("old")'), "4: error: .*fails.*line 5.*KeyError"),
        (migration('refuse("no")'), "4: error: .*fails"),
        (migration('del state["shelves"][0]["size"]'), r"4: error: .*removes state\['shelves'\]\[0\]\['size'\]"),
        (SKIPPED + migration('state["fee"] += 1; return True'), "7: error: .*from 200 to"),
        (rule("on(BEAT)"), r"3: error: .*any agent.*@on_event\('step.beat'\) or @every_beat"),
        (rule('on("step.*")'), "3: @on.*any agent"),
        (rule('on("agent." + "left")'), r"3: error: .*@on_event\('agent.left'\)"),
        (rule('on("agent.joined")'), r"3: error: .*@on_event\('agent.registered'\)"),
        (rule('on_event("agent.joined")'), "3: error: .*mean agent.registered"),
        (rule('on_event("agent.leave")'), r"3: error: .*mean agent.left.*@on\('agent.leave'\)"),
        (BUY + rule('on("shop.sold")'), "6: @on.*call the function where"),
        (BUY + rule('on("shop.sold")', parameters="state, event"), "6: error: .*call the function where"),
        (BUY + rule('on_event("shop.buy")'), r"6: @on.*@on\('shop.buy'\)"),
        (BUY + rule('on_event("shop.b*")'), "6: @on.*not events"),
        (rule('on_event("till.pay")', "return trigger.actor"), "3: error: .*not events"),
    ],
)
@SCRIPT_OR_PACKAGE
def test_a_mistake_is_reported_at_its_line(source, expected, file, tmp_path):
    (warning,) = findings_in(file, source, tmp_path)
    assert re.match(f"{file}:{expected}", warning)


@pytest.mark.parametrize(("source", "line"), [(migration('refuse("no")'), 4), (rule("on(BEAT)"), 3)])
def test_a_mistake_is_traced_to_a_file_beside_the_script(source, line, tmp_path):
    (warning,) = findings_in("trading.py", source, tmp_path)
    assert warning.startswith(f"trading.py:{line}: ")


@pytest.mark.parametrize(
    "source",
    [
        SKIPPED + migration('state.setdefault("fee", 1); state["shelves"][0]["color"] = "red"'),
        migration('state["fee"] *= 100', '"m", in_new_worlds=True') + migration('assert state["fee"] > 200', '"n"'),
        migration('state["a"] = rows("t")["a"] = 1')
        + migration('state["a"] += rows("t")["a"] // len(rows("t"))', '"n"'),
        migration("while True: pass"),
        "".join(rule(f'on("{kind}")') for kind in ("agent.*", "agent.join", "agent.leave", "s*", "action.*")),
        BUY + rule('on("shop.*")') + rule('on("shop.sold")', 'state["by"] = trigger.actor'),
        BUY + rule('on_event("shop.buy", from_others=True)'),
        rule('on("shop.ring")', "ring()") + 'def ring():\n    emit("shop.ring")\n',
    ],
)
@SCRIPT_OR_PACKAGE
def test_no_warning_is_given_without_evidence_of_a_mistake(source, file, tmp_path):
    assert findings_in(file, source, tmp_path) == []


@pytest.mark.parametrize(
    ("file", "statement", "names"),
    [
        ("names.py", "import names", "names"),
        ("market/names.py", "import market.names", "market.names"),
        ("market/names.py", "from market import names", "names"),
        ("market/__init__.py", "import market as names", "names"),
    ],
)
def test_an_imported_constant_is_traced_to_its_rule(tmp_path, file, statement, names):
    (tmp_path / file).parent.mkdir(exist_ok=True)
    (tmp_path / file).write_text('LEFT = "agent.left"\nBUY = "shop.buy"\n')
    (warning,) = findings_of(f"{statement}\n" + rule(f"on({names}.BUY)") + rule(f"on({names}.LEFT)"), tmp_path)
    assert warning.startswith("shop.py:7: ")


def test_no_example_has_a_warning():
    files = (Path(__file__).parents[3] / "examples").rglob("*.py")
    scripts = [
        file for file in files if re.search(rb"^@(on|on_event|every_beat|view)\b", file.read_bytes(), re.MULTILINE)
    ]
    assert len(scripts) >= 10
    found = []
    for script in scripts:
        build_script(script.name, script.read_bytes(), beside=script.parent, report=found.extend)
    assert found == []


def test_warnings_are_bounded():
    found = limit_warnings(BuildWarning("a.py", line, "\x1b\n" * 5000 + "remedy") for line in range(100))
    assert (len(found), found[-1].message[:7]) == (MAX_WARNINGS, "85 more")
    assert re.fullmatch(r"[ .]+remedy", found[0].message)
    assert len(str(found[0])) <= MAX_WARNING_LENGTH


@pytest.fixture
def script(tmp_path):
    (tmp_path / "shop.py").write_text(
        HEADER + rule('on("step.*")') + "TAX = 1\nimport agentworld\nagentworld.start({'tax': TAX})\n"
    )
    return tmp_path / "shop.py"


def test_commands_report_warnings(script):
    (warning,) = decode_build_output(
        invoke(*build_arguments(str(script.parent), "shop.py", {})).output, "shop"
    ).warnings
    assert f"warning: {warning}" in invoke("module", "build", str(script)).stderr
    (item,) = json.loads(invoke("module", "build", str(script), "-o", "json").stdout)["warnings"]
    assert f"{item['path']}: {item['message']}" == warning


def test_every_test_is_warned_although_the_build_is_cached(script, monkeypatch):
    for options in ({"native": True}, {"native": True}, {"fast": True}, {"fast": True}, {"fast": True, "TAX": 2}):
        with pytest.warns(UserWarning, match="any agent"):
            World(script, **options)
    monkeypatch.setattr(agentworld, "script", agentworld.Script())
    function = runpy.run_path(str(script))["rule"]
    for _ in range(2):
        with warnings.catch_warnings(record=True, action="default") as caught:
            call(function, {})
            call(function, {})
        assert [(item.filename, item.lineno) for item in caught] == [("shop.py", 3)]


LOST = HEADER + rule('on("shop.buy")', 'state = {**state, "fee": 1}')


def test_a_certain_mistake_is_refused_wherever_a_script_is_built_or_run(script, monkeypatch):
    script.write_text(LOST)
    expected = 'File "shop.py", line 5: assigning to state .* change it in place'
    for options in ({}, {"native": True}, {"fast": True}, {"fast": True}):
        with pytest.raises(InvalidField, match=expected):
            World(script, **options)
    monkeypatch.setattr(agentworld, "script", agentworld.Script())
    with pytest.raises(InvalidField, match=expected):
        call(runpy.run_path(str(script))["rule"], {})
    with pytest.raises(BuildFailed, match=expected):
        decode_build_output(invoke(*build_arguments(str(script.parent), "shop.py", {})).output, "shop")


def test_rules_that_have_already_run_are_accepted_only_for_that_purpose(script):
    script.write_text(LOST)
    with ACCEPTS_MISTAKES.set(True):
        assert World(script, fast=True).agent("ada").act("shop.buy").ok
    with pytest.raises(InvalidField, match="assigning to state"):
        World(script, fast=True)


def test_a_fast_world_checks_a_migration_for_each_value_of_a_parameter(script):
    script.write_text(HEADER + "RATE = 1\n" + migration('state["fee"] *= RATE'))
    World(script, fast=True, RATE=1)
    with pytest.raises(InvalidField, match="from 200 to 20000"):
        World(script, fast=True, RATE=100)
