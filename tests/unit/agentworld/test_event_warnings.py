"""Warnings about events and kinds are issued when something is lost, and only then."""

from __future__ import annotations

import json

import pytest

from agentworld.world import World
from agentworld_client.description import described_by
from agentworld_core.world.modules.manifest import parse_manifest
from agentworld_sandbox import scripts
from agentworld_sandbox.scripts import build_script

pytestmark = pytest.mark.slow

RULE = """
from agentworld import on
{imports}

@on("lake.fish")
def fish(state, action):
    {call}
"""
RELAY = """
from agentworld import emit, on, on_event

@on("{own}.start")
def begin(state, action):
    emit("{own}.sent", left=action.payload["left"])

@on_event("{other}.sent")
def relay(state, event):
    if event.payload["left"]:
        emit("{own}.sent", left=event.payload["left"] - 1)
"""


@pytest.mark.parametrize(
    ("imports", "call"),
    [
        ("from agentworld import emit as tell", 'tell("lake.caught")'),
        ("from agentworld import emit\ntell = emit", 'tell("lake.caught")'),
        ("import agentworld as aw", 'aw.emit("lake.caught")'),
    ],
)
def test_an_event_of_an_aliased_emit_is_not_called_unknown(tmp_path, imports, call):
    (tmp_path / "lake.py").write_text(RULE.format(imports=imports, call=call))
    assert World([tmp_path / "lake.py"], native=True, strict=True).table("lake.caught") == []


def test_an_aliased_rows_makes_the_list_of_tables_incomplete():
    source = RULE.format(imports="from agentworld import rows as table", call='table("nets")["a"] = 1')
    code, manifest = build_script("lake.py", source.encode())
    description = described_by([(parse_manifest(manifest), code)])["modules"]["lake"]
    assert (description.get("more_rows"), description.get("more_events")) == (True, None)


def test_the_events_of_a_module_of_the_first_release_are_not_taken_for_complete(tmp_path, monkeypatch):
    """Version 0.1.0 did not note that a script computes kinds, and its modules have only the entry ``reduce``."""
    monkeypatch.setattr(scripts, "_described", lambda *_: b'{"events":{},"rows":[]}')
    source = RULE.format(imports="from agentworld import emit", call='emit("lake." + action.actor)')
    code, manifest = build_script("lake.py", source.encode())
    (tmp_path / "lake.wasm").write_bytes(code)
    (tmp_path / "lake.json").write_text(json.dumps({**manifest, "exports": ["reduce"]}))
    assert World([tmp_path / "lake.wasm"], strict=True).table("lake.ada") == []


def test_an_event_beyond_the_cascade_limit_is_reported(tmp_path):
    for own, other in (("ping", "pong"), ("pong", "ping")):
        (tmp_path / f"{own}.py").write_text(RELAY.format(own=own, other=other))
    ada = World([tmp_path / "ping.py", tmp_path / "pong.py"], native=True).agent("ada")
    ada.act("ping.start", left=7)
    with pytest.warns(UserWarning, match=r"ping\.sent was not delivered to pong.* 8 "):
        ada.act("ping.start", left=8)


@pytest.mark.parametrize("decorator", ['on("3d.walk")', 'on("3d.*")', 'on("my_town.walk")', 'on_event("3d" + ".seen")'])
def test_a_rule_for_an_impossible_kind_builds_with_a_warning(decorator):
    source = f"from agentworld import on, on_event\n\n@{decorator}\ndef walk(state, action):\n    pass\n"
    with pytest.warns(UserWarning, match="will never be called") as caught:
        build_script("town.py", source.encode())
    assert [(one.filename, one.lineno) for one in caught] == [("town.py", 1 if "+" in decorator else 3)]


def test_valid_patterns_build_without_a_warning():
    decorators = "".join(f'@on("{kind}")\n' for kind in ("*", "town.*", "town.w*", "a.b.c.*", "town.walk_3d"))
    build_script("town.py", f"from agentworld import on\n{decorators}def walk(state, action):\n    pass\n".encode())
