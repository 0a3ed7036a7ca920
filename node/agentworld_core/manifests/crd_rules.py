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
from agentworld_core.manifests.fields import Check, Rule, fields_of, mapping, read_spec
from agentworld_core.manifests.resources import Resource

_TYPES: Mapping[str, type | tuple[type, ...]] = {"string": str, "integer": int}
_CEL_MATCHES = re.compile(r"self\.matches\(r'(.+)'\)")
_DATE_TIME_PATTERN = r"^\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?(Z|[+-]\d\d:\d\d)$"


def crd_violations(resource: Resource, manifest: Mapping[str, Any]) -> list[InvalidField]:
    """Return the errors that an API server would report for ``manifest``, whose parsed form is ``resource``."""
    return list(_spec_violations(type(resource.spec), manifest.get("spec"), "spec"))


def _spec_violations(spec: type[Any], data: object, path: str) -> Iterator[InvalidField]:
    """Yield the CRD violations in the raw ``data`` of one spec class."""
    for name, field in fields_of(spec).items():
        value = data.get(name) if isinstance(data, Mapping) else None
        if value not in (None, "", {}):  # An empty value selects the default.
            yield from _value_violations(field.check, value, f"{path}.{name}", field.marks)


def _value_violations(check: Check, value: Any, path: str, marks: tuple[Any, ...] = ()) -> Iterator[InvalidField]:
    """Yield the violations of OpenAPI types, formats and pattern rules in a raw value and in its nested values."""
    schema = check.schema
    allowed = [schema["type"]] if "type" in schema else [item["type"] for item in schema.get("anyOf", ())]
    types = tuple(_TYPES[name] for name in allowed if name in _TYPES)
    if types and not isinstance(value, types):
        remedy = "put it in quotes" if str in types and isinstance(value, (int, float)) else None
        yield InvalidField(f"must be of type {' or '.join(allowed)}", field=path, value=value, remedy=remedy)
        return
    if isinstance(value, str):
        for pattern, message in _required_patterns(check, marks).items():
            if re.search(pattern, value) is None:
                yield InvalidField(message, field=path)  # The value is omitted because it may contain credentials.
    if isinstance(check.nested, type):
        violations = list(_spec_violations(check.nested, value, path))
        yield from violations
        # The parser skips passthrough values, so the rules of their class have not been checked yet.
        if not violations and check.parse is mapping and hasattr(check.nested, "RULES"):
            yield from _passthrough_violations(check.nested, value, path)
    elif isinstance(check.nested, Check):
        entries = value.items() if isinstance(value, Mapping) else enumerate(value)
        for name, item in entries:
            item_path = f"{path}[{name}]" if isinstance(name, int) else f"{path}.{name}"
            yield from _value_violations(check.nested, item, item_path)


def _required_patterns(check: Check, marks: tuple[Any, ...]) -> dict[str, str]:
    """Return the regular expressions that the CRD requires a string field to match, each with its error message."""
    patterns = {}
    if check.format_rule:
        patterns[check.schema["pattern"]] = check.format_rule.message
    if check.schema.get("format") == "date-time":
        patterns[_DATE_TIME_PATTERN] = "is not a timestamp: use RFC 3339 format, such as 2026-01-31T12:00:00Z"
    for mark in marks:
        if isinstance(mark, Rule) and (matched := _CEL_MATCHES.fullmatch(mark.cel)):
            patterns[matched[1]] = mark.message
    return patterns


def _passthrough_violations(spec: type[Any], value: object, path: str) -> Iterator[InvalidField]:
    """Validate an embedded Kubernetes value, such as an affinity, against the class ``spec``.

    The manifest parser leaves such values unparsed. Yields the first error if the value is invalid.
    """
    try:
        read_spec(spec, value)
    except InvalidField as error:
        yield InvalidField(error.message, field=path, remedy=error.remedy)
