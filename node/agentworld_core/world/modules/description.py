"""Validate a module's JSON description of its actions and events, and embed it in the code.

The format is described in docs/reference/modules.md.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from agentworld_core.codec import Value, encode_value
from agentworld_core.errors import InvalidField
from agentworld_core.hashing import content_id
from agentworld_core.world.modules.manifest import ACTION_STAGES, ModuleManifest, parse_manifest
from agentworld_core.world.modules.parsing import expect_kind_pattern, kind_matches, read_json
from agentworld_core.world.modules.sandbox import DESCRIPTION, check_structure, custom_section
from agentworld_core.world.payloads import TYPES, fits, meaning

SUFFIX = ".description.json"
"""The description of ``lake.wasm`` is ``lake.description.json``."""

_CUSTOM_SECTION_ID = 0
_TEXT, _MAP, _NAMES = {"type": "string"}, {"type": "object"}, {"type": "array", "items": {"type": "string"}}
_DESCRIPTION_KEYS = {
    "about": _TEXT,
    "actions": _MAP,
    "events": _MAP,
    "rows": _NAMES,
    "private_rows": _NAMES,
    "view": {"type": "boolean"},
    "reads_objects": {"type": "boolean"},
    "migrations": _MAP,
}
_PAYLOAD_KEYWORDS = {
    "type": {"enum": ["object"]},
    "description": _TEXT,
    "properties": _MAP,
    "required": _NAMES,
    "additionalProperties": {"type": "boolean"},
}
_FIELD_KEYWORDS = {"type": {}, "description": _TEXT, "default": {}, "enum": {"type": "array", "minItems": 1}}
_ITEM_KEYWORDS = {"array": "items", "object": "additionalProperties"}


def action_kinds(manifest: ModuleManifest) -> list[str]:
    """Return the action kinds that a module subscribes to. An entry that ends with ``*`` is a prefix pattern."""
    return [
        kind
        for subscription in manifest.subscriptions
        if subscription.stage in ACTION_STAGES
        for kind in subscription.kinds
    ]


def may_name_recipients(description: Mapping[str, Any]) -> bool:
    """Return whether an event of a module may have the field ``to``, given the module's description."""
    return bool(description.get("more_events")) or any(
        "to" in schema.get("properties", ()) or schema.get("additionalProperties")
        for schema in description["events"].values()
    )


def parse_payload_schema(value: Value, field: str) -> dict[str, Any]:
    """Validate the JSON Schema of an action or event payload, and return it.

    Raises InvalidField if the schema is invalid or uses a keyword that clients do not support.
    """
    schema = _check_keywords(value, field, _PAYLOAD_KEYWORDS)
    for name, field_schema in schema.get("properties", {}).items():
        _check_field(field_schema, f"{field}.properties.{name}")
    for name in schema.get("required", ()):
        if name not in schema.get("properties", {}):
            raise InvalidField("is none of the properties", field=f"{field}.required", value=name)
    return schema


def _check_field(value: Value, field: str) -> None:
    """Validate the JSON Schema of one payload field, including nested items and its default. Raises InvalidField."""
    type_name = value.get("type") if isinstance(value, dict) else None
    if isinstance(type_name, list) and type_name[1:] == ["null"]:
        type_name = type_name[0]
    keywords = dict[str, Any](_FIELD_KEYWORDS)
    if isinstance(type_name, str) and type_name in TYPES:
        limit_type = "number" if type_name == "number" else "integer"
        keywords |= {limit: {"type": limit_type} for limit in TYPES[type_name][2:4] if limit}
        if type_name in _ITEM_KEYWORDS:
            keywords[_ITEM_KEYWORDS[type_name]] = _MAP
    elif isinstance(value, dict) and "type" in value:
        remedy = f'use {", ".join(TYPES)}, or a nullable type such as ["string", "null"]'
        raise InvalidField("no payload has this type", field=f"{field}.type", value=value["type"], remedy=remedy)
    schema = _check_keywords(value, field, keywords)
    min_keyword, max_keyword = TYPES[type_name][2:4] if isinstance(type_name, str) and type_name in TYPES else ("", "")
    if min_keyword in schema and max_keyword in schema and schema[min_keyword] > schema[max_keyword]:
        message = f"must be at least {schema[min_keyword]}"
        raise InvalidField(message, field=f"{field}.{max_keyword}", value=schema[max_keyword])
    for inner in _ITEM_KEYWORDS.values():
        if inner in schema:
            _check_field(schema[inner], f"{field}.{inner}")
    if "default" in schema and not _all_fit(schema, [schema["default"]]):
        raise InvalidField(f"must be {meaning(schema)}", field=f"{field}.default", value=schema["default"])


def _all_fit(schema: Mapping[str, Any], values: list[Any]) -> bool:
    """Return whether all ``values`` match ``schema``, which must be a valid payload schema.

    Validating each value separately would scan an ``enum`` once per list item, which takes quadratic time. This
    function checks all values of one nesting level together, and so reads each ``enum`` once.
    """
    if "enum" in schema:
        whole_floats = [int(choice) for choice in schema["enum"] if type(choice) is float and _is_small_whole(choice)]
        return set(map(encode_value, values)) <= set(map(encode_value, schema["enum"] + whole_floats))
    outer = {keyword: item for keyword, item in schema.items() if keyword not in _ITEM_KEYWORDS.values()}
    if not all(fits(outer, value) for value in values):
        return False
    containers = [value for value in values if value is not None]
    if "items" in schema:
        return _all_fit(schema["items"], [item for value in containers for item in value])
    if "additionalProperties" in schema:
        return _all_fit(schema["additionalProperties"], [item for value in containers for item in value.values()])
    return True


def _is_small_whole(number: float) -> bool:
    return number.is_integer() and abs(number) < 2**63


def _check_keywords(value: Value, field: str, keywords: Mapping[str, Any]) -> dict[str, Any]:
    """Return the value if it is a map whose keys are all in ``keywords`` and whose values match the schemas there.

    Raises InvalidField otherwise.
    """
    if not isinstance(value, dict):
        raise InvalidField("must be an object", field=field, value=value)
    for keyword, item in value.items():
        if keyword not in keywords:
            raise InvalidField("is not known here", field=f"{field}.{keyword}", remedy=f"use {', '.join(keywords)}")
        if not fits(keywords[keyword], item):
            raise InvalidField(f"must be {meaning(keywords[keyword])}", field=f"{field}.{keyword}", value=item)
    return value


def embed_description(code: bytes, manifest: dict[str, Any], text: bytes, *, file: str) -> tuple[bytes, dict[str, Any]]:
    """Validate a JSON description and append it to a module's code as a custom section.

    Returns the new code, and the manifest with the new ``wasm_hash``. A description that this function appended earlier
    is replaced. ``file`` names the description in errors. Raises InvalidField.
    """
    description = _check_keywords(read_json(text, file, floats=True), file, _DESCRIPTION_KEYS)
    kinds = action_kinds(parse_manifest(manifest))
    for part in ("actions", "events"):
        for kind, schema in description.get(part, {}).items():
            expect_kind_pattern(kind, f"{file}.{part}.{kind}")
            parse_payload_schema(schema, f"{file}.{part}.{kind}")
            if part == "actions" and not any(kind_matches(pattern, kind) for pattern in kinds):
                remedy = f"the module's manifest subscribes to: {', '.join(kinds) or 'none'}"
                raise InvalidField("is no action of the module", field=f"{file}.actions", value=kind, remedy=remedy)
    check_structure(code)
    code = code.removesuffix(_encode_section(custom_section(code, DESCRIPTION)))
    if custom_section(code, DESCRIPTION):
        raise InvalidField(
            "the code has a description from elsewhere", field=file, remedy="remove one of the two descriptions"
        )
    code += _encode_section(json.dumps(description, ensure_ascii=False, separators=(",", ":")).encode())
    return code, {**manifest, "wasm_hash": content_id(code)}


def _encode_section(content: bytes) -> bytes:
    """Encode the description section. Its size is padded to five LEB128 bytes, as WebAssembly allows."""
    body = bytes([len(DESCRIPTION)]) + DESCRIPTION + content
    padded_size = [(len(body) >> shift) & 0x7F | 0x80 for shift in range(0, 28, 7)] + [0]
    return bytes([_CUSTOM_SECTION_ID, *padded_size]) + body
