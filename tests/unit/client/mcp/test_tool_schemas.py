"""Published tool schemas stay within the subset that model providers accept, and lose no payload."""

import json
import random
import re

import pytest
from jsonschema import Draft202012Validator

from agentworld_client.errors import ActionNotTaken
from agentworld_client.mcp.tool_schemas import PortableSchema, portable_tool_names
from agentworld_core.world.modules.description import parse_payload_schema
from agentworld_core.world.payloads import refusal
from tests.unit.client.mcp.tool_subset import assert_portable

pytestmark = pytest.mark.quick


NAMES = ["a", "a_json", "a_2_json", "größe", "grosse", "名前", "名", "field", "", "3d", "a.b", "a-b", "a b", "a\n"]
NAMES += ["payload", "payload_json", "type", "properties", "$ref", "x" * 64, "x" * 65, "x" * 66]
SCALARS = ["north", "south", "", "1", "null", 'a"b', "a\nb", "ü", '{"a": 1}', 0, 1, -7, 2**60, True, False, None]
LIMITS = {"integer": ("minimum", "maximum"), "string": ("minLength", "maxLength"), "array": ("minItems", "maxItems")}


def random_value(rng, depth=2):
    shape = rng.choice(["scalar", "scalar", "list", "map"]) if depth else "scalar"
    if shape == "list":
        return [random_value(rng, depth - 1) for _ in range(rng.randrange(3))]
    if shape == "map":
        return {rng.choice(NAMES): random_value(rng, depth - 1) for _ in range(rng.randrange(3))}
    return rng.choice(SCALARS)


def random_field(rng, depth):
    """Return a schema in the grammar of module descriptions, which includes all that rules can declare."""
    kind = rng.choice(["any", "enum", "integer", "string", "boolean", "object", "array", "array"])
    schema = {}
    if kind == "enum":
        pools = [SCALARS[:2], SCALARS[:9], [0, 1, 2**60], [True, False], ["north", None], [None], SCALARS, [[1], {}]]
        schema["enum"] = rng.choices(rng.choice(pools), k=rng.randint(1, 4))
        if rng.random() < 0.1:
            schema["enum"] = [f"choice{number}" for number in range(240)]
    elif kind != "any":
        schema["type"] = rng.choice([kind, kind, [kind, "null"]])
    if kind in LIMITS and rng.random() < 0.5:
        schema |= zip(LIMITS[kind], (rng.choice([-(2**62), -1, 0, 1]), rng.choice([2, 9, 2**62])), strict=True)
    if kind in ("array", "object") and depth and rng.random() < 0.8:
        schema["items" if kind == "array" else "additionalProperties"] = random_field(rng, depth - 1)
    if rng.random() < 0.3:
        schema["description"] = "A field."
    if rng.random() < 0.3:
        schema["default"] = value_for(rng, schema)
    return schema


def value_for(rng, schema):
    if "enum" in schema:
        return rng.choice(schema["enum"])
    kind = schema.get("type")
    if isinstance(kind, list):
        kind = rng.choice(kind)
    if kind == "array":
        return [value_for(rng, schema.get("items", {})) for _ in range(rng.randint(1, 2))]
    if kind == "object":
        return {"key": value_for(rng, schema.get("additionalProperties", {}))}
    choices = {"integer": [1, 2], "string": ["1", "{}", "ü"], "boolean": [True, False], "null": [None]}
    return rng.choice(choices[kind]) if kind else random_value(rng)


def random_payload_schema(rng):
    names = rng.sample(NAMES, rng.randrange(6))
    schema = {"type": "object", "properties": {name: random_field(rng, 6) for name in names}}
    schema["required"] = rng.choices(names, k=len(names))  # descriptions may repeat a name
    return parse_payload_schema(schema | rng.choice([{}, {"additionalProperties": False}]), "schema")


def same(left, right):
    return json.dumps(left, sort_keys=True) == json.dumps(right, sort_keys=True)  # in Python, 1 == True


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_every_declarable_schema_is_portable_and_carries_every_valid_payload(seed):
    rng = random.Random(seed)
    for _ in range(100):
        declared = random_payload_schema(rng)
        portable = PortableSchema(declared)
        assert_portable(portable.published)
        Draft202012Validator.check_schema(portable.published)
        payload = {name: value_for(rng, field) for name, field in declared["properties"].items()}
        assert not refusal("kind", declared, payload)
        assert same(portable.decode(payload), payload), "a call with the declared names keeps its meaning"

        arguments = {}
        for (name, field), value in zip(portable.published["properties"].items(), payload.values(), strict=False):
            is_json = "JSON" in field.get("description", "")
            arguments[name] = json.dumps(value) if is_json else value
        if "additionalProperties" not in declared:
            payload["undeclared"] = random_value(rng)
            arguments[[*portable.published["properties"]][-1]] = json.dumps({"undeclared": payload["undeclared"]})
        strict = portable.published | {"required": [*portable.published["properties"]], "additionalProperties": False}
        Draft202012Validator(strict).validate(arguments)
        assert same(portable.decode(arguments), payload)


def test_deep_arrays_and_large_enums_stay_within_the_limits_of_strict_mode():
    deep = {"type": "integer"}
    for _ in range(12):
        deep = {"type": "array", "items": deep}
    fields = {f"f{number}": {"enum": [f"c{choice}" for choice in range(200)]} for number in range(6)}
    published = PortableSchema({"properties": {"deep": deep, **fields}}).published
    assert_portable(published)
    assert '"c199"' in published["properties"]["f5"]["description"]


def test_tool_names_are_changed_only_if_a_provider_would_reject_them():
    names = ["town_buy", "look-7", "3d_move", "_3d_move", "x" * 40, "x" * 41, "x" * 65, "9" * 64]
    published = portable_tool_names(names)
    assert len(set(published.values())) == len(names)
    assert all(re.fullmatch(r"[A-Za-z_][\w-]{0,39}", name) for name in published.values())
    assert [name for name in names if published[name] != name] == ["3d_move", "x" * 41, "x" * 65, "9" * 64]


SHOP = {"properties": {"note": {}, "prices": {"type": "object"}, "count": {"type": "integer", "default": 1}}}


@pytest.mark.parametrize(
    ("arguments", "payload"),
    [
        ({"note_json": "plain words"}, {"note": "plain words"}),
        ({"prices_json": {"tea": 1}}, {"prices": {"tea": 1}}),
        ({"prices_json": '{"tea": 3.0}'}, {"prices": {"tea": 3}}),
        ({"note_json": "", "prices_json": None, "count": None, "payload_json": ""}, {}),
    ],
)
def test_common_argument_shortcuts_of_models_are_accepted(arguments, payload):
    assert same(PortableSchema(SHOP).decode(arguments), payload)


@pytest.mark.parametrize(
    ("arguments", "field"),
    [
        pytest.param({"note_json": '{"on": tru'}, "note_json", id="truncated"),
        pytest.param({"note_json": "[" * 100_000}, "note_json", id="too-deep"),
        pytest.param({"prices_json": "cheap"}, "prices_json", id="plain-text"),
        pytest.param({"payload_json": "[1]"}, "payload_json", id="not-an-object"),
        pytest.param({"note": 1, "note_json": "2"}, "note", id="both-names"),
        pytest.param({"count": 1, "payload_json": '{"count": 2}'}, "count", id="also-in-payload"),
    ],
)
def test_bad_json_is_refused(arguments, field, text_snapshot):
    with pytest.raises(ActionNotTaken, match=field) as caught:
        PortableSchema(SHOP).decode(arguments)
    assert caught.value.code == "invalid_field"
    assert caught.value.message.partition(":")[0] == text_snapshot  # the rest is the text of the JSON parser
