"""The signature of a rule defines its payload schema: in the module, in ``call``, and in the module's description."""

import ast
import importlib.util
import json
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from jsonschema import Draft202012Validator

from agentworld import Refused, Script
from agentworld.testing import call
from agentworld.world import World
from agentworld_client import description
from agentworld_client.description import example
from agentworld_client.errors import ActionNotTaken
from agentworld_core.codec import decode_value, encode_value
from agentworld_core.errors import InvalidField
from agentworld_core.world.modules.description import parse_payload_schema
from agentworld_core.world.modules.rule_schema import Signatures
from agentworld_core.world.modules.sandbox import DESCRIPTION, check_exports, custom_section
from agentworld_core.world.payloads import refusal
from agentworld_sandbox.scripts import build_script
from tests.unit.agentworld.scripts import create_script_fixture

pytestmark = pytest.mark.quick


LAKE = '''
"""A lake
for everybody."""
from typing import Annotated, Any, Literal, Optional
import agentworld
from agentworld import emit, on, rows, start

MOST = 10
Nets = Annotated[int, range(1, MOST + 1), "how many nets the boat casts"]
boats, others = rows("boats"), rows("offers", "market")
start({"fish": 100})

@on("lake.fish")
def fish(lake, action, nets: Nets):
    """Fish in
    the lake."""
    emit("lake.caught", agent=action.actor, fish=nets)
    return nets

@agentworld.on(
    ("lake" ".sail"),  # comments, with commas
)
def sail(lake, action, to: Literal["north", 1, True], crew: Annotated[list[str], range(1, 3)] = ["ada"], *,
         name: Annotated[Optional[str], range(0, 4)] = None, load: "dict[str, int]" = {}, slow: bool = False,
         depth: int | None = -3, more: Any = 0):
    return [to, crew, name, load, slow, depth, more]

@on("lake.look")
def look(lake, action):
    """Look around."""
    return action.payload

@on("lake.fish")
def count(lake, action, times=2):
    lake["fish"] -= times
'''
RULE = "from typing import *\nfrom agentworld import on\nMOST = len([])\n@on('x.y')\ndef f(state, action, {}): pass"


file = create_script_fixture("typed_lake.py", LAKE)


@pytest.fixture(scope="module")
def described(file):
    code, manifest = build_script(file.name, file.read_bytes())
    check_exports(code, tuple(manifest["exports"]))
    return json.loads(custom_section(code, DESCRIPTION))


@pytest.fixture(scope="module")
def lake(file):
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(file.parent)
        yield importlib.import_module("typed_lake")


@pytest.mark.slow
def test_the_description_lists_the_actions_events_and_tables_of_a_script(described):
    nets = {"type": "integer", "minimum": 1, "maximum": 10, "description": "how many nets the boat casts"}
    assert described["about"] == "A lake for everybody."
    assert described["actions"]["lake.fish"] == {
        "type": "object",
        "description": "Fish in the lake.",
        "properties": {"nets": nets},
        "required": ["nets"],
        "additionalProperties": False,
    }
    assert described["actions"]["lake.look"] == {"type": "object", "description": "Look around."}
    assert [*described["actions"]["lake.sail"]["properties"]][:3] == ["to", "crew", "name"]
    assert described["events"] == {"lake.caught": {"type": "object", "properties": {"agent": {}, "fish": {}}}}
    assert described["rows"] == ["boats"]
    assert all(parse_payload_schema(one, kind) for kind, one in (described["actions"] | described["events"]).items())


@pytest.mark.slow
@pytest.mark.parametrize("native", [False, True])
def test_a_rule_gets_its_fields_as_arguments_and_an_invalid_payload_is_refused(file, native):
    ada = World([file], native=native, strict=False).agent("ada")
    assert ada.act("lake.fish", nets=3).results == {"typed-lake": 3}
    assert ada.act("lake.sail", to="north", depth=7).results == {
        "typed-lake": ["north", ["ada"], None, {}, False, 7, 0]
    }
    for payload, says in (
        ({"nets": 50}, "nets must be a whole number from 1 to 10, not 50"),
        ({"nets": True}, "nets must be a whole number from 1 to 10, not True"),
        ({}, "lake.fish needs nets; it takes nets"),
        ({"nets": 1, "boat": 1}, "lake.fish has no boat; it takes nets"),
    ):
        with pytest.raises(ActionNotTaken, match=says):
            ada.act("lake.fish", **payload)


@pytest.fixture(scope="module")
def typed_world(file):
    return World([file], strict=False, fuel_limit=10_000_000)


@pytest.mark.slow
@pytest.mark.parametrize(
    "value",
    ["é" * 30_000, b"\0" * 60_000, [0] * 20_000, [["a" * 60_000]], {"a" * 60_000: 1}, {"a": {"b": "c" * 60_000}}],
    ids=["text", "bytes", "list", "nested list", "key", "nested map"],
)
def test_the_refusal_of_a_huge_value_quotes_its_start_without_running_out_of_fuel(typed_world, value):
    (receipt,) = typed_world.step(typed_world.agent("ada").action("lake.fish", nets=value))
    assert receipt.message == f"typed-lake refuses it: nets must be a whole number from 1 to 10, not {repr(value)[:80]}"


@pytest.mark.slow
async def test_the_client_refuses_an_invalid_payload_before_submitting_it(file, tmp_path):
    world = World([file])
    async with world.connect(agent="ada") as ada:
        await ada.register()
        before = world.height
        with pytest.raises(ActionNotTaken, match="typed-lake refuses it: nets must be a whole number") as refused:
            await ada.act("lake.fish", nets=50)
        assert (refused.value.code, world.height) == ("denied", before)
        await ada.act("lake.sail", to="north", crew=("ada", "bob"))


async def test_a_module_without_a_description_is_described_as_accepting_any_payload():
    world = World([Path(__file__).parents[3] / "examples/modules/counter/counter.wasm"])
    async with world.connect(agent="ada") as ada:
        counter = (await ada.client.description())["modules"]["counter"]
        assert set(map(str, counter["actions"].values())) <= {"{'type': 'object'}"}
        assert "about" not in counter


@pytest.mark.parametrize(
    "said", [b"", b"{", b"[]", b"\xff", b"[" * 9999, b'{"actions": []}', b'{"actions": {"a.b": {"properties": [1]}}}']
)
def test_a_malformed_description_is_ignored(said):
    section = DESCRIPTION + (said or b'{"wasm_hash": "another"}')
    size = len(section) + 1
    code = b"\0asm\1\0\0\0\0" + bytes([size & 127 | 128, size >> 7]) + bytes([len(DESCRIPTION)]) + section
    subscription = SimpleNamespace(stage="post_action", kinds=("a.b",))
    module = SimpleNamespace(version="1.0.0", wasm_hash="its own", subscriptions=[subscription])
    found = description._describe_module(module, code)
    assert (found["wasm_hash"], found["actions"]) == ("its own", {"a.b": {"type": "object"}})


@pytest.mark.parametrize(
    "field",
    [
        "int", "str", "bool", "dict", "Any", "list[int]", "int | None", "Literal['a']", "Annotated[int, range(-9, 0)]",
        "Annotated[int, range(5, 9)]", "Annotated[str, range(9, 20)]", "Annotated[str, range(2)]",
        "Annotated[list[list[int]], range(2, 3)]", "Optional[int | None]",
    ],
)  # fmt: skip
def test_the_generated_example_is_valid_for_its_schema(field):
    tree = ast.parse(f"@on('x.y')\ndef f(state, action, n: {field}): pass")
    schema = Signatures("", tree).payload(tree.body[0])
    assert parse_payload_schema(schema, "x.y") == schema
    assert not refusal("x.y", schema, example(schema))
    assert Draft202012Validator(schema).is_valid(example(schema))


def test_the_generated_example_uses_an_enum_value_even_if_the_field_has_a_type():
    assert example({"properties": {"n": {"type": "integer", "enum": [5, 7]}}, "required": ["n"]}) == {"n": 5}


VALUES = st.recursive(
    st.none() | st.booleans() | st.integers(-4, 12) | st.sampled_from(["", "ada", "north", "four", "🦆" * 4, "🦆" * 3]),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.sampled_from("ab"), inner, max_size=2),
    max_leaves=4,
)
NAMES = ["to", "crew", "name", "load", "slow", "depth", "more", "nets"]


def payloads(most):
    return st.dictionaries(st.sampled_from(NAMES[:most]), VALUES) | st.fixed_dictionaries(
        {"to": st.sampled_from(["north", 1, True])},
        optional=dict.fromkeys(NAMES[1:most], VALUES),
    )


@pytest.mark.slow
@settings(deadline=None, max_examples=300)
@given(payloads(8))
def test_payload_validation_agrees_with_the_jsonschema_library(described, payload):
    schema = described["actions"]["lake.sail"]
    assert Draft202012Validator(schema).is_valid(payload) == (not refusal("lake.sail", schema, payload))


@pytest.mark.slow
@settings(deadline=None, max_examples=50)
@given(payloads(7))
def test_the_call_helper_refuses_the_same_payloads_as_the_published_schema(lake, described, payload):
    says = refusal("lake.sail", described["actions"]["lake.sail"], decode_value(encode_value(payload)))
    with pytest.raises(Refused) if says else nullcontext() as refused:
        call(lake.sail, {}, payload)  # which compares both interpreters
    assert not says or str(refused.value) == says[:256]


@pytest.mark.parametrize(
    ("field", "name"),
    [
        ("nets", "nets"),
        ("nets: int, boat=1", "boat"),
        ("nets: int, *others", "others"),
        ("nets: int, **others", "others"),
        ("nets: complex", "nets"),
        ("nets: int | str", "nets"),
        ("nets: Annotated[int, range(9, 1)]", "nets"),
        ("nets: Annotated[bool, range(9)]", "nets"),
        ("nets: Annotated[int, (1, 10)]", "nets"),
        ("nets: Annotated[int, 1, 10]", "nets"),
        ("nets: Annotated[int, range(MOST)]", "nets"),
        ("nets: Annotated[int, range(1, 11)] = 50", "nets"),
        ("nets: int = f()", "nets"),
        ("nets: int = 1.5", "nets"),
    ],
)
def test_an_invalid_signature_fails_the_build_with_line_and_remedy(field, name, text_snapshot):
    with pytest.raises(InvalidField, match=f'^File "lake.py", line 5: .*{name}') as caught:
        build_script("lake.py", RULE.format(field).encode())
    assert caught.value.remedy
    assert str(caught.value) == text_snapshot


@pytest.mark.parametrize(
    "annotation", ["Any = b''", "Literal[b'']", "Any = 1e999", "list[int, str]", "Annotated", "'int['"]
)
def test_a_malformed_annotation_fails_the_build_with_line_and_remedy(annotation):
    """These messages may quote an error of Python, so they have no snapshot."""
    with pytest.raises(InvalidField, match=r'^File "lake\.py", line 5: nets: ') as caught:
        build_script("lake.py", RULE.format(f"nets: {annotation}").encode())
    assert caught.value.remedy


@pytest.mark.parametrize("fields", ["nets: int", "nets: Literal[1, 2], boat: str"])
def test_a_field_in_place_of_the_action_parameter_fails_the_build(fields):
    with pytest.raises(InvalidField, match=r"line 5: nets .* \w+\(state, action, nets"):
        build_script("lake.py", RULE.replace("action, ", "").format(fields).encode())


@pytest.mark.parametrize(
    ("rules", "says"),
    [
        ("@on('x.*')\ndef f(state, action, n: int): pass", "one rule for one kind names its fields"),
        ("@on('x.y')\n@on('x.y')\ndef f(state, action, n: int): pass", "one rule for one kind names its fields"),
        ("@on('message.send')\ndef f(state, action, to: str): pass", r"^lake\.py .* message\.send.* to, body"),
    ],
)
def test_typed_fields_are_rejected_for_patterns_duplicate_rules_and_mismatched_built_ins(rules, says):
    with pytest.raises(InvalidField, match=says):
        build_script("lake.py", f"from agentworld import on\n{rules}".encode())


def test_two_scripts_in_one_process_keep_separate_schemas_for_the_same_kind(tmp_path, monkeypatch):
    monkeypatch.setattr("agentworld.script", Script())
    rules = []
    for most in (3, 9):
        path = tmp_path / f"lake{most}.py"
        path.write_text(RULE.format(f"nets: Annotated[int, range({most + 1})]"))
        spec = importlib.util.spec_from_file_location(path.stem, path)
        spec.loader.exec_module(module := importlib.util.module_from_spec(spec))
        rules.append(module.f)
    call(rules[1], {}, {"nets": 5})
    with pytest.raises(Refused, match="from 0 to 3, not 5"):
        call(rules[0], {}, {"nets": 5})
