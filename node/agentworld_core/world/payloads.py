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
                return f"{kind} has no {name[:80]}; it takes {', '.join(fields) or 'nothing'}"
    for name in schema.get("required", ()):
        if name not in payload:
            return f"{kind} needs {name}; it takes {', '.join(fields)}"
    for name in fields:
        if name in payload and not fits(fields[name], payload[name]):
            return f"{name} must be {meaning(fields[name])}, not {_start_of_repr(payload[name], 80)[:80]}"
    return ""


def _start_of_repr(value: Any, length: int) -> str:
    """Return a text that starts like ``repr(value)``, for at least ``length`` characters.

    The whole ``repr`` of a large value would use up the fuel of a call.
    """
    if type(value) in (str, bytes):
        return repr(value[: max(length, 0)])
    if type(value) not in (list, dict):
        return repr(value)
    opening, closing = "[]" if type(value) is list else "{}"
    text = opening
    for item in value:
        if len(text) >= length:
            break
        if text != opening:
            text += ", "
        text += _start_of_repr(item, length - len(text))
        if type(value) is dict:
            text += ": " + _start_of_repr(value[item], length - len(text))
    return text + closing


def fits(schema: Mapping[str, Any], value: Any) -> bool:
    """Return whether a value matches a schema, including its limits and the items of a list or an object."""
    if "enum" in schema:
        # compare the types too, because 1 == True
        return (type(value), value) in [(type(choice), choice) for choice in schema["enum"]]
    type_name = schema.get("type")
    if type(type_name) is list:
        if value is None:
            return True
        type_name = type_name[0]
    if type_name not in TYPES:
        return True
    python_type, _, min_keyword, max_keyword, _, _ = TYPES[type_name]
    if type(value) is not python_type:
        return False
    if python_type is int:
        size = value
    elif min_keyword:
        size = len(value)
    else:
        size = 0
    if size < schema.get(min_keyword, size) or size > schema.get(max_keyword, size):
        return False
    item_schema = _item_schema(schema)
    if not item_schema:
        return True
    items = value if python_type is list else value.values()
    item_type = item_schema.get("type")
    if len(item_schema) == 1 and item_type in ("integer", "string", "boolean"):
        return set(map(type, items)) <= {TYPES[item_type][0]}  # a call for each item would use up the fuel
    return all(fits(item_schema, item) for item in items)


def meaning(schema: Mapping[str, Any]) -> str:
    """Describe the values that a schema allows, such as ``a whole number from 1 to 10``.

    Returns an empty string if the schema allows any value.
    """
    if "enum" in schema:
        return "one of " + ", ".join([str(choice) for choice in schema["enum"]])
    type_name = schema.get("type")
    if type(type_name) is list:
        return meaning({**schema, "type": type_name[0]}) + " or null"
    if type_name not in TYPES:
        return ""
    _, text, min_keyword, max_keyword, prefix, unit = TYPES[type_name]
    low, high = schema.get(min_keyword), schema.get(max_keyword)
    if low is not None:
        text += f" {prefix} {low}" + ("" if high in (None, low) else f" to {high}") + unit
    elif high is not None:
        text += f" of at most {high}{unit}"
    item_text = meaning(_item_schema(schema))
    return f"{text}, each {item_text}" if item_text else text


def _item_schema(schema: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the schema for the items of a list or the values of an object, or an empty dict if there is none."""
    item_schema = schema.get("items") or schema.get("additionalProperties")
    return item_schema if type(item_schema) is dict else {}
