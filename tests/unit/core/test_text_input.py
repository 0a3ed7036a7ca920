"""Tests for reading user-supplied text and JSON in common encodings, and for errors that give position and remedy."""

from __future__ import annotations

import json
from contextlib import suppress
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from syrupy.assertion import SnapshotAssertion

from agentworld_core.errors import InvalidField
from agentworld_core.text_input import decode_text, parse_json, parse_json_stream

VALUES = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | st.text(),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(), inner, max_size=4),
    max_leaves=12,
)


@pytest.mark.slow
@given(VALUES, st.sampled_from(["utf-8", "utf-8-sig", "utf-16", "utf-32"]), st.sampled_from(["\n", "\r\n", "\r"]))
def test_json_parses_the_same_in_any_unicode_encoding_and_line_ending(value: Any, encoding: str, line_end: str) -> None:
    text = json.dumps(value, ensure_ascii=encoding == "utf-16", indent="\t").replace("\n", line_end)
    assert parse_json(text.encode(encoding), field="file") == value


@given(st.text(st.sampled_from('{}[]",:\\ \n/1.eE-+truefalsn0aud8'), max_size=24))
def test_accepted_input_parses_the_same_as_with_the_json_module(text: str) -> None:
    with suppress(InvalidField):
        assert parse_json(text, field="file") == json.loads(text)


def test_utf_16_without_bom_and_concatenated_files_with_boms_are_read() -> None:
    assert parse_json("[1]".encode("utf-16-le"), field="file") == [1]
    assert decode_text("\ufeffa\r\n\ufeffb".encode(), field="file") == "a\nb"


def test_legacy_encodings_and_other_file_formats_are_rejected_with_a_hint(text_snapshot: SnapshotAssertion) -> None:
    with pytest.raises(InvalidField) as caught:
        decode_text('{\n"text": "Grüße"}'.encode("cp1252"), field="file")
    assert "line 2, column 12" in caught.value.message
    assert caught.value.value == '"text": "Gr\N{REPLACEMENT CHARACTER}'
    assert str(caught.value) == text_snapshot
    for data in (b"\0asm\1\0\0\0\xff", b"{\\rtf1\\ansi {}}", b"\n<!DOCTYPE html>\n<html>"):
        with pytest.raises(InvalidField) as caught:
            decode_text(data, field="file")
        assert str(caught.value) == text_snapshot


@pytest.mark.parametrize(
    ("text", "place"),
    [
        pytest.param('{"a": 1,\n "b": {"a": 1, "\\u0061": 2}}', "line 2, column 16", id="duplicate-key"),
        pytest.param('{"a": 1, // one\n}', "line 1, column 10", id="comment"),
        pytest.param('{"a": 1,\n}', "line 1, column 8", id="trailing-comma"),
        pytest.param("{'a': 1}", "line 1, column 2", id="single-quotes"),
        pytest.param('{"a": None}', "line 1, column 7", id="python-none"),
        pytest.param("{a: 1}", "line 1, column 2", id="unquoted-key"),
        pytest.param('{"a": 1,5}', "line 1, column 9", id="decimal-comma"),
        pytest.param('{"a": 1,5, "b": 2}', "line 1, column 9", id="decimal-comma-before-key"),
        pytest.param('{"a": 1', "line 1, column 8", id="unclosed"),
        pytest.param('{"a": "b\n"}', "line 1, column 9", id="line-break"),
        pytest.param('{"a":\n1.5}', "line 2, column 1", id="fraction"),
        pytest.param("[1.0]", "line 1, column 2", id="whole-float"),
        pytest.param("```json\n{}\n```", "line 1, column 1", id="markdown"),
        pytest.param("[0, NaN]", "line 1, column 5", id="nan"),
        pytest.param(f"[{2**64}]", "line 1, column 2", id="65-bits"),
        pytest.param("9" * 5000, "line 1, column 1", id="5000-digits"),
        pytest.param('["x", "\\ud83c"]', "line 1, column 7", id="surrogate"),
        pytest.param("{} {}", "line 1, column 4", id="two-documents"),
        pytest.param("{\xa0}", "line 1, column 2", id="no-break-space"),
        pytest.param(" \n", "", id="empty"),
        pytest.param("[" * 100_000, "", id="too-deep"),
    ],
)
def test_invalid_json_is_rejected_with_position_and_remedy(
    text: str, place: str, text_snapshot: SnapshotAssertion
) -> None:
    with pytest.raises(InvalidField) as caught:
        parse_json(text, field="file")
    assert place in caught.value.message
    assert str(caught.value) == text_snapshot


def test_stream_yields_single_line_and_multi_line_documents_with_line_numbers() -> None:
    text = '{"a": "x\u2028\u2029\x85y"}\r\n\n{\n"a": 2}\n[3]'
    assert list(parse_json_stream(text.encode(), field="file")) == [
        (1, {"a": "x\u2028\u2029\x85y"}),
        (3, {"a": 2}),
        (5, [3]),
    ]


@pytest.mark.parametrize("data", [b"\xff\xfe\x81", b"\xfe\xff\xdc\x81\xdc\x81", b"\xef\xbb\xbf\xc3\xa4ab\xff"])
def test_undecodable_text_after_a_byte_order_mark_is_an_invalid_field(data: bytes) -> None:
    with pytest.raises(InvalidField, match="UTF-8"):
        decode_text(data, field="file")
