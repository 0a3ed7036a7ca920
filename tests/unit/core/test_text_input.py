"""Tests for reading user-supplied text and JSON in common encodings, and for errors that give position and remedy."""

import json
from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agentworld_core.errors import InvalidField
from agentworld_core.text_input import decode_text, parse_json, parse_json_stream

VALUES = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | st.text(),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(), inner, max_size=4),
    max_leaves=12,
)


@given(VALUES, st.sampled_from(["utf-8", "utf-8-sig", "utf-16", "utf-32"]), st.sampled_from(["\n", "\r\n", "\r"]))
def test_json_parses_the_same_in_any_unicode_encoding_and_line_ending(value, encoding, line_end):
    text = json.dumps(value, ensure_ascii=encoding == "utf-16", indent="\t").replace("\n", line_end)
    assert parse_json(text.encode(encoding), field="file") == value


@given(st.text(st.sampled_from('{}[]",:\\ \n/1.eE-+truefalsn0aud8'), max_size=24))
def test_accepted_input_parses_the_same_as_with_the_json_module(text):
    with suppress(InvalidField):
        assert parse_json(text, field="file") == json.loads(text)


def test_utf_16_without_bom_and_concatenated_files_with_boms_are_read():
    assert parse_json("[1]".encode("utf-16-le"), field="file") == [1]
    assert decode_text("\ufeffa\r\n\ufeffb".encode(), field="file") == "a\nb"


@pytest.mark.parametrize(
    "data",
    [
        pytest.param("a\nGrüße".encode("cp1252"), id="Windows-1252"),
        pytest.param("ä\nab".encode("utf-8-sig") + b"\xff", id="after a byte order mark"),
        pytest.param("\u010a\nab".encode("utf-16")[:-1], id="truncated UTF-16"),
        pytest.param("\ufeffa\n".encode("utf-16-be") + b"\xdc\x81\xdc\x81", id="unpaired surrogate"),
    ],
)
def test_undecodable_text_is_rejected_with_its_line_but_not_quoted(data):
    with pytest.raises(InvalidField, match="line 2 has an invalid byte; save the file as") as caught:
        decode_text(data, field="file")
    assert caught.value.value is None


def test_json_text_may_end_with_a_windows_line_ending():
    assert parse_json("\r\n[1]\r\n", field="body") == [1]


@pytest.mark.parametrize("text", ['{"a": 1,\n // secret\n}', "{\n 'secret': 1}", "\n secret", '[\n "secret', "\n "])
def test_syntax_error_has_a_position_and_a_remedy_but_quotes_no_text(text):
    with pytest.raises(InvalidField, match=r"is not JSON: line 2, column 2: .+; write JSON with") as caught:
        parse_json(text, field="file")
    assert "secret" not in str(caught.value)


@pytest.mark.parametrize(
    ("text", "place"),
    [
        pytest.param('{"a": 1,\n "b": {"a": 1, "\\u0061": 2}}', "line 2, column 16", id="duplicate-key"),
        pytest.param('{"a": 1', "line 1, column 8", id="unclosed"),
        pytest.param('{"a":\n1.5}', "line 2, column 1", id="fraction"),
        pytest.param("[1.0]", "line 1, column 2", id="whole-float"),
        pytest.param("[0, NaN]", "line 1, column 5", id="nan"),
        pytest.param(f"[{2**64}]", "line 1, column 2", id="65-bits"),
        pytest.param("9" * 5000, "line 1, column 1", id="5000-digits"),
        pytest.param('["x", "\\ud83c"]', "line 1, column 7", id="surrogate"),
        pytest.param("{} {}", "line 1, column 4", id="two-documents"),
        pytest.param("[" * 100_000, "", id="too-deep"),
    ],
)
def test_invalid_json_is_rejected_with_position_and_remedy(text, place, text_snapshot):
    with pytest.raises(InvalidField) as caught:
        parse_json(text, field="file")
    assert place in caught.value.message
    assert str(caught.value) == text_snapshot


def test_stream_yields_single_line_and_multi_line_documents_with_line_numbers():
    text = '{"a": "x\u2028\u2029\x85y"}\r\n\n{\n"a": 2}\n[3]'
    assert list(parse_json_stream(text.encode(), field="file")) == [
        (1, {"a": "x\u2028\u2029\x85y"}),
        (3, {"a": 2}),
        (5, [3]),
    ]
