"""Validate an action's payload against the JSON Schema of its rule.

This file is also compiled into rule modules, so clients and worlds refuse a payload with the same text. It must stay
within the Python subset that MicroPython supports, and any change to its code changes the hash of newly built modules.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Mapping
    from typing import Any

# For each JSON Schema type: the Python type, its name in messages, the schema keywords for the lower and upper limit,
# and the words before and after a limit in messages.
TYPES: dict[str, tuple[Any, ...]] = {
    "integer": (int, "a whole number", "minimum", "maximum", "from", ""),
    "string": (str, "text", "minLength", "maxLength", "of", " characters"),
    "array": (list, "a list", "minItems", "maxItems", "of", " items"),
    "boolean": (bool, "true or false", "", "", "", ""),
    "object": (dict, "an object", "", "", "", ""),
}


def refusal(kind: str, schema: Mapping[str, Any], payload: Mapping[str, Any]) -> str:
    """Return the reason why a payload is invalid for an action of this kind, or an empty string if it is valid."""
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
    """Return whether a value matches a schema, including its limits and the items of a list or an object."""
    if "enum" in schema:
        # compare the types too, because 1 == True
        return (type(value), value) in [(type(one), one) for one in schema["enum"]]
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
    """Describe the values that a schema allows, such as ``a whole number from 1 to 10``.

    Returns an empty string if the schema allows any value.
    """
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
    """Return the schema for the items of a list or the values of an object, or an empty dict if there is none."""
    inner = schema.get("items") or schema.get("additionalProperties")
    return inner if type(inner) is dict else {}
