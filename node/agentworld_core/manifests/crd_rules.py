"""Local emulation of the CRD validation that the manifest parser does not perform.

``read_spec`` is more lenient than the CRDs, because it must also parse resources that were stored before a constraint
was added. The local supervisor has no API server, so it runs these extra checks when a manifest is applied. They are
derived from the same declarations as the CRDs, so a user gets the same errors on one machine as on Kubernetes.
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
    """Return the errors that an API server would report for a ``manifest`` that was already parsed into
    ``resource``.
    """
    return list(_below(type(resource.spec), manifest.get("spec"), "spec"))


def _below(spec: type[Any], given: object, path: str) -> Iterator[InvalidField]:
    """Yield the CRD violations in the raw ``data`` of one spec class."""
    for name, field in fields_of(spec).items():
        value = given.get(name) if isinstance(given, Mapping) else None
        if value not in (None, "", {}):  # An empty value selects the default.
            yield from _in_value(field.check, value, f"{path}.{name}", field.marks)


def _in_value(check: Check, value: Any, path: str, marks: tuple[Any, ...] = ()) -> Iterator[InvalidField]:
    """Yield the violations of OpenAPI types, formats and pattern rules in a raw value and in its nested values."""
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
                yield InvalidField(says, field=path)  # The value is omitted because it may contain credentials.
    if isinstance(check.of, type):
        # The parser skips passthrough values, so the rules of their class have not been checked yet.
        if check.take is mapping and hasattr(check.of, "RULES"):
            yield from _unread(check.of, value, path)
        yield from _below(check.of, value, path)
    elif isinstance(check.of, Check):
        rows = value.items() if isinstance(value, Mapping) else enumerate(value)
        for name, item in rows:
            yield from _in_value(check.of, item, f"{path}[{name}]" if isinstance(name, int) else f"{path}.{name}")


def _unread(spec: type[Any], value: object, path: str) -> Iterator[InvalidField]:
    """Parse a passthrough value as ``spec``, and yield the first error if it is invalid."""
    try:
        read(spec, value)
    except InvalidField as error:
        yield InvalidField(error.message, field=path, remedy=error.remedy)
