"""Module manifests, and the filters of their subscriptions.

A manifest consists of maps, lists, strings and integers, so it has the same form in JSON and in CBOR.
``parse_manifest`` validates each field separately. Whether a particular world accepts the module is decided by the dry
run of its proposal, in ``change_sets``.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import fields
from typing import Any

from agentworld_core.codec import Value, encode_value
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField, MalformedEncoding
from agentworld_core.messages import MAX_MANIFEST_BYTES
from agentworld_core.world.modules.parsing import (
    expect_choice,
    expect_export_name,
    expect_hash,
    expect_id,
    expect_int,
    expect_kind_pattern,
    expect_list,
    expect_map,
    expect_text,
    expect_version,
)
from agentworld_core.world.modules.patterns import glob_matches
from agentworld_core.world.modules.sandbox import ALLOC, MEMORY
from agentworld_core.world.state import FLOATS, LARGE_SCRIPTS, MAX_PROTOCOL_VERSION, ORDERED_VALUES, ROWS

INTERFACE_VERSION = "wasm-1"
REDUCER = "reducer"
PURE = "pure"
ENTRIES = {REDUCER: "reduce", PURE: "call"}
BATCH_ENTRIES = {REDUCER: "reduce_batch", PURE: "call_batch"}
RULE = "rule"
ROLES = (RULE, "domain", "body", "agent_internal")
PRE_ACTION = "pre_action"
POST_ACTION = "post_action"
POST_EVENT = "post_event"
ACTION_STAGES = (PRE_ACTION, POST_ACTION)

MAX_SUBSCRIPTIONS = 128
_FORMER_MAX_SUBSCRIPTIONS = 16
MAX_KINDS = 16
MAX_CAPS = 16
_MAX_INT64 = 2**63 - 1


@dataclass(frozen=True, kw_only=True, slots=True)
class ModuleLimits:
    """The resource limits that a module declares. Each defaults to 0, which allows nothing.

    ``max_call_rate`` is the number of calls per block. ``max_batch`` is the number of actions or events in one batch
    call. ``max_rows`` is the total number of table rows that the module may store. The other limits apply to each call;
    ``max_gas`` is its WebAssembly fuel.
    """

    max_mem_bytes: int = 0
    max_gas: int = 0
    max_call_rate: int = 0
    max_output_bytes: int = 0
    max_effects: int = 0
    max_emits: int = 0
    max_batch: int = 0
    max_rows: int = 0

    def to_value(self) -> dict[str, Value]:
        """Return the limits as the map that appears in manifests and in the ``ctx`` of a call.

        ``max_batch`` and ``max_rows`` are omitted if they are 0. They were added later, and the input of a module that
        does not use them must not change.
        """
        value: dict[str, Value] = {field.name: getattr(self, field.name) for field in fields(self)}
        return {name: limit for name, limit in value.items() if limit or name not in ("max_batch", "max_rows")}


SYSTEM_LIMITS = ModuleLimits(
    max_mem_bytes=64 * 1024 * 1024,
    max_gas=10_000_000,
    max_call_rate=4096,
    max_output_bytes=256 * 1024,
    max_effects=16,
    max_emits=64,
    max_batch=4096,
    max_rows=10_000_000,
)
"""The highest limits that a manifest may declare.

The output limit is lower than the sandbox could handle, because outputs become events and state on every node.
"""

FLOATS_EXPORT = "accepts_floats"
"""The export with which a module declares that it can decode floats. It is never called.

Modules from before protocol version 5 were promised an input without floats, and would misread one.
"""
ORDER_EXPORT = "keeps_order"
"""The export with which a module declares that it can decode tuples, and maps in any order. It is never called.

Modules from before protocol version 8 were promised sorted maps, and would take an unsorted row for a changed one.
"""


@dataclass(frozen=True, slots=True)
class Subscription:
    """A module's subscription to kinds of actions or events at one stage, restricted by a filter."""

    kinds: tuple[str, ...]
    stage: str
    filter: Filter


@dataclass(frozen=True, kw_only=True, slots=True)
class ModuleManifest:
    """A parsed module manifest: the module's identity, code hash, subscriptions, capabilities and limits."""

    module_id: str
    name: str
    version: str
    kind: str
    role: str
    wasm_hash: str
    exports: tuple[str, ...]
    subscriptions: tuple[Subscription, ...]
    required_caps: tuple[str, ...]
    limits: ModuleLimits

    @property
    def called_exports(self) -> tuple[str, ...]:
        """The exported entry points, without the memory and ``alloc`` that every module exports."""
        return tuple([name for name in self.exports if name not in (ALLOC, MEMORY)])

    @property
    def entry(self) -> str:
        """The export for a single call: ``reduce`` for a reducer, which keeps state, and ``call`` for a pure module."""
        return ENTRIES[self.kind]

    @property
    def batch_entry(self) -> str:
        """The export for a batch call. It is used only if ``limits.max_batch`` is above 1."""
        return BATCH_ENTRIES[self.kind]

    def has_floats(self, rules: int) -> bool:
        """Return whether the module receives floats in a world with this protocol version."""
        return rules >= FLOATS and FLOATS_EXPORT in self.exports

    def keeps_order(self, rules: int) -> bool:
        """Return whether the module's maps keep their order, and its tuples their type, in this protocol version."""
        return rules >= ORDERED_VALUES and ORDER_EXPORT in self.exports


def parse_manifest(value: Value, field: str = "manifest", *, rules: int = MAX_PROTOCOL_VERSION) -> ModuleManifest:
    """Parse a module manifest. Raises InvalidField with the path of the invalid field.

    ``rules`` is the protocol version. Before version 3, ``limits.max_rows`` is an unknown field.
    """
    try:
        size = len(encode_value(value))
    except MalformedEncoding as error:
        raise InvalidField("must hold text, whole numbers, booleans, lists and maps only", field=field) from error
    if size > MAX_MANIFEST_BYTES:
        raise InvalidField(f"{size} bytes exceed the limit of {MAX_MANIFEST_BYTES}", field=field)
    document = expect_map(value, field, required=_REQUIRED, optional=_OPTIONAL)
    expect_choice(document["interface_version"], f"{field}.interface_version", (INTERFACE_VERSION,))
    kind = expect_choice(document["kind"], f"{field}.kind", ENTRIES)
    exports = expect_list(document["exports"], f"{field}.exports", minimum=1, maximum=MAX_KINDS)
    names = tuple(expect_export_name(item, f"{field}.exports[{index}]") for index, item in enumerate(exports))
    if ENTRIES[kind] not in names:
        raise InvalidField(f"must name {ENTRIES[kind]}, the entry of a {kind}", field=f"{field}.exports")
    limits = _parse_limits(document.get("limits", {}), f"{field}.limits", rules)
    if limits.max_batch and BATCH_ENTRIES[kind] not in names:
        raise InvalidField(
            f"must name {BATCH_ENTRIES[kind]}, the entry for batches of a {kind}, or limits.max_batch must be 0",
            field=f"{field}.exports",
        )
    most = MAX_SUBSCRIPTIONS if rules >= LARGE_SCRIPTS else _FORMER_MAX_SUBSCRIPTIONS
    subscriptions = expect_list(document.get("subscriptions", []), f"{field}.subscriptions", maximum=most)
    caps = expect_list(document.get("required_caps", []), f"{field}.required_caps", maximum=MAX_CAPS)
    return ModuleManifest(
        module_id=expect_id(document["module_id"], f"{field}.module_id"),
        name=expect_text(document["name"], f"{field}.name", minimum=1, maximum=128),
        version=expect_version(document["version"], f"{field}.version"),
        kind=kind,
        role=expect_choice(document.get("role", "domain"), f"{field}.role", ROLES),
        wasm_hash=expect_hash(document["wasm_hash"], f"{field}.wasm_hash"),
        exports=names,
        subscriptions=tuple(
            _parse_subscription(item, f"{field}.subscriptions[{index}]") for index, item in enumerate(subscriptions)
        ),
        required_caps=tuple(expect_id(item, f"{field}.required_caps[{index}]") for index, item in enumerate(caps)),
        limits=limits,
    )


def _parse_limits(value: Value, field: str, rules: int) -> ModuleLimits:
    names = [item.name for item in fields(ModuleLimits) if rules >= ROWS or item.name != "max_rows"]
    document = expect_map(value, field, required=(), optional=names)
    limits = {name: expect_int(item, f"{field}.{name}", maximum=_MAX_INT64) for name, item in document.items()}
    return ModuleLimits(**limits)


def _parse_subscription(value: Value, field: str) -> Subscription:
    document = expect_map(value, field, required=(), optional=("event_kinds", "action_kinds", "stage", "filters"))
    if ("event_kinds" in document) == ("action_kinds" in document):
        raise InvalidField("must have either event_kinds or action_kinds", field=field)
    name = "event_kinds" if "event_kinds" in document else "action_kinds"
    kinds = expect_list(document[name], f"{field}.{name}", minimum=1, maximum=MAX_KINDS)
    stages = (POST_EVENT,) if name == "event_kinds" else ACTION_STAGES
    filters = document.get("filters")
    return Subscription(
        kinds=tuple(expect_kind_pattern(item, f"{field}.{name}[{index}]") for index, item in enumerate(kinds)),
        stage=expect_choice(document.get("stage", stages[0]), f"{field}.stage", stages),
        filter=parse_filter([] if filters is None else filters, f"{field}.filters"),
    )


_REQUIRED = ("module_id", "name", "version", "kind", "wasm_hash", "interface_version", "exports")
_OPTIONAL = ("role", "subscriptions", "required_caps", "limits")


# Subscription filters compare the values at JSON Pointers, in time that is bounded by the size of the filter.
#
# A rule is ``{"path": "/payload/to/0", OPERATOR: VALUE}`` with exactly one of ``eq ne gt gte lt lte glob``. A list of
# rules matches if all of them match. ``{"all": [...], "any": [...]}`` matches if all rules of the first list and one of
# the second match. A pointer that does not resolve matches no rule, not even ``ne``. The ordering operators match only
# integers.
#
# ``glob`` supports ``*`` and ``?``. Regular expressions are not offered, because their cost can be exponential and
# their semantics would depend on a library version.

MAX_RULES = 16
MAX_POINTER_LENGTH = 256
MAX_POINTER_DEPTH = 16
MAX_OPERAND_LENGTH = 256
MAX_GLOB_TEXT = 4096
GLOB_CHARACTER_FUEL = 100  # for each character of a pattern, however short the text is

_MISSING = object()


@dataclass(frozen=True, slots=True)
class Rule:
    """One condition of a filter: compare the value at a JSON Pointer with an operand."""

    path: tuple[str, ...]
    operator: str
    operand: Value


@dataclass(frozen=True, slots=True)
class Filter:
    """A subscription filter. All rules in ``every`` must match, and at least one in ``some`` unless that is empty."""

    every: tuple[Rule, ...] = ()
    some: tuple[Rule, ...] = ()

    def matches(self, document: Value) -> bool:
        """Return whether the document of an action or event passes the filter."""
        if not all(_rule_matches(rule, document) for rule in self.every):
            return False
        return not self.some or any(_rule_matches(rule, document) for rule in self.some)


def glob_fuel(rule: Rule, document: Value) -> int:
    """Return the fuel of a glob rule for a document: one unit for each character comparison that it may need."""
    text = _resolve_pointer(document, rule.path)
    if type(text) is not str or len(text) > MAX_GLOB_TEXT:
        return 0
    return len(str(rule.operand)) * (len(text) + GLOB_CHARACTER_FUEL)


def parse_filter(value: Value, field: str) -> Filter:
    """Parse a filter: a list of rules, or a map with ``all`` and ``any``. Raises InvalidField with the field's path."""
    if isinstance(value, list):
        return Filter(every=_parse_rules(value, field))
    group = expect_map(value, field, required=(), optional=("all", "any"))
    if not group:
        raise InvalidField("must be a list of rules, or a map with all or any", field=field)
    return Filter(
        _parse_rules(group.get("all", []), f"{field}.all"), _parse_rules(group.get("any", []), f"{field}.any")
    )


def _parse_rules(value: Value, field: str) -> tuple[Rule, ...]:
    items = expect_list(value, field, maximum=MAX_RULES)
    return tuple(_parse_rule(item, f"{field}[{index}]") for index, item in enumerate(items))


def _parse_rule(value: Value, field: str) -> Rule:
    rule = expect_map(value, field, required=("path",), optional=_OPERATORS)
    operators = [name for name in rule if name != "path"]
    if len(operators) != 1:
        raise InvalidField(f"must have exactly one of {', '.join(_OPERATORS)}", field=field)
    operator = operators[0]
    operand = rule[operator]
    if operator in _ORDERED and type(operand) is not int:
        raise InvalidField("must be a whole number", field=f"{field}.{operator}")
    if operator == "glob" or isinstance(operand, str):
        expect_text(operand, f"{field}.{operator}", maximum=MAX_OPERAND_LENGTH)
    elif operand is not None and type(operand) not in (bool, int):
        raise InvalidField("must be null, a boolean, a whole number or text", field=f"{field}.{operator}")
    return Rule(_parse_pointer(rule["path"], f"{field}.path"), operator, operand)


def _parse_pointer(value: Value, field: str) -> tuple[str, ...]:
    """Parse a JSON Pointer (RFC 6901) into its unescaped reference tokens."""
    pointer = expect_text(value, field, maximum=MAX_POINTER_LENGTH)
    if pointer == "":
        return ()
    tokens = pointer.split("/")
    if tokens[0] != "" or len(tokens) > MAX_POINTER_DEPTH + 1 or not all(_is_token(token) for token in tokens):
        raise InvalidField(
            f"must be a JSON pointer of at most {MAX_POINTER_DEPTH} steps, such as /payload/to", field=field
        )
    return tuple(token.replace("~1", "/").replace("~0", "~") for token in tokens[1:])


def _is_token(token: str) -> bool:
    return "~" not in token.replace("~0", "").replace("~1", "")


def _resolve_pointer(document: Value, path: tuple[str, ...]) -> Any:
    """Return the value at a path in a document, or ``_MISSING`` if there is none."""
    value: Any = document
    for token in path:
        if isinstance(value, dict) and token in value:
            value = value[token]
        elif isinstance(value, list) and _is_index(token) and int(token) < len(value):
            value = value[int(token)]
        else:
            return _MISSING
    return value


def _is_index(text: str) -> bool:
    return len(text) < 10 and text.isascii() and text.isdigit() and (text == "0" or text[0] != "0")


def _rule_matches(rule: Rule, document: Value) -> bool:
    value = _resolve_pointer(document, rule.path)
    return value is not _MISSING and _COMPARE[rule.operator](value, rule.operand)


def _equal(value: Any, operand: Any) -> bool:
    # True equals 1 in Python, but not in a document. 1.0 does, or it would bypass a filter for 1.
    value_type = int if type(value) is float else type(value)
    return value_type is type(operand) and value == operand


def _glob(value: Any, pattern: Any) -> bool:
    return type(value) is str and len(value) <= MAX_GLOB_TEXT and glob_matches(pattern, value)


def _ordered(compare: Callable[[int, int], bool]) -> Callable[[Any, Any], bool]:
    return lambda value, operand: type(value) in (int, float) and compare(value, operand)


_COMPARE: dict[str, Callable[[Any, Any], bool]] = {
    "eq": _equal,
    "ne": lambda value, operand: not _equal(value, operand),
    "gt": _ordered(lambda value, operand: value > operand),
    "gte": _ordered(lambda value, operand: value >= operand),
    "lt": _ordered(lambda value, operand: value < operand),
    "lte": _ordered(lambda value, operand: value <= operand),
    "glob": _glob,
}
_OPERATORS = tuple(_COMPARE)
_ORDERED = ("gt", "gte", "lt", "lte")
