"""The restrictions that Google, OpenAI (with strict mode) and Anthropic put on the schemas of tools."""

from __future__ import annotations

import re

KEYWORDS = {
    "string": {"enum", "minLength", "maxLength"},
    "integer": {"minimum", "maximum"},
    "number": {"minimum", "maximum"},
    "boolean": set(),
    "array": {"items", "minItems", "maxItems"},
}


def assert_portable(schema):
    assert schema.keys() == {"type", "properties", "required"}
    assert schema["type"] == "object"
    assert set(schema["required"]) <= schema["properties"].keys()
    enum_values = 0
    for name, field in schema["properties"].items():
        assert re.fullmatch(r"[A-Za-z_][A-Za-z0-9_]{0,63}", name)
        enum_values += _check_field(field, depth=1)
    assert enum_values <= 1000


def _check_field(field, depth):
    """Check a field at every depth, and return its number of enum values."""
    assert depth <= 10
    kind = field["type"]
    if isinstance(kind, list):
        kind, null = kind
        assert null == "null"
        assert "enum" not in field
    assert field.keys() <= {"type", "description"} | KEYWORDS[kind]
    assert all(isinstance(choice, str) and re.fullmatch(r'[^"\n]+', choice) for choice in field.get("enum", ()))
    assert all(abs(limit) < 2**53 for limit in field.values() if isinstance(limit, int))
    return _check_field(field["items"], depth + 1) if kind == "array" else len(field.get("enum", ()))
