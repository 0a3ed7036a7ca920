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
    "number": (float, "a number", "minimum", "maximum", "from", ""),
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
        choices = [(type(choice), choice) for choice in schema["enum"]]
        return (type(value), value) in choices or (type(value) is int and (float, value) in choices)
    type_name = schema.get("type")
    if type(type_name) is list:
        if value is None:
            return True
        type_name = type_name[0]
    if type_name not in TYPES:
        return True
    python_type, _, min_keyword, max_keyword, _, _ = TYPES[type_name]
    if type(value) is not python_type and not (python_type is float and type(value) is int):
        return False
    if python_type is int or python_type is float:
        size = value
    elif min_keyword:
        size = len(value)
    else:
        size = 0
    if size < schema.get(min_keyword, size) or size > schema.get(max_keyword, size):
        return False
    item_schema = _item_schema(schema) if python_type is list or python_type is dict else None
    if not item_schema:
        return True
    items = value if python_type is list else value.values()
    item_type = item_schema.get("type")
    if len(item_schema) == 1 and item_type in ("integer", "number", "string", "boolean"):
        allowed = {int, float} if item_type == "number" else {TYPES[item_type][0]}
        return set(map(type, items)) <= allowed  # a call for each item would use up the fuel
    return all(fits(item_schema, item) for item in items)


def float_fields(schema: Mapping[str, Any]) -> dict[str, Any]:
    """Return the schemas of the payload fields that declare a float at any depth, by name."""
    return {name: field for name, field in schema.get("properties", {}).items() if declares_float(field)}


def declares_float(schema: Mapping[str, Any]) -> bool:
    """Return whether a schema has the type ``number`` or a float among its choices, at any depth."""
    if "enum" in schema:
        return float in [type(choice) for choice in schema["enum"]]
    item_schema = _item_schema(schema)
    return declares_float(item_schema) if item_schema else schema.get("type") in ("number", ["number", "null"])


def with_floats(fields: Mapping[str, Any], payload: Mapping[str, Any]) -> dict[str, Any]:
    """Return a valid payload with floats instead of integers wherever its ``float_fields`` declare them.

    JSON from JavaScript or from a language model cannot tell 1.0 from 1. A default such as ``speed: float = 1`` is
    converted too.
    """
    converted = dict(payload)
    for name, schema in fields.items():
        if name in payload or "default" in schema:
            converted[name] = _to_floats(schema, payload.get(name, schema.get("default")))
    return converted


def _to_floats(schema: Mapping[str, Any], value: Any) -> Any:
    if type(value) is int:
        is_choice = "enum" in schema and (int, value) in [(type(choice), choice) for choice in schema["enum"]]
        return value if is_choice else float(value)
    if "enum" in schema or type(value) not in (list, dict):
        return value
    item_schema = _item_schema(schema)
    if type(value) is dict:
        return {key: _to_floats(item_schema, item) for key, item in value.items()}
    if item_schema.get("type") == "number":
        return list(map(float, value))  # a call for each item would use up the fuel
    return [_to_floats(item_schema, item) for item in value]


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
