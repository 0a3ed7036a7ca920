"""Declarative parsing and validation of manifest fields.

A spec is a dataclass whose annotations declare the valid values of each field with a ``Check``, such as
``Annotated[int, integer(1, 100)]``. ``read_spec`` builds a spec from parsed YAML or JSON. It reports all invalid fields
together, each with its path, value and remedy.

``hack/generate-resources`` generates the CRDs from the same declarations. The description of a field is its ``#:``
comment, and the description of a list item is the docstring of its class. Constraints that the API server enforces are
declared next to the field, as a CEL ``Rule`` or as OpenAPI keywords. Rules that involve several fields are in the
``RULES`` attribute of their class.
"""

from __future__ import annotations

import dataclasses
import functools
import re
import typing
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import MISSING
from fractions import Fraction
from typing import Any

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.ids import HASH_PATTERN, ID_PATTERN, KEY_ID_PATTERN, check_hash, check_id, check_key_id

Parser = Callable[[Any], Any]
"""A function that validates a raw field value and returns the parsed value.

It raises InvalidField for an invalid value. The error's ``field`` is a path relative to that value.
"""

_QUANTITY_UNITS = {
    "": Fraction(1),
    "m": Fraction(1, 1000),
    **{unit: Fraction(1000**power) for power, unit in enumerate(("k", "M", "G", "T", "P", "E"), 1)},
    **{unit: Fraction(1024**power) for power, unit in enumerate(("Ki", "Mi", "Gi", "Ti", "Pi", "Ei"), 1)},
}
_QUANTITY = re.compile(rf"([0-9]+)(?:\.([0-9]+))?({'|'.join(_QUANTITY_UNITS)})")
_MANIFEST_QUANTITY = re.compile(r"[0-9]{1,15}(\.[0-9]{1,9})?[a-zA-Z]*")
"""The stricter format of quantities in manifests. ``_QUANTITY`` also matches the longer ones from the API server."""


def parse_quantity(text: str) -> Fraction | None:
    """Return the value of a Kubernetes quantity such as ``10Gi`` or ``500m``, or None if the text is not one."""
    matched = _QUANTITY.fullmatch(text)
    if matched is None:
        return None
    whole, fraction, unit = matched.groups(default="")
    return Fraction(int(whole + fraction), 10 ** len(fraction)) * _QUANTITY_UNITS[unit]


class InvalidManifest(InvalidField):
    """Raised when a manifest has one or more invalid fields.

    ``violations`` holds an error for each of them. ``message``, ``field``, ``value`` and ``remedy`` are copied from the
    first. ``subject`` names the manifest, such as ``World aurora``.
    """

    code = "invalid_manifest"

    def __init__(self, subject: str, violations: Iterable[InvalidField]):
        self.subject = subject
        self.violations = tuple(violations)
        first = self.violations[0]
        super().__init__(first.message, field=first.field, value=first.value, remedy=first.remedy)

    def __str__(self) -> str:
        return f"{self.subject}: " + "; ".join(str(violation) for violation in self.violations)


# Specs: reading, comparing and serializing dataclasses under the field names that manifests use.


@dataclass(frozen=True, eq=False)
class Check:
    """The validation of one field: a ``parse`` function for this code, and an OpenAPI ``schema`` for the API server.

    ``nested`` describes the content of a compound value. It is the spec class of an object, or the check for each item
    of a list or a mapping.

    ``format_rule`` is a CEL rule that the CRD uses for spec fields in place of the schema's ``pattern``. It has a
    readable message, whereas a ``pattern`` mismatch only prints the regular expression.
    """

    parse: Parser
    schema: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    nested: type[Any] | Check | None = None
    format_rule: Rule | None = None

    def __call__(self, value: object) -> Any:
        return self.parse(value)


@dataclass(frozen=True)
class Rule:
    """A CEL validation rule for the API server, with the message that it reports when the rule fails.

    If the expression contains ``{path}``, the rule is evaluated on the whole resource, and the placeholder is replaced
    by the path of the annotated field. For a rule of a class, ``field_path`` selects the field that the error is
    reported for, such as ``.peerPort``.
    """

    cel: str
    message: str
    field_path: str = ""


@dataclass(frozen=True)
class Immutable:
    """Marks a field that cannot be changed after the resource has been created.

    ``reason`` and ``remedy`` form the error message, and ``cel`` is the transition rule that the API server enforces.
    """

    reason: str
    remedy: str
    cel: str = "self == oldSelf"


ID_UNCHANGED_RULE = (
    "(has(self.{path}) ? self.{path} : self.metadata.name)"
    " == (has(oldSelf.{path}) ? oldSelf.{path} : oldSelf.metadata.name)"
)
"""The CEL transition rule for an immutable id that defaults to the name of the resource."""


@dataclass(frozen=True)
class GenesisParameter:
    """Marks a field whose value is recorded permanently in the genesis, as the parameter called ``name``."""

    name: str


@dataclass(frozen=True)
class NoServerDefault:
    """Marks a field whose default the API server must not fill in.

    The default would appear in every stored resource, where GitOps tools and the hashes of pods would see a change.
    During a chart upgrade, the previous operator would also reject a new field as unknown.
    """


@dataclass(frozen=True)
class Field:
    """The declaration of one spec field: its attribute name, check, default, and the other ``Annotated`` metadata."""

    attribute: str
    check: Check
    default: Any
    """``MISSING`` if the field is required."""
    marks: tuple[Any, ...]


def camel_case(attribute: str) -> str:
    """Return the manifest name of an attribute, such as ``retryPeriod`` for ``retry_period_ms``."""
    first, *others = attribute.removesuffix("_ms").split("_")
    return first + "".join(word.capitalize() for word in others)


def fields_of(spec: Any, spelling: Callable[[str], str] = camel_case) -> Mapping[str, Field]:
    """Return the field declarations of a spec class, keyed by their names in a manifest.

    ``spelling`` converts an attribute name to that name, by default to camelCase.
    """
    return _fields_of(spec, spelling)


@functools.cache
def _fields_of(spec: Any, spelling: Callable[[str], str]) -> Mapping[str, Field]:
    hints = typing.get_type_hints(spec, include_extras=True)
    fields = {}
    for field in dataclasses.fields(spec):
        declared = hints[field.name]
        default = field.default if field.default_factory is MISSING else field.default_factory()
        if typing.get_origin(declared) is typing.Annotated:
            hint, *marks = typing.get_args(declared)
        else:
            hint, marks = declared, []
        check = next((mark for mark in marks if isinstance(mark, Check)), None) or _implicit_check(hint, spelling)
        # A nested spec that is absent is not reported as a whole. Each of its required fields is reported instead.
        if default is MISSING and not isinstance(check.nested, type):
            check = required(check)
        fields[spelling(field.name)] = Field(field.name, check, default, tuple(marks))
    return fields


def _implicit_check(hint: Any, spelling: Callable[[str], str]) -> Check:
    """Return the check of a field that declares none. Its type must be ``bool`` or a spec class, or an optional one."""
    kind = next(iter(typing.get_args(hint)), hint)
    return boolean if kind is bool else section(kind, spelling)


def marked_fields[Mark](spec: type[Any], mark: type[Mark], path: str = "spec") -> Iterator[tuple[str, Mark]]:
    """Yield the path and the mark of each field that is annotated with an instance of ``mark``.

    Nested specs are searched too, but list items are not.
    """
    for name, field in fields_of(spec).items():
        yield from ((f"{path}.{name}", item) for item in field.marks if isinstance(item, mark))
        if isinstance(field.check.nested, type):
            yield from marked_fields(field.check.nested, mark, f"{path}.{name}")


def read_spec[Spec](spec: type[Spec], data: object, spelling: Callable[[str], str] = camel_case) -> Spec:
    """Parse a mapping into an instance of ``spec``, or raise InvalidField if it is invalid.

    For an optional field, null, an empty string and an empty mapping select the default. Constraints between fields
    belong in the spec's ``__post_init__``. As on an API server, they are checked only if every field is valid by
    itself.
    """
    raw_values = {} if data is None else mapping(data)
    fields = fields_of(spec, spelling)
    parts = [(str(name), _unknown_field_parser(fields), None) for name in raw_values if name not in fields]
    parts += [
        (name, field.check, raw_values.get(name))
        for name, field in fields.items()
        if field.default is MISSING or raw_values.get(name) is not None
    ]
    values = read_parts(parts)
    return spec(**{fields[name].attribute: value for name, value in values.items() if value not in ("", {})})


def read_parts(parts: Iterable[tuple[str, Parser, object]]) -> dict[str, Any]:
    """Apply the parser of each ``(name, parser, value)`` triple, and return the parsed values by name.

    If any parser fails, raise one InvalidManifest with the violations of all of them. The field path of each violation
    is prefixed with the name of its part.
    """
    values: dict[str, Any] = {}
    violations: list[InvalidField] = []
    for name, check, value in parts:
        try:
            values[name] = check(value)
        except InvalidField as error:
            for violation in error.violations if isinstance(error, InvalidManifest) else (error,):
                subpath = violation.field or ""
                separator = "." if name and subpath and not subpath.startswith("[") else ""
                violation.field = f"{name}{separator}{subpath}" or None
                violations.append(violation)
    if violations:
        raise InvalidManifest("", violations)
    return values


def changed_fields(spec: object, baseline: object = None, path: str = "spec") -> dict[str, Any]:
    """Return the path and value of each field that differs from ``baseline``, or from its default if that is None.

    Nested specs are compared field by field, which gives paths such as ``spec.mempool.maxActions``.
    """
    changed: dict[str, Any] = {}
    for name, field in fields_of(type(spec)).items():
        value = getattr(spec, field.attribute)
        default = field.default if baseline is None else getattr(baseline, field.attribute)
        if value == default:
            continue
        if dataclasses.is_dataclass(value) and dataclasses.is_dataclass(default):
            changed |= changed_fields(value, default, f"{path}.{name}")
        else:
            changed[f"{path}.{name}"] = value
    return changed


def as_manifest(spec: object, kind: type[Any] | None = None) -> dict[str, Any]:
    """Serialize a spec into the mapping that ``read_spec`` accepts, omitting the fields that have their default.

    If ``kind`` is given, only the fields of that class are included.
    """
    fields = fields_of(kind or type(spec))
    values = {name: (field, getattr(spec, field.attribute)) for name, field in fields.items()}
    return {
        name: format_duration(value) if field.attribute.endswith("_ms") else _to_json_value(value)
        for name, (field, value) in values.items()
        if value != field.default
    }


def _to_json_value(value: Any) -> Any:
    """Convert a field value to JSON-compatible data: tuples become lists, and specs become mappings."""
    if isinstance(value, tuple):
        return [_to_json_value(item) for item in value]
    return as_manifest(value) if dataclasses.is_dataclass(value) else value


def prune_to_schema(check: Check | type[Any], value: Any) -> Any:
    """Return raw data without undeclared fields, and with each list cut to its maximum length.

    A list item that has only unknown fields is dropped entirely, because it describes a feature of a later release.
    """
    nested = check if isinstance(check, type) else check.nested
    if isinstance(value, Mapping) and isinstance(nested, type):
        fields = fields_of(nested)
        return {name: prune_to_schema(fields[name].check, item) for name, item in value.items() if name in fields}
    if isinstance(value, list) and isinstance(check, Check) and isinstance(nested, Check):
        pruned_items = []
        for item in value[: check.schema["maxItems"]]:
            pruned = prune_to_schema(nested, item)
            was_empty = not item
            if pruned or was_empty:
                pruned_items.append(pruned)
        return pruned_items
    return value


def required(check: Check) -> Check:
    """Return a variant of ``check`` that also rejects null and the empty string."""
    minimum, maximum = check.schema.get("minimum"), check.schema.get("maximum")

    def parse_required(value: object) -> Any:
        if value is None or value == "":
            remedy = None if minimum is None else f"use a value from {minimum} to {maximum}"
            raise InvalidField("is required", remedy=remedy)
        return check(value)

    return dataclasses.replace(check, parse=parse_required)


def _unknown_field_parser(known: Iterable[str]) -> Parser:
    """Return a parser for an unknown field. It always raises InvalidField, and lists the known fields in the remedy."""

    def reject(_value: object) -> None:
        names = ", ".join(sorted(known))
        raise InvalidField(
            "is not a known field", remedy=f"remove it, or use one of: {names}" if names else "remove it"
        )

    return reject


# Check factories. Where a factory accepts extra keyword arguments, they are added to the field's OpenAPI schema. The
# value None removes a keyword from the generated CRD.


def section(spec: type[Any], spelling: Callable[[str], str] = camel_case, **schema: Any) -> Check:
    """Return a check that parses a mapping into the nested spec class ``spec``."""
    return Check(functools.partial(read_spec, spec, spelling=spelling), {"type": "object", **schema}, spec)


def items(check: Check, limit: int = 256, *, unique_by: Sequence[str] = (), **schema: Any) -> Check:
    """Return a check for a list of at most ``limit`` items, each of which must pass ``check``. It produces a tuple.

    If ``unique_by`` names fields, no two items may have the same values in all of them.
    """

    def parse(value: object) -> tuple[Any, ...]:
        if not isinstance(value, list | tuple) or len(value) > limit:
            raise InvalidField(f"must be a list of at most {limit} items", value=value)
        parsed = tuple(read_parts((f"[{index}]", check, item) for index, item in enumerate(value)).values())
        keys = [[item.get(name) for name in unique_by] for item in value] if unique_by else []
        for index, key in enumerate(keys):
            if key in keys[:index]:
                raise InvalidField(
                    "must be unique", field=f"[{index}].{unique_by[0]}", value=key[0], remedy="remove the duplicate"
                )
        return parsed

    keywords: dict[str, Any] = {"type": "array", "maxItems": limit, "x-kubernetes-list-type": "atomic"}
    if unique_by:
        keywords |= {"x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": list(unique_by)}
    keywords |= schema
    return Check(parse, keywords, check)


def unique_strings(check: Check, limit: int) -> Check:
    """Return a check for a list of at most ``limit`` distinct, non-empty strings, each of which must pass ``check``."""
    list_check = items(required(check), limit, **{"x-kubernetes-list-type": "set"})

    def parse(value: object) -> tuple[str, ...]:
        strings: tuple[str, ...] = list_check(value)
        if len(dict.fromkeys(strings)) != len(strings):
            raise InvalidField("must not contain duplicates", value=value, remedy="remove the duplicate")
        return strings

    return dataclasses.replace(list_check, parse=parse)


def mapping(value: object) -> Mapping[str, Any]:
    """Return ``value`` if it is a mapping, and raise InvalidField otherwise."""
    if not isinstance(value, Mapping):
        raise InvalidField("must be a mapping", value=value)
    return value


def passthrough(nested: type[Any] | Check, **schema: Any) -> Check:
    """Return a check that accepts any mapping and leaves it unparsed, for values that are passed on to Kubernetes.

    ``nested`` declares the content of the mapping for the CRD.
    """
    return Check(mapping, {"type": "object", **schema}, nested)


def labels(*reserved: str) -> Check:
    """Return a check for Kubernetes labels. Keys that start with a ``reserved`` prefix are rejected."""
    return _string_map("labels", 63, reserved)


def object_annotations(*reserved: str) -> Check:
    """Return a check for Kubernetes annotations. Keys that start with a ``reserved`` prefix are rejected."""
    return _string_map("annotations", 4096, reserved)


def string_map(limit: int) -> Check:
    """Return a check for a mapping of any names to strings of at most ``limit`` characters."""
    return _string_map("entries", limit, ())


def _string_map(kind: str, limit: int, reserved: tuple[str, ...]) -> Check:
    """Return a check for a mapping of strings to strings. Only the CRD enforces ``limit``, the length of a value."""

    def parse_entry(name: object, value: object) -> object:
        if not isinstance(name, str) or not isinstance(value, str):
            raise InvalidField("must be a string", value=value, remedy=_quoting_remedy(value))
        if name.startswith(reserved):
            raise InvalidField(
                "has a reserved prefix", remedy=f"use a name that does not start with {' or '.join(reserved)}"
            )
        return value

    def parse(value: object) -> dict[str, Any]:
        return read_parts(
            (str(name), functools.partial(parse_entry, name), item) for name, item in mapping(value).items()
        )

    schema: dict[str, Any] = {"type": "object", "maxProperties": 32}
    if reserved:
        rule = " && ".join(f"!k.startsWith('{prefix}')" for prefix in reserved)
        message = f"{kind} that start with {' or '.join(reserved)} are reserved for the operator: use another prefix"
        schema["x-kubernetes-validations"] = [{"rule": f"self.all(k, {rule})", "message": message}]
    return Check(parse, schema, text(limit))


def text(limit: int = 4096, rule: Callable[[str], str] = str, *, mismatch: str = "", **schema: Any) -> Check:
    """Return a check for a string of at most ``limit`` characters.

    A non-empty string is then passed to ``rule``, which returns the parsed value or raises InvalidField. ``mismatch``
    is the API server's message for a string that does not match the schema's ``pattern``.
    """

    def parse(value: object) -> str:
        if not isinstance(value, str) or len(value) > limit:
            raise InvalidField(
                f"must be a string of at most {limit} characters", value=value, remedy=_quoting_remedy(value)
            )
        return rule(value) if value else value

    pattern = schema.get("pattern")
    format_rule = _pattern_rule(pattern, mismatch) if pattern and mismatch else None
    return Check(parse, {"type": "string", "maxLength": limit, **schema}, format_rule=format_rule)


def _pattern_rule(pattern: str, message: str) -> Rule:
    return Rule(f"self.matches(r'{pattern}')", message)


identifier = text(
    rule=functools.partial(check_id, field=""),
    maxLength=63,
    pattern=f"^{ID_PATTERN}$",
    mismatch="is not an id: use 1 to 63 lower-case letters, digits or '-', and start and end with a letter or digit",
)
"""Check for the id of a world, node or key resource: 1 to 63 lowercase letters, digits or inner hyphens."""

key_identifier = text(
    rule=functools.partial(check_key_id, field=""),
    maxLength=32,
    pattern=f"^{KEY_ID_PATTERN}$",
    mismatch="is not a key id: use 32 lower-case hex digits",
)
"""Check for a key id: 32 lowercase hex digits."""

content_identifier = text(
    rule=functools.partial(check_hash, field=""),
    maxLength=64,
    pattern=f"^{HASH_PATTERN}$",
    mismatch="is not a content id: use 64 lower-case hex digits",
)
"""Check for a content id: a BLAKE3 hash as 64 lowercase hex digits."""

date_time = text(64, maxLength=40, format="date-time")
"""Check for an RFC 3339 timestamp. The value stays a string, and only the CRD validates its format."""


def matching(pattern: str, message: str, remedy: str, /, *, limit: int = 253, **schema: Any) -> Check:
    """Return a check for a string that matches ``pattern`` in full. A mismatch reports ``message`` and ``remedy``."""

    def rule(value: str) -> str:
        if re.fullmatch(pattern, value) is None:
            raise InvalidField(message, value=value, remedy=remedy)
        return value

    return text(limit, rule, mismatch=f"{message}: {remedy}", **{"pattern": f"^{pattern}$", **schema})


def redacted(check: Check) -> Check:
    """Return a variant of ``check`` whose errors omit the rejected value, since a URL may contain credentials."""

    def parse(value: object) -> Any:
        try:
            return check(value)
        except InvalidField as error:
            for violation in (error, *getattr(error, "violations", ())):
                violation.value = None
            raise

    return dataclasses.replace(check, parse=parse)


_WEB_URL = re.compile(
    r"(?i:https?)://([^/?#\s]*@)?(\[[0-9a-fA-F:.]+\]|[^/?#@:\s\[\]]+)(:(?P<port>[0-9]{1,5}))?([/?#].*)?"
)


def check_web_url(value: str) -> str:
    """Validate an HTTP or HTTPS URL and return it with a lowercase scheme.

    Raises InvalidField if the URL is malformed or its port is out of range.
    """
    matched = _WEB_URL.fullmatch(value)
    if matched is None or not 0 < int(matched["port"] or 80) < 65_536:
        raise InvalidField("is not a valid HTTP or HTTPS URL", remedy="use http://host:port/path or https://host/path")
    scheme, _, rest = value.partition("://")
    return f"{scheme.lower()}://{rest}"


object_name = matching(
    "[a-z0-9]([-.a-z0-9]*[a-z0-9])?",
    "is not a valid Secret or ConfigMap name",
    "use lower-case letters, digits, '-' and '.'",
    pattern=None,
    minLength=1,
)
"""Check for the name of a Secret or a ConfigMap."""

entry_name = matching(
    "[-._a-zA-Z0-9]+", "is not a valid Secret or ConfigMap key", "use letters, digits, '-', '.' and '_'"
)
"""Check for a key in the data of a Secret or a ConfigMap."""


def choice(*choices: str) -> Check:
    """Return a check for a string that must be one of ``choices``."""
    remedy = f"use {' or '.join(choices)}"
    return matching(
        "|".join(choices), "is not a supported value", remedy, maxLength=32, pattern=None, enum=list(choices)
    )


def integer(minimum: int, maximum: int) -> Check:
    """Return a check for an integer from ``minimum`` to ``maximum``, inclusive."""

    def parse(value: object) -> int:
        if type(value) is not int:
            is_quoted = isinstance(value, str) and value.strip().isdecimal()
            raise InvalidField(
                "must be an integer", value=value, remedy="write it without quotes" if is_quoted else None
            )
        if not minimum <= value <= maximum:
            raise InvalidField("is out of range", value=value, remedy=f"use a value from {minimum} to {maximum}")
        return value

    keywords = {"type": "integer", "format": "int32" if maximum < 2**31 else "int64"}
    return Check(parse, {**keywords, "minimum": minimum, "maximum": maximum})


def _parse_boolean(value: object) -> bool:
    if not isinstance(value, bool):
        is_quoted = isinstance(value, str) and value.strip().lower() in ("true", "false")
        raise InvalidField(
            "must be true or false", value=value, remedy="write it without quotes" if is_quoted else None
        )
    return value


boolean = Check(_parse_boolean, {"type": "boolean"})
"""Check for true or false."""


def duration(minimum: str, maximum: str, *, allow_zero: bool = False) -> Check:
    """Return a check for a duration from ``minimum`` to ``maximum``, inclusive, which it parses to milliseconds.

    With ``allow_zero``, ``0s`` is accepted as well.
    """
    rule = {
        "rule": f"duration(self) >= duration('{minimum}') && duration(self) <= duration('{maximum}')",
        "message": f"must be between {minimum} and {maximum}",
    }
    remedy = f"use a duration from {minimum} to {maximum}"
    if allow_zero:
        rule["rule"] = "duration(self) == duration('0s') || " + rule["rule"]
        rule["message"] += ", or 0s"
        remedy += ", or 0s"

    def parse(value: object) -> int:
        milliseconds = parse_duration(value, field="")
        if allow_zero and milliseconds == 0:
            return 0
        if not parse_duration(minimum, field="") <= milliseconds <= parse_duration(maximum, field=""):
            raise InvalidField("is out of range", value=value, remedy=remedy)
        return milliseconds

    schema = {"type": "string", "minLength": 2, "maxLength": 32, "pattern": _DURATION_PATTERN}
    return Check(parse, {**schema, "x-kubernetes-validations": [rule]}, format_rule=DURATION_FORMAT)


def _parse_manifest_quantity(value: object) -> str:
    """Return a Kubernetes quantity as a string, or raise InvalidField.

    The error suggests a correction where possible, such as ``10G`` for ``10 GB``.
    """
    raw_text = str(value) if type(value) in (int, str) else ""
    if not _is_quantity(raw_text):
        corrected = "".join(raw_text.split()).removesuffix("B")
        remedy = f"write {corrected}" if _is_quantity(corrected) else "use a number with a unit, such as 10Gi or 500m"
        raise InvalidField("is not a quantity", value=value, remedy=remedy)
    return raw_text


_SIZE_PATTERN = r"^[1-9][0-9]{0,14}(\.[0-9]{1,3})?(k|M|G|T|P|Ki|Mi|Gi|Ti|Pi)?$"
SIZE_FORMAT = _pattern_rule(_SIZE_PATTERN, "is not a size: use a number with a unit, such as 10Gi or 500M")
quantity = Check(
    _parse_manifest_quantity, {"type": "string", "maxLength": 24, "pattern": _SIZE_PATTERN}, format_rule=SIZE_FORMAT
)
"""Check for a Kubernetes quantity such as ``10Gi``. The value stays a string."""


def _quoting_remedy(value: object) -> str | None:
    """Return the advice to quote a string that YAML parsed as a boolean or a number, or None for other values."""
    if isinstance(value, bool):
        return "put it in quotes, because YAML reads yes, no, on, off, y and n as booleans"
    return "put it in quotes" if isinstance(value, int | float) else None


def _is_quantity(value: str) -> bool:
    return _MANIFEST_QUANTITY.fullmatch(value) is not None and parse_quantity(value) is not None


# Durations are written as ``15s``, ``1m30s`` or ``500ms`` in manifests, and are milliseconds in code.

_FRACTION = r"(?:\.[0-9]{1,3})?"
_DURATION_UNITS = (("h", _FRACTION), ("m(?!s)", _FRACTION), ("s", _FRACTION), ("ms", ""))
_DURATION = re.compile("".join(f"(?:([0-9]{{1,6}}{fraction}){unit})?" for unit, fraction in _DURATION_UNITS))
# The API server's regular expressions (RE2) have no lookahead. Its pattern matches the same strings without one.
_DURATION_GROUPS = "".join(f"([0-9]{{1,6}}{fraction}{unit})?" for unit, fraction in _DURATION_UNITS)
_DURATION_PATTERN = f"^{_DURATION_GROUPS}$".replace("(?!s)", "").replace("(?:", "(")
DURATION_FORMAT = _pattern_rule(
    _DURATION_PATTERN, "is not a duration: use h, m, s or ms in this order, such as 720h (30 days), 1m30s or 500ms"
)
_UNIT_MILLISECONDS = (("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1))


def parse_duration(text: object, *, field: str) -> int:
    """Return a duration such as ``1h``, ``1m30s`` or ``500ms`` in milliseconds, or raise InvalidField for ``field``."""
    matched = _DURATION.fullmatch(text) if isinstance(text, str) and text else None
    if matched is None:
        remedy = "use h, m, s or ms in this order, such as 1h, 1m30s, 1.5s or 500ms"
        raise InvalidField("is not a duration", field=field, value=text, remedy=remedy)
    return sum(
        _to_milliseconds(part, size)
        for part, (_, size) in zip(matched.groups(), _UNIT_MILLISECONDS, strict=True)
        if part
    )


def format_duration(milliseconds: int) -> str:
    """Format milliseconds as a duration that ``parse_duration`` accepts: 90000 gives ``1m30s``.

    Zero and negative values give ``0s``.
    """
    if milliseconds <= 0:
        return "0s"
    text = ""
    for unit, size in _UNIT_MILLISECONDS:
        count, milliseconds = divmod(milliseconds, size)
        if count:
            text += f"{count}{unit}"
    return text


def _to_milliseconds(number: str, unit_ms: int) -> int:
    """Convert a decimal ``number`` of units, each ``unit_ms`` long, to whole milliseconds without using floats."""
    whole, _, fraction = number.partition(".")
    return int(whole) * unit_ms + int(fraction.ljust(3, "0") or 0) * unit_ms // 1_000
