"""The ``agentworld types`` command, which generates Python or TypeScript types from a world's JSON schemas.

The schemas come from modules and are untrusted, so their field names and descriptions are escaped in the generated
code.
"""

from __future__ import annotations

import json
import keyword
import re
from collections.abc import Iterable, Iterator, Mapping
from enum import StrEnum
from pathlib import Path
from typing import Annotated, Any

import typer

from agentworld_client.description import actions_of, described_by, field_text
from agentworld_client.gateway import GatewayClient
from agentworld_core.world.modules.manifest import parse_manifest
from agentworld_core.world.state import MAX_PROTOCOL_VERSION
from agentworld_node.cli.app import Answer, app, command
from agentworld_node.cli.formats import print_line
from agentworld_node.cli.module_files import read_module
from agentworld_node.cli.options import DEFAULT_GATEWAY, Gateway

_Schemas = Mapping[str, Mapping[str, Any]]
_HEADER = "Actions and events of a world. Made by `agentworld types`: make it again when the rules change."
_PYTHON_TYPES = {"integer": "int", "string": "str", "boolean": "bool", "array": "list[{}]", "object": "dict[str, {}]"}
_PYTHON_TYPES |= {"null": "None", "any": "Any", "enum": "Literal[{}]"}
_TYPESCRIPT_TYPES = {"integer": "number | bigint", "array": "Array<{}>", "object": "Record<string, {}>", "enum": "{}"}


class Language(StrEnum):
    """The languages for which types can be generated."""

    python = "python"
    typescript = "typescript"


@command(app)
async def types(
    language: Annotated[Language, typer.Argument(metavar="LANGUAGE", help="python or typescript.")],
    files: Annotated[
        list[Path] | None, typer.Argument(metavar="FILE…", help="Modules; default: those of the running world.")
    ] = None,
    gateway: Gateway = DEFAULT_GATEWAY,
) -> Answer:
    """Generate types for the actions and events of a world, for example ``types python > town_types.py``."""
    if files:
        modules = [(parse_manifest(item.manifest), item.code) for item in map(read_module, files)]
        description = described_by(modules, MAX_PROTOCOL_VERSION)
    else:
        async with GatewayClient(gateway) as client:
            description = await client.description()
    events = {kind: item for module in description["modules"].values() for kind, item in module["events"].items()}
    text = "\n".join(
        (_generate_python if language is Language.python else _generate_typescript)(actions_of(description), events)
    )
    return Answer({"language": language, "text": text + "\n"}, lambda: [*map(print_line, text.split("\n"))])


def _type_expression(schema: Mapping[str, Any], type_names: Mapping[str, str]) -> str:
    """Return the type expression for a JSON schema.

    ``type_names`` maps schema types to the target language. A type that it does not list keeps its schema name.
    """
    if "enum" in schema and not any(isinstance(item, list | dict) for item in schema["enum"]):
        choices = (
            ", ".join(map(repr, schema["enum"]))
            if type_names is _PYTHON_TYPES
            else " | ".join(map(_literal, schema["enum"]))
        )
        return type_names["enum"].format(choices)
    kinds, item_schema = schema.get("type", "any"), schema.get("items") or schema.get("additionalProperties")
    item_type = _type_expression(item_schema, type_names) if item_schema else type_names.get("any", "any")
    return " | ".join(
        type_names.get(item, item).format(item_type) for item in (kinds if isinstance(kinds, list) else [kinds])
    )


def _literal(value: object) -> str:
    """Return a literal that is valid in both Python and TypeScript, escaped so that a module cannot inject code."""
    return json.dumps(value, ensure_ascii=False).replace("\u2028", "\\u2028").replace("\u2029", "\\u2029")


def _generate_typescript(actions: _Schemas, events: _Schemas) -> Iterator[str]:
    """Yield the lines of a TypeScript file with the interfaces ``Actions`` and ``Events``."""

    def comment(text: str | None, indent: str) -> list[str]:
        return [f"{indent}/** {' '.join(text.split()).replace('*/', '* /')} */"] if text else []

    yield f"// {_HEADER}"
    for title, schemas in (("Actions", actions), ("Events", events)):
        yield f"\nexport interface {title} {{"
        for kind, payload in schemas.items():
            yield from comment(payload.get("description"), "  ")
            key = f"[kind: `{kind[:-1]}${{string}}`]" if kind.endswith("*") else _literal(kind)
            if kind.endswith("*") or not payload.get("properties"):
                yield f"  {key}: Record<string, any>;"
                continue
            yield f"  {key}: {{"
            for name, schema in payload["properties"].items():
                yield from comment(field_text(payload, name) if schemas is actions else None, "    ")
                mark = "" if name in payload.get("required", ()) else "?"
                yield f"    {_literal(name)}{mark}: {_type_expression(schema, _TYPESCRIPT_TYPES)};"
            yield "  };"
        yield "}"


def _generate_python(actions: _Schemas, events: _Schemas) -> Iterator[str]:
    """Yield the lines of a Python module with a TypedDict per payload, and a class with a method per action."""
    yield f'"""{_HEADER}"""\n'
    yield "from collections.abc import Awaitable, Callable"
    yield "from typing import Any, Literal, NotRequired, TypedDict, Unpack  # noqa: F401\n"
    yield "from agentworld_client.agent import ConnectedAgent\nfrom agentworld_core.messages import Receipt\n"
    methods = []
    for suffix, schemas in (("Payload", actions), ("Event", events)):
        for kind, (method, title) in _assign_identifiers(schemas).items():
            payload, title = schemas[kind], title + suffix  # noqa: PLW2901
            fields, doc_parts = [], [payload.get("description", kind)]
            for name, schema in payload.get("properties", {}).items():
                form = "{}" if name in payload.get("required", ()) else "NotRequired[{}]"
                fields.append(f"{_literal(name)}: {form.format(_type_expression(schema, _PYTHON_TYPES))}")
                doc_parts.append(f"{name}: {field_text(payload, name)}.")
            if fields:
                yield f'{title} = TypedDict("{title}", {{{", ".join(fields)}}})'
            if schemas is actions:
                kwargs_type = f"Unpack[{title}]" if fields else "Any"
                methods += [
                    f"\n    async def {method}(self, /, **payload: {kwargs_type}) -> Receipt:",
                    f'        ""{_literal(" ".join(doc_parts))}""',
                    f"        return await self.__act({_literal(kind)}, **payload)",
                ]
    yield '\n\nclass Actions:\n    """What an agent can do."""\n'
    yield "    def __init__(self, agent: ConnectedAgent) -> None:"
    yield "        self.__act: Callable[..., Awaitable[Receipt]] = agent.act"
    yield from methods


def _assign_identifiers(kinds: Iterable[str]) -> dict[str, tuple[str, str]]:
    """Map each kind without a wildcard to a unique method and type name, such as ``lake_fish`` and ``LakeFish``."""
    identifiers: dict[str, tuple[str, str]] = {}
    for kind in (kind for kind in kinds if "*" not in kind):
        method = re.sub(r"^(?![a-z])", "do_", re.sub(r"\W", "_", kind))
        title = method.title().replace("_", "")
        while keyword.iskeyword(method) or any(
            method == used_method or title == used_title for used_method, used_title in identifiers.values()
        ):
            method, title = f"{method}_", f"{title}_"
        identifiers[kind] = method, title
    return identifiers
