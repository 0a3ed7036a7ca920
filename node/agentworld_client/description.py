"""Build and query a world's description: the actions that the kernel and the modules accept, and their events.

Payloads are described with JSON Schema. A module carries its own description in a custom section of its WebAssembly
code.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any

from agentworld_client.events import module_state
from agentworld_client.formats.json_format import document
from agentworld_core.codec import Value, decode_value, encode_value
from agentworld_core.errors import InvalidField
from agentworld_core.world.actions import payload_schemas_for
from agentworld_core.world.modules.apply import read_artifact
from agentworld_core.world.modules.description import action_kinds, parse_payload_schema
from agentworld_core.world.modules.governance import GOVERNANCE_FIELDS
from agentworld_core.world.modules.manifest import ModuleManifest
from agentworld_core.world.modules.module_table import open_table
from agentworld_core.world.modules.parsing import expect_kind_pattern, kind_matches, read_json
from agentworld_core.world.modules.sandbox import DESCRIPTION, custom_section, initial_state
from agentworld_core.world.payloads import meaning, refusal
from agentworld_core.world.state import MAX_PROTOCOL_VERSION, StateDraft
from agentworld_core.world.tree import Tree


def description_of(tree: Tree) -> dict[str, Any]:
    """Return the description of the world with this state: the built-in ``actions``, and the ``modules`` by id."""
    table, draft = open_table(tree), StateDraft(tree)
    modules = table.modules if table else ()
    return described_by([(module, read_artifact(draft, module.wasm_hash) or b"") for module in modules], draft.rules)


def described_by(modules: Iterable[tuple[ModuleManifest, bytes]], rules: int = MAX_PROTOCOL_VERSION) -> dict[str, Any]:
    """Return the description of a world's actions and events, given the manifest and the code of each module.

    ``rules`` is the world's protocol version, which determines the built-in actions.
    """
    return {
        "actions": payload_schemas_for(rules),
        "modules": {module.module_id: _describe_module(module, code) for module, code in modules},
    }


def _describe_module(module: ModuleManifest, code: bytes) -> dict[str, Any]:
    """Return the description that is embedded in a module's code, completed from its manifest."""
    text = custom_section(code, DESCRIPTION) or b"{}"
    try:
        declared = read_json(text, "description", floats=True)
    except InvalidField:  # governance has approved the module despite its malformed description
        # Without this key, players would be shown the state that the view is meant to hide.
        declared = {"view": True} if re.search(rb'"view"\s*:\s*true', text) else {}
    declared = declared if isinstance(declared, dict) else {}
    state, kinds = initial_state(code), action_kinds(module)
    actions = {
        kind: schema
        for kind, schema in _schemas(declared.get("actions")).items()
        if any(kind_matches(pattern, kind) for pattern in kinds) and kind not in GOVERNANCE_FIELDS
    }
    actions |= {kind: {"type": "object"} for kind in sorted(kinds) if kind not in actions}
    # Clients take the last entry that matches a kind, so patterns come first. The rest keeps the author's order.
    actions = {kind: actions[kind] for kind in sorted(actions) if kind.endswith("*")} | actions
    return {
        **declared,
        "version": module.version,
        "wasm_hash": module.wasm_hash,
        "actions": actions,
        "events": _schemas(declared.get("events")),
        "start": document(module_state(state)) if state else None,
    }


def _schemas(declared: Value) -> dict[str, dict[str, Any]]:
    """Return the payload schemas that a module declares for its actions or events, skipping unsupported ones."""
    schemas = {}
    for kind, schema in declared.items() if isinstance(declared, dict) else ():
        with suppress(InvalidField):  # another tool may have written a schema that we do not support
            schemas[kind] = {"type": "object", **parse_payload_schema(schema, expect_kind_pattern(kind, "kind"))}
    return schemas


def find_undeclared_tables(module: Mapping[str, Any], tables: Iterable[str]) -> list[str]:
    """Return the names in ``tables`` that a module does not have, according to its description ``module``.

    The result is empty if the description has no complete list of tables, as when a script computes table names at run
    time.
    """
    declared = module.get("rows")
    if not isinstance(declared, list) or module.get("more_rows"):
        return []
    return [table for table in tables if table not in declared]


def module_refusal(description: Mapping[str, Any] | None, kind: str, payload: dict[str, Value]) -> str:
    """Check a payload against the modules' schemas, and return the reason for refusing it.

    Returns an empty string if the payload fits, or if ``description`` is None.
    """
    if description is None:
        return ""
    sent: Any = decode_value(encode_value(payload))
    for module_id, schema in payloads_of(description, kind).items():
        if module_id and (reason := refusal(kind, schema, sent)):
            return f"{module_id} refuses it: {reason}"
    return ""


def field_text(payload: Mapping[str, Any], name: str) -> str:
    """Return the help text for the field ``name`` of a payload schema: its type, its purpose, and if it is optional."""
    schema = payload["properties"][name]
    default = f", defaults to {json.dumps(schema['default'], ensure_ascii=False)}" if "default" in schema else ""
    optional_note = "" if name in payload.get("required", ()) else f"optional{default}"
    return "; ".join(filter(None, (meaning(schema) or "any value", schema.get("description"), optional_note)))


def example(schema: Mapping[str, Any]) -> dict[str, Any]:
    """Return an example payload for a schema, with only the required fields."""
    return {name: _example_value(schema["properties"][name]) for name in schema.get("required", ())}


def _example_value(schema: Mapping[str, Any]) -> Any:
    """Return a simple value that satisfies a schema."""
    type_name = None if "enum" in schema else schema.get("type")
    match type_name[0] if isinstance(type_name, list) else type_name:
        case "integer" | "number":
            return max(schema.get("minimum", 1), min(schema.get("maximum", 1), 1))
        case "array":
            return [_example_value(schema.get("items", {}))] * schema.get("minItems", 0)
        case "object":
            return {}
        case "boolean":
            return True
    return schema.get("enum", ["text"[: schema.get("maxLength")].ljust(schema.get("minLength", 0), ".")])[0]


def actions_of(description: Mapping[str, Any]) -> dict[str, dict[str, Any]]:
    """Return the payload schema of each action kind in a description, including patterns such as ``lake.*``.

    If several modules handle a kind, the last schema that lists its fields is used. If none lists them, the schema
    comes from the module whose id is the kind's prefix, or else from the first.
    """
    schemas = dict(description["actions"])
    for module_id, module in description["modules"].items():
        for kind, schema in module["actions"].items():
            is_own = kind.startswith(f"{module_id}.") and "properties" not in schemas.get(kind, {})
            if "properties" in schema or kind not in schemas or is_own:
                schemas[kind] = schema
    return schemas


def payloads_of(description: Mapping[str, Any], kind: str) -> dict[str, dict[str, Any]]:
    """Return the payload schemas for an action kind, by the id of the handling module. The kernel's id is ``""``.

    For a built-in kind, modules that do not list any fields are left out.
    """
    schemas = {"": description["actions"][kind]} if kind in description["actions"] else {}
    for module_id, module in description["modules"].items():
        for pattern, schema in module["actions"].items():
            if kind_matches(pattern, kind) and ("properties" in schema or kind not in description["actions"]):
                schemas[module_id] = schema
    return schemas
