"""Strict parsing of manifests, filters, change sets and patches. Each error names the invalid field."""

import dataclasses
import json
import re
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agentworld_core.errors import InvalidField
from agentworld_core.world.modules import change_sets as changes
from agentworld_core.world.modules.change_sets import parse_changes
from agentworld_core.world.modules.governance import GOVERNANCE_FIELDS
from agentworld_core.world.modules.manifest import ModuleLimits, glob_matches, parse_filter, parse_manifest
from agentworld_core.world.modules.output import CALL_CODES
from agentworld_core.world.modules.parsing import Operation, apply_patch, kind_matches, read_json
from tests.unit.core.world.modules.governed import LIMITS, manifest

pytestmark = pytest.mark.quick


HASH = "ab" * 32
GOOD = manifest("gate", HASH)


def test_omitted_manifest_fields_get_their_defaults():
    needed = ("module_id", "name", "version", "kind", "wasm_hash", "interface_version", "exports")
    found = parse_manifest({name: GOOD[name] for name in needed})
    assert (found.role, found.limits, found.subscriptions, found.entry) == ("domain", ModuleLimits(), (), "call")
    assert set(dataclasses.astuple(ModuleLimits())) == {0}
    subscriptions = [
        {"event_kinds": ["a.b"]},
        {"action_kinds": ["a.*"]},
        {"action_kinds": ["*"], "stage": "post_action"},
    ]
    stages = [item.stage for item in parse_manifest({**GOOD, "subscriptions": subscriptions}).subscriptions]
    assert stages == ["post_event", "pre_action", "post_action"]


WRONG = [
    ("module_id", "Gate", "module_id"),
    ("module_id", "../gate", "module_id"),
    ("name", "", "name"),
    ("version", "1/2", "version"),
    ("version", "1" * 33, "version"),
    ("kind", "magic", "kind"),
    ("role", "king", "role"),
    ("wasm_hash", "b3:" + HASH, "wasm_hash"),
    ("interface_version", "wasm-2", "interface_version"),
    ("exports", [], "exports"),
    ("exports", ["reduce"], "exports"),
    ("exports", ["call", "a b"], "exports[1]"),
    ("required_caps", ["Mail"], "required_caps[0]"),
    ("limits", {"max_gas": -1}, "limits.max_gas"),
    ("limits", {"max_gas": True}, "limits.max_gas"),
    ("limits", {"max_time": 1}, "limits.max_time"),
    ("subscriptions", {}, "subscriptions"),
    ("subscriptions", [{}], "subscriptions[0]"),
    ("subscriptions", [{"event_kinds": ["a"], "action_kinds": ["a"]}], "subscriptions[0]"),
    ("subscriptions", [{"event_kinds": []}], "subscriptions[0].event_kinds"),
    ("subscriptions", [{"event_kinds": ["a*b"]}], "subscriptions[0].event_kinds[0]"),
    ("subscriptions", [{"event_kinds": ["a"], "stage": "pre_action"}], "subscriptions[0].stage"),
    ("subscriptions", [{"action_kinds": ["a"], "filters": []}, {"x": 1}], "subscriptions[1].x"),
    ("more", 1, "more"),
    ("name", float("nan"), ""),
]


@pytest.mark.slow
@pytest.mark.parametrize(("field", "value", "named"), WRONG)
def test_an_invalid_manifest_field_is_named_in_the_error(field, value, named):
    with pytest.raises(InvalidField) as caught:
        parse_manifest({**GOOD, field: value})
    assert caught.value.field == f"manifest.{named}".rstrip(".")


def test_a_manifest_that_is_too_large_or_is_missing_a_required_field_is_rejected():
    for name in ("module_id", "name", "version", "kind", "wasm_hash", "interface_version", "exports"):
        with pytest.raises(InvalidField) as caught:
            parse_manifest({key: value for key, value in GOOD.items() if key != name})
        assert caught.value.field == f"manifest.{name}"
    with pytest.raises(InvalidField, match="exceed the limit"):
        parse_manifest({**GOOD, "name": "x" * 9000})


@pytest.mark.parametrize(
    ("pattern", "kind", "matches"),
    [
        ("*", "agent.move", True),
        ("agent.*", "agent.move", True),
        ("agent.*", "agents.move", False),
        ("agent.m*", "agent.move", True),
        ("agent.move", "agent.move", True),
        ("agent.move", "agent.moved", False),
    ],
)
def test_a_kind_pattern_matches_exactly_or_by_prefix(pattern, kind, matches):
    assert kind_matches(pattern, kind) is matches


DOCUMENT = {"kind": "trade.offer", "payload": {"n": 5, "flag": True, "list": [1, "a"], "a/b": {"~": None}}}


@pytest.mark.parametrize(
    ("rules", "matches"),
    [
        ([], True),
        ([{"path": "/payload/n", "eq": 5}], True),
        ([{"path": "/payload/n", "eq": "5"}], False),
        ([{"path": "/payload/flag", "eq": 1}], False),
        ([{"path": "/payload/flag", "eq": True}], True),
        ([{"path": "/payload/n", "ne": 4}], True),
        ([{"path": "/payload/missing", "ne": 4}], False),
        ([{"path": "/payload/n", "gt": 4}, {"path": "/payload/n", "lt": 6}], True),
        ([{"path": "/payload/n", "gt": 4}, {"path": "/payload/n", "lte": 4}], False),
        ([{"path": "/payload/flag", "gte": 0}], False),
        ([{"path": "/payload/list/1", "eq": "a"}], True),
        ([{"path": "/payload/list/01", "eq": "a"}], False),
        ([{"path": "/payload/list/2", "ne": "a"}], False),
        ([{"path": "/payload/a~1b/~0", "eq": None}], True),
        ([{"path": "/kind", "glob": "trade.*"}], True),
        ([{"path": "/payload/n", "glob": "*"}], False),
        ({"any": [{"path": "/payload/n", "eq": 1}, {"path": "/payload/n", "eq": 5}]}, True),
        ({"all": [{"path": "/payload/n", "eq": 5}], "any": [{"path": "/payload/n", "eq": 1}]}, False),
    ],
)
def test_filter_operators_match_the_expected_documents(rules, matches):
    assert parse_filter(rules, "filters").matches(DOCUMENT) is matches


@pytest.mark.parametrize(
    ("rules", "named"),
    [
        ({}, "filters"),
        ("all", "filters"),
        ([{"path": "/a"}], "filters[0]"),
        ([{"path": "/a", "eq": 1, "ne": 2}], "filters[0]"),
        ([{"path": "/a", "re": "(a+)+"}], "filters[0].re"),
        ([{"path": "a", "eq": 1}], "filters[0].path"),
        ([{"path": "/a~2", "eq": 1}], "filters[0].path"),
        ([{"path": "/a" * 17, "eq": 1}], "filters[0].path"),
        ([{"path": "/a", "eq": [1]}], "filters[0].eq"),
        ([{"path": "/a", "gt": "1"}], "filters[0].gt"),
        ([{"path": "/a", "glob": 1}], "filters[0].glob"),
        ({"any": [{"eq": 1}]}, "filters.any[0].path"),
        ([{"path": "", "eq": 1}] * 17, "filters"),
    ],
)
def test_an_invalid_filter_is_named_in_the_error(rules, named):
    with pytest.raises(InvalidField) as caught:
        parse_filter(rules, "filters")
    assert caught.value.field == named


def _reference_glob_matches(pattern, text):
    if not pattern:
        return not text
    if pattern[0] == "*":
        return any(_reference_glob_matches(pattern[1:], text[place:]) for place in range(len(text) + 1))
    return bool(text) and pattern[0] in ("?", text[0]) and _reference_glob_matches(pattern[1:], text[1:])


@pytest.mark.slow
@given(st.text("ab*?", max_size=6), st.text("ab", max_size=8))
def test_globs_match_like_a_recursive_reference_implementation(pattern, text):
    assert glob_matches(pattern, text) == _reference_glob_matches(pattern, text)


def test_a_manifest_round_trips_through_json():
    assert parse_manifest(read_json(json.dumps(GOOD), "file")) == parse_manifest(GOOD)


@pytest.mark.parametrize(
    "text",
    ["", "{", "1.0", "1e3", "NaN", "-Infinity", '{"a": 1, "a": 1}', str(2**64), "[" * 18 + "]" * 18, "[" * 10**5],
)
def test_json_that_is_malformed_or_outside_the_supported_subset_is_rejected(text):
    with pytest.raises(InvalidField) as caught:
        read_json(text, "file")
    assert caught.value.field == "file"


def test_a_change_set_is_sorted_by_module_id():
    gates = [manifest(name, HASH) for name in ("b", "a")]
    changes = parse_changes({"register": gates, "activate": [{"module_id": "a", "version": "1.0.0"}]})
    assert [item.module_id for item in changes.register] == ["a", "b"]


@pytest.mark.parametrize(
    ("changes", "named"),
    [
        ({}, "changes"),
        ({"install": []}, "changes.install"),
        ({"register": [1]}, "changes.register[0]"),
        ({"register": [{"module_id": "a"}]}, "changes.register[0].version"),
        ({"register": [GOOD, GOOD]}, "changes.register[1].module_id"),
        ({"activate": [{"module_id": "a", "version": ""}]}, "changes.activate[0].version"),
        ({"deactivate": [{"module_id": "a"}]}, "changes.deactivate[0].reason"),
        ({"upgrade": [{"module_id": "a"}]}, "changes.upgrade[0].from_version"),
        ({"activate": [{"module_id": f"m{n}", "version": "1"} for n in range(17)]}, "changes.activate"),
        ({"patch": [{"set": {"path": []}}]}, "changes.patch[0].set.value"),
        ({"patch": [{"set": {"path": [""], "value": 1}}]}, "changes.patch[0].set.path[0]"),
        ({"patch": [{}]}, "changes.patch[0]"),
        ({"new_version": 0}, "changes.new_version"),
    ],
)
def test_an_invalid_change_set_field_is_named_in_the_error(changes, named):
    with pytest.raises(InvalidField) as caught:
        parse_changes(changes)
    assert caught.value.field == named


def test_a_patch_sets_replaces_and_removes_values_without_modifying_its_input():
    content: dict[str, Any] = {"a": {"b": 1}, "c": 2}
    assert apply_patch(content, [Operation(("a", "x", "y"), 3)]) == {"a": {"b": 1, "x": {"y": 3}}, "c": 2}
    assert apply_patch(content, [Operation(("c", "d"), 3)]) == {"a": {"b": 1}, "c": {"d": 3}}
    assert apply_patch(content, [Operation((), {"z": 0})]) == {"z": 0}
    assert apply_patch(content, [Operation(("a", "b"), remove=True)]) == {"a": {}, "c": 2}
    assert content == {"a": {"b": 1}, "c": 2}


@pytest.mark.parametrize(
    "operation",
    [
        Operation(("a", "x"), remove=True),
        Operation(("c", "x"), remove=True),
        Operation((), remove=True),
        Operation((), 1),
        Operation(("module_changes",), {}),
        Operation(("a",), "x" * 40_000),
    ],
)
def test_an_inapplicable_or_oversized_patch_is_rejected(operation):
    with pytest.raises(InvalidField):
        apply_patch({"a": {}, "c": 2}, [operation])


def test_a_patch_cannot_exceed_the_maximum_nesting_depth():
    value: Any = 1
    for _ in range(12):
        value = {"a": value}
    with pytest.raises(InvalidField, match="nested too deep"):
        apply_patch({}, [Operation(("b", "c", "d", "e"), value)])


def test_the_docs_have_a_valid_example_manifest_and_mention_every_field_and_code():
    docs = Path(__file__).parents[5] / "docs"
    text = "".join(
        (docs / name).read_text(encoding="utf-8") for name in ("reference/modules.md", "reference/actions.md")
    )
    example = text.partition("## Manifest\n")[2].split("```json")[1].split("```")[0]
    found = parse_manifest(read_json(re.sub("<content id.*>", HASH, example), "example"))
    assert (found.module_id, len(found.subscriptions)) == ("market", 2)
    report_codes = [value for name, value in vars(changes).items() if name == value]
    for name in (*GOVERNANCE_FIELDS, *CALL_CODES, *report_codes, *GOOD, *LIMITS):
        assert f"`{name}`" in text or f'"{name}"' in text, name
    for fields in GOVERNANCE_FIELDS.values():
        assert all(f"`{field}`" in text for field in fields), fields
