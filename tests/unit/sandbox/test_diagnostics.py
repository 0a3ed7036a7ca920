"""The text of a failed rule, breakpoints, and the build's checks of event kinds."""

import bdb
import sys

import pytest

from agentworld.native import NativeScript
from agentworld.values import reading
from agentworld.world import World
from agentworld_core.codec import encode_value
from agentworld_core.errors import InvalidField
from agentworld_core.world.modules.sandbox import CallFailed
from agentworld_core.world.modules.state_reader import StateReader
from agentworld_core.world.state import StateDraft
from agentworld_core.world.tree import Tree
from agentworld_sandbox import scripts

BANK = """\
from agentworld import agent, on, rows
import shares

def check(key):
    return [shares.divide(rows("accounts").get(key)) for _ in "x"]

def descend(depth):
    return descend(depth - 1) if depth else shares.divide(None)

@on("bank.stack")
def stack(state, action):
    rows("accounts").get("first")
    return check("a/17")

@on("bank.other")
def other(state, action):
    rows("offers", "market").get("tea")
    len(rows("accounts"))
    raise ValueError(agent("nobody"), 1) if agent("nobody") else ValueError("two\\nlines")

@on("bank.deep")
def deep(state, action):
    descend(100)

@on("bank.long")
def long(state, action):
    rows("accounts").get("k" * 80)
    shares.fail(action.payload["text"] * 1000)

@on("bank.full")
def full(state, action):
    chain = None
    for size in (10**6, 10**4, 100, 20):
        try:
            while True:
                chain = (chain, bytearray(size))
        except MemoryError:
            pass
    while True:
        chain = (chain, 1)
"""
SHARES = """\
def divide(row):
    raise LookupError("no row")

def fail(text):
    raise ValueError(text)
"""


@pytest.fixture(scope="module")
def failure_of(tmp_path_factory):
    """Return a function that gives the text of a failure, after checking that the host interpreter gives the same."""
    folder = tmp_path_factory.mktemp("bank")
    (folder / "bank.py").write_text(BANK)
    (folder / "shares.py").write_text(SHARES)
    memory, _ = scripts.run("bank", scripts.collect_files("bank", "bank.py", BANK.encode(), folder))
    native = NativeScript(folder / "bank.py")
    world = StateReader(StateDraft(Tree.empty()))

    def run(kind, *, compare=True, **payload):
        action = {"action_id": "0" * 64, "actor_id": "ada", "kind": kind, "payload": payload}
        given = {"ctx": {"module_id": "bank"}, "state": b"", "action": action}
        with pytest.raises(CallFailed) as failed:
            scripts.call(memory, encode_value({**given, "action": encode_value(action)}), world, fuel=10**8)
        if compare:
            with reading(world):
                with pytest.raises((LookupError, ValueError)) as raised:
                    native.call(given)
                assert native.explain(raised.value) == failed.value.text
        return failed.value.text

    return run


def test_a_failure_text_contains_the_call_stack_and_the_last_row_read(failure_of):
    assert failure_of("bank.stack") == (
        'File "shares.py", line 2, in divide: LookupError: no row '
        "(called from bank.py:5 in check, bank.py:13 in stack; last row read: rows('accounts')['a/17'])"
    )
    assert failure_of("bank.other").endswith("ValueError: two: lines (last row read: rows('offers', 'market')['tea'])")


def test_a_truncated_failure_text_keeps_the_line_the_rule_and_the_row(failure_of):
    deep = failure_of("bank.deep")
    assert deep.startswith('File "shares.py", line 2, in divide: LookupError: no row (called from bank.py:8 in descend')
    assert deep.endswith(", ..., bank.py:23 in deep)")
    assert len(deep) <= 256
    for character in "x\N{DROPLET}":
        text = failure_of("bank.long", text=character)
        assert text.startswith(f'File "shares.py", line 5, in fail: ValueError: {character * 10}')
        assert "... (called from bank.py:28 in long; last row read: rows('accounts')['kkk" in text
        assert len(text) <= 256


def test_a_rule_that_exhausts_its_memory_still_reports_a_memory_error(failure_of, monkeypatch):
    monkeypatch.setattr(scripts, "scaled", lambda size, _fuel: size)  # or the memory would grow with the fuel
    assert "MemoryError" in failure_of("bank.full", compare=False)


STOPS = b"from agentworld import on\n@on('a.b')\ndef rule(state, action):\n    breakpoint()\n    return 7\n"


def test_breakpoint_works_in_the_host_interpreter_and_is_rejected_by_the_build(tmp_path, monkeypatch):
    (tmp_path / "stops.py").write_bytes(STOPS)
    stops = []
    monkeypatch.setattr(sys, "breakpointhook", lambda: stops.append(sys._getframe(1).f_code.co_name))
    world = World(tmp_path / "stops.py", native=True)
    assert world.agent("ada").act("a.b").results == {"stops": 7}
    assert stops == ["rule"]
    world.export(tmp_path / "run.tar")  # which replays the run in the sandbox

    def quit_debugger():
        raise bdb.BdbQuit

    monkeypatch.setattr(sys, "breakpointhook", quit_debugger)
    with pytest.raises(bdb.BdbQuit):
        world.agent("ada").act("a.b")
    with pytest.raises(InvalidField, match=r"line 4: breakpoint\(\) .*native=True"):
        World(tmp_path / "stops.py")


def check_script(imports, statement):
    source = f"{imports}\nKIND = 'wealth_beat.step'\ndef rule(name):\n    {statement}\n"
    scripts.collect_files("x", "x.py", source.encode(), None)


@pytest.mark.parametrize(
    ("imports", "statement", "kind"),
    [
        pytest.param("from agentworld import emit", "emit('wealth_beat.step')", "wealth_beat.step", id="underscore"),
        pytest.param("from agentworld import *", "emit('Lake.Caught')", "Lake.Caught", id="upper-case"),
        pytest.param("import agentworld as aw", "aw.emit('a.b.c.d.e')", "a.b.c.d.e", id="five-words"),
        pytest.param("from agentworld import emit as say", "say(KIND)", "wealth_beat.step", id="constant"),
        pytest.param("from agentworld import emit", "emit(f'wealth_beat.{name}')", "wealth_beat", id="f-string"),
        pytest.param("from agentworld import emit", "emit('agent.died')", "agent.died", id="reserved"),
    ],
)
def test_the_build_rejects_a_kind_that_cannot_be_emitted(imports, statement, kind, text_snapshot):
    with pytest.raises(InvalidField, match=f"line 4: .*{kind}") as caught:
        check_script(imports, statement)
    assert str(caught.value) == text_snapshot


@pytest.mark.parametrize(
    ("imports", "statement"),
    [
        ("from agentworld import emit", "emit('wealth.beat_step'); emit(name); emit(f'{name}_done')"),
        ("from agentworld import emit", "KIND = 'a.b'; emit(KIND)"),
        ("from agentworld import *", "emit = print; emit('Any text')"),
    ],
)
def test_the_build_accepts_kinds_that_may_be_valid(imports, statement):
    check_script(imports, statement)


def test_the_build_warns_of_a_rule_for_the_scripts_own_event(text_snapshot):
    source = "from agentworld import *\n@on_event({})\ndef rule(state, event):\n    emit('lake.caught')\n"
    for arguments in ("'lake.caught'", "'lake.*'"):
        with pytest.warns(UserWarning, match=r"lake\.caught.*from_others=True") as caught:
            scripts.build_script("lake.py", source.format(arguments).encode())
        assert str(caught[0].message) == text_snapshot
        assert (caught[0].filename, caught[0].lineno) == ("lake.py", 2)
    for arguments in ("'lake.caught', from_others=True", "'*'", "'pond.caught'"):
        scripts.build_script("lake.py", source.format(arguments).encode())  # a warning would be an error here
