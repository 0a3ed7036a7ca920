"""YAML and JSON manifests are parsed to the same values as in Kubernetes."""

import pytest
import yaml

from agentworld_core.errors import InvalidField
from agentworld_supervisor.yaml_documents import read_documents


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("y", True),
        ("off", False),
        ("010", 8),
        ("0x10", 16),
        ("4_0", 40),
        ("4.0", 4),
        ("0.5", 0.5),
        ("1:30", "1:30"),
        ("2026-01-01", "2026-01-01"),
        ("=", "="),
        ("~", None),
        ("1\t# one", 1),
    ],
)
def test_scalars_are_parsed_as_in_kubernetes(text, value):
    (document,) = read_documents(f"a: {text}\n".encode(), field="file")
    assert (document, type(document["a"])) == ({"a": value}, type(value))


def test_keys_become_strings_and_merge_keys_are_supported():
    text = b"a: &a {1: x, b: 1}\nc: {<<: *a, b: 2}"
    assert read_documents(text, field="file") == [{"a": {"1": "x", "b": 1}, "c": {"1": "x", "b": 2}}]


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le"])
def test_windows_files_are_read_also_after_they_were_joined(encoding):
    parts = [text.encode(encoding) for text in ("a: |\r\n  ü\r\n", "---\r\nb: 2\r\n")]
    assert read_documents(b"".join(parts), field="file") == [{"a": "ü\n"}, {"b": 2}]


def test_json_and_json_like_yaml_are_parsed():
    text = b'{\n\t"a": "\\ud83c\\udf0d",\n\t"b": 4.0\n}\n{"a": 0.5}'
    assert read_documents(text, field="file") == [{"a": "\N{EARTH GLOBE EUROPE-AFRICA}", "b": 4}, {"a": 0.5}]
    assert read_documents(b'{"a": 1}\n---\n{"a": 2}', field="file") == [{"a": 1}, {"a": 2}]
    assert read_documents(b"{a: b}", field="file") == [{"a": "b"}]
    with_yaml = b'{"a": "#,]", # one\n "b": [1, 2, ], # two\n}'
    assert read_documents(with_yaml, field="file") == [{"a": "#,]", "b": [1, 2]}]


@pytest.mark.parametrize(
    ("text", "place"),
    [
        pytest.param("a: 1\nb: {c: 1, 'c': 2}", "line 2, column 11", id="duplicate key"),
        pytest.param("a:\n\tb: 1", "line 2, column 1", id="tab"),
        pytest.param('a: "b\nc: d', "line 1, column 4", id="unclosed quote"),
        pytest.param("a: b: c", "line 1, column 5", id="unquoted colon"),
        pytest.param("a:\xa0b\nc: d", "line 2, column 2", id="no-break space"),
        pytest.param("```yaml\na: 1\n```", "line 1, column 1", id="code fence"),
        pytest.param('// one\n{"a": 1}', "line 1, column 1", id="comment before json"),
        pytest.param('a: "\\ud83c"', "line 1, column 4", id="surrogate"),
        pytest.param("a: 12345678901234567890123456789012", "line 1, column 4", id="large integer"),
        pytest.param(r'a: "\UFFFFFFFF"', "", id="invalid code point"),
        pytest.param("a: .inf", "line 1, column 4", id="infinity"),
        pytest.param("a: !!bool maybe", "line 1, column 4", id="invalid boolean"),
        pytest.param("a: !!timestamp x", "line 1, column 4", id="unknown tag"),
        pytest.param("a: !!map [1]", "line 1, column 4", id="list tagged as mapping"),
        pytest.param('{"a": 1, // one\n"b": 2}', "line 1, column 10", id="comment in json"),
        pytest.param('{"a": 1, "a": 2}', "line 1, column 10", id="duplicate key in json"),
        pytest.param('{"a": 1e999}', "line 1, column 7", id="large number in json"),
        pytest.param("a: " + "[" * 1000, "", id="deep nesting"),
    ],
)
def test_parse_error_has_its_position_and_a_remedy(text, place, text_snapshot):
    with pytest.raises(InvalidField) as caught:
        read_documents(text.encode(), field="file")
    assert place in caught.value.message
    # If PyYAML has detected the error, its own description follows the position. Only the remedy is ours then.
    is_from_pyyaml = isinstance(caught.value.__context__, yaml.MarkedYAMLError)
    assert (caught.value.remedy if is_from_pyyaml else str(caught.value)) == text_snapshot


@pytest.mark.parametrize(
    "text",
    [
        "kind: Secret\nstringData: {token: *9876543210987654321098}",
        "kind: Secret\nstringData:\n  token: !9876543210987654321098",
        "kind: Secret\nstringData:\n  token: !9876543210987654321098!x",
        "kind: Secret\nstringData: {token: &9876543210987654321098 , previous: &9876543210987654321098 }",
        "kind: Secret\nstringData: {token: 9876543210987654321098}",
        '{"kind": "Secret", "stringData": {"token": x9876543210987654321098}}',
        '{"kind": "Secret", "stringData": {"token": "9876543210987654321098" "other": ""}}',
    ],
)
def test_syntax_error_gives_the_position_but_no_part_of_a_secret(text):
    with pytest.raises(InvalidField, match=r"line \d+, column \d+") as raised:
        read_documents(text.encode(), field="secret.yaml")
    assert "4321" not in f"{raised.value} {raised.value.as_dict()}"
