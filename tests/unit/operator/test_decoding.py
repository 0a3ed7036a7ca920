"""Tests that JSON of any depth is decoded, and that only the values below the limit are lost."""

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agentworld_core.manifests.fields import InvalidManifest
from agentworld_core.manifests.resources import parse_manifest
from agentworld_operator.decoding import MAX_DEPTH, decode_json
from tests.unit.core.manifests.samples import manifest

TEXTS = st.text('[]{}"\\ü', max_size=6)
VALUES = st.recursive(
    TEXTS | st.integers(-(2**63), 2**63), lambda inner: st.lists(inner) | st.dictionaries(TEXTS, inner), max_leaves=6
)


def cut(value: Any, levels: int) -> Any:
    if not isinstance(value, list | dict):
        return value
    if not levels:
        return None
    if isinstance(value, list):
        return [cut(item, levels - 1) for item in value]
    return {key: cut(item, levels - 1) for key, item in value.items()}


@given(VALUES, TEXTS, st.integers(MAX_DEPTH - 4, MAX_DEPTH + 1))
def test_exactly_the_values_below_the_limit_are_cut_whatever_the_strings_contain(value, text, depth):
    for level in range(depth):
        value = [text, value, text] if level % 2 else {text: value}
    assert decode_json(json.dumps(value, ensure_ascii=False)) == cut(value, MAX_DEPTH)


@pytest.mark.parametrize("depth", [MAX_DEPTH, 900, 10_000])
@pytest.mark.parametrize(("opening", "closing"), [("[", "]"), ('{"a":', "}")])
def test_a_deep_resource_is_invalid_and_its_neighbours_are_intact(depth, opening, closing):
    source = {"configMapRef": {"name": "rules"}, "entry": "town.py"}
    good, bad = (
        manifest("WorldModule", "town", {"world": "aurora", "source": source, "parameters": {"A": value}})
        for value in (json.loads("[" * 16 + "1" + "]" * 16), "DEEP")
    )
    page = json.dumps({"items": [good, bad, good]}).replace('"DEEP"', opening * depth + "1" + closing * depth)
    first, deep, last = decode_json(page)["items"]
    assert first == last == good
    with pytest.raises(InvalidManifest, match=r"spec\.parameters\.A.*nested too deeply"):
        parse_manifest(deep)


def test_invalid_utf8_and_a_huge_number_do_not_fail_the_document():
    assert decode_json(b'["\xff", ' + b"9" * 5000 + b", 1]") == ["\N{REPLACEMENT CHARACTER}", float("inf"), 1]


@pytest.mark.parametrize("text", ["", "<html>", "[" * 5000, "]" * 100 + "[" * 5000, '["' + "[" * 5000], ids=len)
def test_text_that_is_not_json_raises_a_value_error(text):
    with pytest.raises(json.JSONDecodeError):
        decode_json(text)
