"""Detect a malformed action: a misspelled or missing field, or a value of the wrong type.

The kernel refuses most such actions like any other, so a program that ignores its receipts would run on without them. A
rule that reads ``action.payload.get("fish", 1)`` would even accept ``fsh=5``. A value out of range is not malformed,
because an agent may well choose it.
"""

from __future__ import annotations

import ast
import functools
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from agentworld.chain import MemoryChain
from agentworld.event_kinds import BUILT_IN_ACTION_KINDS
from agentworld.fast.encoding import read
from agentworld.fast.journal import Receipts
from agentworld.fast.payload_check import PayloadCheck
from agentworld.modules import ScriptSource
from agentworld.views import cached_description
from agentworld_client.description import payloads_of
from agentworld_core.bounded_dict import BoundedDict
from agentworld_core.errors import InvalidField
from agentworld_core.messages import ActionEnvelope, Receipt
from agentworld_core.world.actions import AGENT_LEAVE
from agentworld_core.world.modules.apply import ACTION_TAKEN
from agentworld_core.world.modules.manifest import POST_EVENT
from agentworld_core.world.modules.module_table import open_table
from agentworld_core.world.modules.rule_schema import rules_for_actions, rules_triggered_by

_MAX_CACHED = 4096
_LIMITS = frozenset({"minimum", "maximum", "minLength", "maxLength", "minItems", "maxItems"})
_MISSING_FIELD = re.compile(r"\S+ refuses it: (\S+) needs (another field|\S+)")
_REMEDY = "correct the action; to get a refusal instead, create the world with strict=False"


class ActionChecker:
    """Checks the actions of a strict world. ``scripts`` has the sources of its Python modules, by id."""

    def __init__(self, chain: MemoryChain, scripts: Mapping[str, ScriptSource]):
        self._chain, self._scripts = chain, scripts
        self._is_strict = chain.reporter.strict
        self._height = -1
        self._rules: object = None
        self._checks: BoundedDict[str, list[PayloadCheck]] = BoundedDict(max_size=_MAX_CACHED)
        self.encodings: dict[object, bytes] = {}
        """The encodings of recurring payloads that have passed, in a fast world, whose rules never change."""

    def __getstate__(self) -> dict[str, Any]:
        return {
            **vars(self),
            "_height": -1,
            "_rules": None,
            "_checks": BoundedDict(max_size=_MAX_CACHED),
            "encodings": {},
        }

    def check(self, kind: str, payload: Mapping[str, Any], data: bytes) -> None:
        """Raise InvalidField if a payload is malformed. ``data`` is its encoding. This runs for every action."""
        if not self._is_strict:
            return
        if self._chain.state.height != self._height:
            self._height = self._chain.state.height
            if (rules := self._chain.identify_rules()) != self._rules:
                self._rules = rules
                self._checks.clear()
        if (checks := self._checks.get(kind)) is None:
            checks = self._checks[kind] = [PayloadCheck(kind, schema) for schema in self._find_schemas(kind)]
        for check in checks:
            if reason := check.refusal(payload, data):
                raise InvalidField(reason if reason.startswith(kind) else f"{kind}: {reason}", remedy=_REMEDY)

    def check_receipts(self, actions: Sequence[ActionEnvelope], receipts: Sequence[Receipt]) -> None:
        """Raise InvalidField if a rule has read a field that its action lacks. Only running the rule can show that."""
        if not self._is_strict:
            return
        if isinstance(receipts, Receipts):
            refusals = receipts.refusals()
        else:
            refusals = ((index, receipt.message) for index, receipt in enumerate(receipts) if not receipt.ok)
        for index, message in refusals:
            action, match = actions[index], _MISSING_FIELD.fullmatch(message)
            if match and match[1] == action.action_kind and self._may_have_read(action, match[2]):
                reason = f"{match[1]} needs {match[2]}, which the action of {action.actor_id} lacks"
                raise InvalidField(reason, remedy=_REMEDY)

    def _may_have_read(self, action: ActionEnvelope, field: str) -> bool:
        """Return whether a refusal is about a field. A rule may itself refuse with words such as "needs gold"."""
        words = f"{action.action_kind} needs {field}".encode()
        is_own_refusal = any(words in source for code in self._scripts.values() for source in code.sources)
        return not is_own_refusal and field not in read(action.payload_cbor)

    def _find_schemas(self, kind: str) -> list[dict[str, Any]]:
        """Return the schemas of a kind without their limits."""
        tree = self._chain.state.tree
        by_module, table = payloads_of(cached_description(tree), kind), open_table(tree)
        if kind == AGENT_LEAVE and table is not None and table.handles(kind):  # its rules may take any fields
            by_module.pop("", None)
        schemas = [_without_limits(schema) for schema in by_module.values() if "properties" in schema]
        is_custom = by_module and kind not in BUILT_IN_ACTION_KINDS
        if is_custom and not schemas and (fields := self._find_read_fields(kind, list(by_module))) is not None:
            return [{"properties": {field: {} for field in fields}, "additionalProperties": False}]
        return schemas

    def _find_read_fields(self, kind: str, module_ids: Sequence[str]) -> list[str] | None:
        """Return the fields that the rules for a kind read from ``action.payload``, or None if they may read any."""
        table = open_table(self._chain.state.tree)
        if table is None or table.subscribers_of(POST_EVENT, (ACTION_TAKEN,)):
            return None
        found = [
            _find_fields(self._scripts[module_id].sources, kind) if module_id in self._scripts else None
            for module_id in module_ids
        ]
        return None if None in found else sorted({field for fields in found for field in fields or ()})


def _without_limits(schema: Mapping[str, Any]) -> dict[str, Any]:
    """Return a schema that accepts values of any size. A fixed length, as of a position, stays."""
    is_fixed = "minItems" in schema and schema["minItems"] == schema.get("maxItems")
    result = {key: value for key, value in schema.items() if is_fixed or key not in _LIMITS}
    for key in ("items", "additionalProperties"):
        if isinstance(result.get(key), dict):
            result[key] = _without_limits(result[key])
    if "properties" in result:
        result["properties"] = {name: _without_limits(field) for name, field in result["properties"].items()}
    return result


@functools.lru_cache(maxsize=256)
def _find_fields(sources: tuple[bytes, ...], kind: str) -> frozenset[str] | None:
    """Return the fields that a script's rules for a kind read by a literal name, or None if they may read others."""
    try:
        trees = [ast.parse(source) for source in sources]
    except SyntaxError, ValueError:  # the build has accepted the script, so this import never runs
        return None
    patterns = [argument for tree in trees for _, call in rules_for_actions(tree) for argument in call.args]
    rules = [rule for tree in trees for rule in rules_triggered_by(tree, kind)]
    if not rules or not all(isinstance(pattern, ast.Constant) for pattern in patterns):
        return None
    fields = [field for rule in rules for field in _list_fields(rule)]
    return None if None in fields else frozenset(filter(None, fields))


def _list_fields(rule: ast.FunctionDef) -> Iterator[str | None]:
    """Yield the name of the field for each use of a rule's payload, and None for a use that names none."""
    parameters = [*rule.args.posonlyargs, *rule.args.args, *rule.args.kwonlyargs]
    if len(parameters) != 2 or len(rule.decorator_list) > len(list(rules_for_actions(rule))):  # a wrapper may read any
        yield None
        return
    parents = {child: parent for parent in ast.walk(rule) for child in ast.iter_child_nodes(parent)}
    for node, parent in parents.items():
        if not isinstance(node, ast.Name) or node.id != parameters[1].arg:
            continue
        if not isinstance(parent, ast.Attribute):
            yield None
        elif parent.attr == "payload":
            use = parents[parent]
            match parents[use] if isinstance(use, ast.Attribute) else use:
                case (
                    ast.Subscript(slice=ast.Constant(str(field)))
                    | ast.Compare(ast.Constant(str(field)), [ast.In() | ast.NotIn()])
                    | ast.Call(ast.Attribute(attr="get"), [ast.Constant(str(field)), *_])
                ) if not isinstance(use, ast.Call):
                    yield field
                case _:
                    yield None
