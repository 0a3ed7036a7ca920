"""Unknown kinds, unknown tables and undelivered events are reported, without false alarms."""

import json
from pathlib import Path

import pytest

from agentworld.modules import ScriptSource
from agentworld.subscriptions import find_idle_rules
from agentworld.world import World
from agentworld_client.description import described_by
from agentworld_core.errors import InvalidField, NotFound
from agentworld_core.world.modules.manifest import parse_manifest
from agentworld_sandbox import scripts
from agentworld_sandbox.scripts import build_script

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


@pytest.fixture
def create_lake(save_script):
    return lambda imports, call: World(save_script("lake.py", RULE.format(imports=imports, call=call)), native=True)


@pytest.mark.parametrize(
    ("imports", "call"),
    [
        ("from agentworld import emit as tell", 'tell("lake.caught")'),
        ("from agentworld import emit\ntell = emit", 'tell("lake.caught")'),
        ("import agentworld as aw", 'aw.emit("lake.caught")'),
    ],
)
def test_event_from_an_aliased_emit_is_not_reported_as_unknown(create_lake, imports, call):
    assert create_lake(imports, call).table("lake.caught") == []


def test_aliasing_rows_marks_the_table_list_as_incomplete():
    source = RULE.format(imports="from agentworld import rows as table", call='table("nets")["a"] = 1')
    code, manifest = build_script("lake.py", source.encode())
    description = described_by([(parse_manifest(manifest), code)])["modules"]["lake"]
    assert (description.get("more_rows"), description.get("more_events")) == (True, None)


@pytest.mark.parametrize(
    ("call", "tables", "is_incomplete"),
    [
        ("rows(NETS)", ["nets"], False),
        ('rows(table="nets")', ["nets"], False),
        ('rows("nets", "lake")', ["nets"], False),
        ('rows("nets", module="")', ["nets"], False),
        ('rows("offers", MARKET)', [], False),
        ('rows("nets", action.actor)', [], True),
        ('rows(f"nets.{action.actor}")', [], True),
        ("rows(**action.payload)", [], True),
        ('rows("nets"); [rows for rows in "ab"]', ["nets"], True),
    ],
)
def test_description_lists_every_table_or_marks_the_list_as_incomplete(call, tables, is_incomplete):
    source = RULE.format(imports='from agentworld import rows\nNETS = "nets"\nMARKET = "market"', call=call)
    description = json.loads(scripts._build_description("lake", [source.encode()], {}, {}))
    assert (description["rows"], "more_rows" in description) == (tables, is_incomplete)


def test_a_typo_is_reported_if_the_script_has_constants_for_its_names(create_lake):
    imports = 'from agentworld import emit, rows\nCAUGHT = "lake.caught"\nNETS = "nets"'
    world = create_lake(imports, "emit(CAUGHT, nets=len(rows(NETS)))")
    assert (world.table("lake.caught"), world.rows("lake", "nets")) == ([], {})
    with pytest.raises(NotFound, match=r"did you mean lake\.caught"):
        world.table("lake.cauhgt")
    with pytest.raises(NotFound, match=r" net;.*: nets$"):
        world.rows("lake", "net")


def test_impossible_names_are_reported_even_if_the_script_computes_its_kinds(create_lake):
    world = create_lake("from agentworld import emit", 'emit("lake." + action.actor)')
    assert world.table("lake.ada") == []
    with pytest.raises(NotFound, match=r"did you mean agent\.moved"):
        world.table("agent.move")
    with pytest.raises(NotFound, match=r" nets;.*: none$"):
        world.history("lake", "nets")


def test_event_list_of_a_first_release_module_is_treated_as_incomplete(tmp_path, monkeypatch):
    """Version 0.1.0 did not record that a script computes its kinds. Its modules export only ``reduce``."""
    monkeypatch.setattr(scripts, "_build_description", lambda *_: b'{"events":{},"rows":[]}')
    source = RULE.format(imports="from agentworld import emit", call='emit("lake." + action.actor)')
    code, manifest = build_script("lake.py", source.encode())
    (tmp_path / "lake.wasm").write_bytes(code)
    (tmp_path / "lake.json").write_text(json.dumps({**manifest, "exports": ["reduce"]}))
    world = World([tmp_path / "lake.wasm"], strict=True)
    assert (world.table("lake.ada"), world.rows("lake", "nets")) == ([], {})


def test_an_event_beyond_the_cascade_limit_is_reported(tmp_path):
    for own, other in (("ping", "pong"), ("pong", "ping")):
        (tmp_path / f"{own}.py").write_text(RELAY.format(own=own, other=other))
    ada = World([tmp_path / "ping.py", tmp_path / "pong.py"], native=True, strict=False).agent("ada")
    ada.act("ping.start", left=7)
    with pytest.warns(UserWarning, match=r"ping\.sent .* pong.* 8 "):
        ada.act("ping.start", left=8)


@pytest.mark.parametrize("decorator", ['on("3d.walk")', 'on("3d.*")', 'on("my_town.walk")', 'on_event("3d" + ".seen")'])
def test_a_rule_for_an_impossible_kind_is_an_error(decorator, text_snapshot):
    source = f"from agentworld import on, on_event\n\n@{decorator}\ndef walk(state, action):\n    pass\n"
    with pytest.raises(InvalidField, match="line 3: @on") as caught:
        build_script("town.py", source.encode())
    assert str(caught.value) == text_snapshot


def test_rule_for_an_unknown_kernel_event_is_an_error(text_snapshot):
    """The action is agent.move and its event is agent.moved, so they are easy to confuse."""
    source = b'from agentworld import on_event\n\n@on_event("agent.move")\ndef walk(state, event):\n    pass\n'
    with pytest.raises(InvalidField, match=r"agent\.moved") as caught:
        build_script("town.py", source)
    assert str(caught.value) == text_snapshot


def test_valid_patterns_build_without_a_warning():
    actions = ("*", "town.*", "town.w*", "a.b.c.*", "town.walk_3d", "agent.dance")
    events = ("*", "agent*", "agent.mov*", "step*", "module.emitted", "rule.decision", "bank.lent")
    decorators = [f'@on("{kind}")\n' for kind in actions] + [f'@on_event("{kind}")\n' for kind in events]
    source = f"from agentworld import on, on_event\n{''.join(decorators)}def walk(state, action):\n    pass\n"
    build_script("town.py", source.encode())


def test_a_rule_for_the_action_that_replaces_a_key_is_reported():
    source = RULE.format(imports="", call="pass").replace("lake.fish", "agent.rekey")
    with pytest.raises(InvalidField, match=r"never be called.*agent\.key_changed"):
        build_script("lake.py", source.encode())


@pytest.mark.parametrize(
    ("arguments", "remedy"),
    [
        ('"lake.cauhgt"', "write lake.caught"),
        ('"laek.caught"', "write lake.caught"),
        ('"agnet.registered"', "write agent.registered"),
        ('"lake.flood*"', "correct the kind"),
        ('"lake.fish"', "use @on('lake.fish')"),
        ('"fee.paid"', "its own events"),
        ('"fee.piad"', "its own events"),
        ('"lake.caught"', None),
        ('"lake.*"', None),
        ('"agent.left"', None),
        ('"bank.lent"', None),
        ('"fee.waived"', None),
        ('"lake.flooded", from_others=True', None),
    ],
)
def test_a_rule_is_idle_unless_a_present_or_an_absent_module_emits_its_event(arguments, remedy):
    source = f"from agentworld import on_event\n@on_event({arguments})\ndef rule(state, event): pass\n"
    modules = {
        "lake": {"actions": {"lake.fish": {}}, "events": {"lake.caught": {}}, "rows": []},
        "tax": {"actions": {}, "events": {"fee.paid": {}}, "rows": []},
    }
    found = find_idle_rules({"tax": ScriptSource(Path("tax.py"), source.encode(), {})}, modules)
    assert [text.startswith('File "tax.py", line 2') and remedy in text for text in found] == ([True] if remedy else [])
