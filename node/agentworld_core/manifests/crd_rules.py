"""What the resource definitions refuse and ``read`` takes, because it also reads what was stored before a rule.

Who applies a manifest on one machine is told what an API server would say: both follow the same declarations.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any

from agentworld_core.errors import InvalidField
from agentworld_core.manifests.fields import Check, Rule, fields_of, mapping, read
from agentworld_core.manifests.resources import Resource

_TYPES: Mapping[str, type | tuple[type, ...]] = {"string": str, "integer": int}
_MATCHES = re.compile(r"self\.matches\(r'(.+)'\)")
_MOMENT = r"^\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?(Z|[+-]\d\d:\d\d)$"


def beyond_definition(resource: Resource, manifest: Mapping[str, Any]) -> list[InvalidField]:
    """Returns what an API server would refuse in the manifest of a resource that we have read."""
    return list(_below(type(resource.spec), manifest.get("spec"), "spec"))


def _below(spec: type[Any], given: object, path: str) -> Iterator[InvalidField]:
    for name, field in fields_of(spec).items():
        value = given.get(name) if isinstance(given, Mapping) else None
        if value not in (None, "", {}):  # these stand for the default
            yield from _in_value(field.check, value, f"{path}.{name}", field.marks)


def _in_value(check: Check, value: Any, path: str, marks: tuple[Any, ...] = ()) -> Iterator[InvalidField]:
    """Yields what the words of OpenAPI and the rules for a text say against a value, and against all below it."""
    words = check.schema
    allowed = [words["type"]] if "type" in words else [item["type"] for item in words.get("anyOf", ())]
    types = tuple(_TYPES[name] for name in allowed if name in _TYPES)
    if types and not isinstance(value, types):
        remedy = "put it in quotes" if str in types and isinstance(value, (int, float)) else None
        yield InvalidField(f"must be {' or '.join(allowed)}", field=path, value=value, remedy=remedy)
        return
    if isinstance(value, str):
        patterns = {words["pattern"]: check.format_rule.message} if check.format_rule else {}
        patterns |= {_MOMENT: "is no time such as 2026-01-31T12:00:00Z"} if words.get("format") == "date-time" else {}
        rules = [mark for mark in marks if isinstance(mark, Rule)]
        patterns |= {found[1]: rule.message for rule in rules if (found := _MATCHES.fullmatch(rule.cel))}
        for pattern, says in patterns.items():
            if re.search(pattern, value) is None:
                yield InvalidField(says, field=path)  # without the value, which may have secrets in it
    if isinstance(check.of, type):
        if check.take is mapping and hasattr(check.of, "RULES"):  # what is passed on has not been read
            yield from _unread(check.of, value, path)
        yield from _below(check.of, value, path)
    elif isinstance(check.of, Check):
        rows = value.items() if isinstance(value, Mapping) else enumerate(value)
        for name, item in rows:
            yield from _in_value(check.of, item, f"{path}[{name}]" if isinstance(name, int) else f"{path}.{name}")


def _unread(spec: type[Any], value: object, path: str) -> Iterator[InvalidField]:
    try:
        read(spec, value)
    except InvalidField as error:
        yield InvalidField(error.message, field=path, remedy=error.remedy)
