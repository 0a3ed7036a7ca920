"""What is wrong with the payload of an action, by the JSON Schema that its rule has for it.

The interpreter of rules runs this very file, so a client and a world say the same.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Mapping
    from typing import Any

TYPES: dict[str, tuple[Any, ...]] = {  # by their names in a schema: the type, its words, and the names of its limits
    "integer": (int, "a whole number", "minimum", "maximum", "from", ""),
    "string": (str, "text", "minLength", "maxLength", "of", " characters"),
    "array": (list, "a list", "minItems", "maxItems", "of", " items"),
    "boolean": (bool, "true or false", "", "", "", ""),
    "object": (dict, "an object", "", "", "", ""),
}


def refusal(kind: str, schema: Mapping[str, Any], payload: Mapping[str, Any]) -> str:
    """Returns why a payload is not one for actions of this kind, in a sentence; nothing when it is one."""
    fields = schema.get("properties", {})
    if schema.get("additionalProperties") is False:
        for name in payload:
            if name not in fields:
                return f"{kind} has no {name}; it takes {', '.join(fields) or 'nothing'}"
    for name in schema.get("required", ()):
        if name not in payload:
            return f"{kind} needs {name}; it takes {', '.join(fields)}"
    for name in fields:
        if name in payload and not fits(fields[name], payload[name]):
            return f"{name} must be {meaning(fields[name])}, not {repr(payload[name])[:80]}"
    return ""


def fits(schema: Mapping[str, Any], value: Any) -> bool:
    """True when a value is what its schema says."""
    if "enum" in schema:
        return (type(value), value) in [(type(one), one) for one in schema["enum"]]  # 1 is not True
    name = schema.get("type")
    if type(name) is list:
        if value is None:
            return True
        name = name[0]
    if name not in TYPES:
        return True
    kind, _, least, most, _, _ = TYPES[name]
    if type(value) is not kind:
        return False
    if kind is int:
        size = value
    elif least:
        size = len(value)
    else:
        size = 0
    if size < schema.get(least, size) or size > schema.get(most, size):
        return False
    inner = _inner(schema)
    return not inner or all(fits(inner, item) for item in (value if kind is list else value.values()))


def meaning(schema: Mapping[str, Any]) -> str:
    """Returns what a value should be, such as ``a whole number from 1 to 10``; nothing where it may be any."""
    if "enum" in schema:
        return "one of " + ", ".join([str(one) for one in schema["enum"]])
    name = schema.get("type")
    if type(name) is list:
        return meaning({**schema, "type": name[0]}) + " or null"
    if name not in TYPES:
        return ""
    _, says, least, most, begins, ends = TYPES[name]
    low, high = schema.get(least), schema.get(most)
    if low is not None:
        says += f" {begins} {low}" + ("" if high in (None, low) else f" to {high}") + ends
    elif high is not None:
        says += f" of at most {high}{ends}"
    inner = meaning(_inner(schema))
    return f"{says}, each {inner}" if inner else says


def _inner(schema: Mapping[str, Any]) -> Mapping[str, Any]:
    """Returns the schema of what a list or an object holds."""
    inner = schema.get("items") or schema.get("additionalProperties")
    return inner if type(inner) is dict else {}
