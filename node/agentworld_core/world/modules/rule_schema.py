"""Derive the JSON Schema of an action's payload from the signature of its Python rule (docs/rules.md).

The signature is read from the syntax tree, because the interpreter that runs the rules does not keep annotations.
"""

from __future__ import annotations

import ast
import json
from collections.abc import Iterator
from typing import Any

from agentworld_core.errors import InvalidField
from agentworld_core.world.modules.parsing import read_json
from agentworld_core.world.payloads import TYPES, fits, meaning

_NAMES = {kind.__name__: name for name, (kind, *_) in TYPES.items()}
_LIMITS = {name: limits for name, (_, _, *limits, _, _) in TYPES.items() if all(limits)}
_TYPES_THERE_ARE = 'use int, str, bool, list[str], dict, Literal["a", "b"] or Annotated[int, range(1, 11), "what for"]'
_GIVEN = 2
"""An action rule's first two parameters are the state and the action. The remaining parameters are payload fields."""


def refused(name: str, line: int, what: str, remedy: str) -> InvalidField:
    """Build an InvalidField error that points to a line of the script ``name``."""
    return InvalidField(f'File "{name}", line {line}: {what}', remedy=remedy)


def rules_for_actions(tree: ast.AST) -> Iterator[tuple[ast.FunctionDef, ast.Call]]:
    """Yield each function that is decorated with ``@on(...)``, together with that decorator call."""
    for rule in ast.walk(tree):
        if isinstance(rule, ast.FunctionDef):
            for call in rule.decorator_list:
                if isinstance(call, ast.Call) and ast.unparse(call.func) in ("on", "agentworld.on"):
                    yield rule, call


def parameters_in(tree: ast.Module) -> dict[str, tuple[ast.expr, ast.expr | None]]:
    """Return the parameters of a script, which are its top-level uppercase constants, in source order.

    Each name maps to the syntax nodes of its first value and of its annotation, which may be None.
    """
    found: dict[str, tuple[ast.expr, ast.expr | None]] = {}
    for line in tree.body:
        match line:
            case ast.Assign(targets=[ast.Name(name)]) | ast.AnnAssign(target=ast.Name(name)):
                if name.isupper() and line.value is not None:
                    found.setdefault(name, (line.value, getattr(line, "annotation", None)))
    return found


class Signatures:
    """A converter from the type annotations of one script to JSON Schema.

    It resolves the script's top-level aliases and constants, as in ``Price = Annotated[int, range(1, MAX_PRICE)]``.
    """

    def __init__(self, name: str, tree: ast.Module) -> None:
        self._name = name
        self._named = {
            target.id: node.value
            for node in tree.body
            if isinstance(node, ast.Assign | ast.AnnAssign) and node.value
            for target in (node.targets if isinstance(node, ast.Assign) else [node.target])
            if isinstance(target, ast.Name)
        }

    def payload(self, rule: ast.FunctionDef) -> dict[str, Any] | None:
        """Return the JSON Schema of the payload that a rule accepts, or None if the rule has no annotated fields.

        Raises InvalidField if the signature cannot describe a payload.
        """
        takes = rule.args
        plain = [*takes.posonlyargs, *takes.args]
        defaults = dict(zip([one.arg for one in reversed(plain)], reversed(takes.defaults), strict=False))
        defaults |= {one.arg: value for one, value in zip(takes.kwonlyargs, takes.kw_defaults, strict=True) if value}
        for one in plain[1:_GIVEN]:
            schema = self.schema(one.annotation) if one.annotation else {}
            if "enum" in schema or schema.get("type", "object") != "object":
                remedy = f"write {rule.name}(state, action, {one.arg}: …)"
                raise refused(self._name, one.lineno, f"{one.arg} stands where the action is given", remedy)
        fields = [*plain[_GIVEN:], *takes.kwonlyargs]
        has_types = any(one.annotation for one in fields)
        for one in fields:
            if one.annotation is None and (has_types or one.arg not in defaults):
                remedy = f"write {one.arg}: int, say, for a field of the payload"
                raise refused(self._name, one.lineno, f"{one.arg} has no type", remedy)
        if not has_types:
            return None
        for more in (takes.vararg, takes.kwarg, *takes.posonlyargs[_GIVEN:]):
            if more:
                remedy = "name each field, such as nets: int"
                raise refused(self._name, more.lineno, f"{more.arg} cannot be a field of the payload", remedy)
        about = " ".join((ast.get_docstring(rule) or "").split())
        return {
            "type": "object",
            **({"description": about} if about else {}),
            "properties": {one.arg: self._field(one, defaults.get(one.arg)) for one in fields},
            "required": [one.arg for one in fields if one.arg not in defaults],
            "additionalProperties": False,
        }

    def schema(self, annotation: ast.expr) -> dict[str, Any]:
        """Return the JSON Schema of an annotation, or an empty schema if payloads do not support the type."""
        try:
            return self._type(annotation)
        except (ValueError, TypeError, SyntaxError, RecursionError):
            return {}

    def _field(self, field: ast.arg, default: ast.expr | None) -> dict[str, Any]:
        assert field.annotation
        try:
            schema = self._type(field.annotation) | ({"default": self._value(default)} if default else {})
            is_right = default is None or fits(schema, schema["default"])
            if is_right:
                read_json(json.dumps(schema), "default")  # raises InvalidField for a value that payloads cannot hold
        except (InvalidField, ValueError, TypeError, SyntaxError, RecursionError) as error:
            raise refused(self._name, field.lineno, f"{field.arg}: {error}", _TYPES_THERE_ARE) from None
        if not is_right:
            what = f"the default of {field.arg} must be {meaning(schema)}, not {schema['default']!r}"
            raise refused(self._name, field.lineno, what, "correct the default, or the type")
        return schema

    def _type(self, said: ast.expr) -> dict[str, Any]:
        """Convert an annotation to JSON Schema. Raises ValueError or TypeError if payloads do not support the type."""
        if isinstance(said, ast.Constant) and isinstance(said.value, str):
            said = ast.parse(said.value, mode="eval").body
        if isinstance(said, ast.Name) and said.id in self._named:
            return self._type(self._named[said.id])
        if isinstance(said, ast.BinOp) and "None" in (ast.unparse(said.left), ast.unparse(said.right)):
            return _or_none(self._type(said.left if ast.unparse(said.right) == "None" else said.right))
        name = ast.unparse(said).partition("[")[0].removeprefix("typing.")
        schema: dict[str, Any] = {}
        match name, _type_arguments(said):
            case "Any", []:
                pass
            case _, [] if name in _NAMES:
                schema["type"] = _NAMES[name]
            case "Literal", [_, *_] as choices:
                schema["enum"] = [self._value(one) for one in choices]
            case ("Optional", [inner]) | ("Union", [inner, ast.Constant(None)] | [ast.Constant(None), inner]):
                schema = _or_none(self._type(inner))
            case "list", [inner]:
                schema = {"type": "array", "items": self._type(inner)}
            case "dict", [ast.Name("str"), inner]:
                schema = {"type": "object", "additionalProperties": self._type(inner)}
            case "Annotated", [inner, *more]:
                schema = self._type(inner)
                for one in more:
                    schema |= self._limit(one, schema)
            case _:
                raise ValueError(f"no payload has a {ast.unparse(said)}")
        return schema

    def _limit(self, said: ast.expr, schema: dict[str, Any]) -> dict[str, Any]:
        """Return the schema keywords for one metadata item of ``Annotated``: a ``range`` or a description string."""
        if not isinstance(said, ast.Call) or ast.unparse(said.func) != "range":
            if not isinstance(about := self._value(said), str):
                raise ValueError(f"{ast.unparse(said)} is neither a range nor a sentence")
            return {"description": about}
        limits = range(*map(self._value, said.args))
        name = schema.get("type")
        kind = name[0] if isinstance(name, list) else name
        if not limits or limits.step != 1 or kind not in _LIMITS:
            raise ValueError(f"{ast.unparse(said)} is no limit for it")
        return dict(zip(_LIMITS[kind], (limits[0], limits[-1]), strict=True))

    def _value(self, said: ast.expr) -> Any:
        """Evaluate a literal, a top-level constant, or a sum or difference of these. Raises ValueError otherwise."""
        if isinstance(said, ast.Name) and said.id in self._named:
            return self._value(self._named[said.id])
        if isinstance(said, ast.BinOp) and isinstance(said.op, ast.Add | ast.Sub):
            left, right = self._value(said.left), self._value(said.right)
            return left + right if isinstance(said.op, ast.Add) else left - right
        try:
            return ast.literal_eval(said)
        except ValueError:
            raise ValueError(f"{ast.unparse(said)} must be written out") from None


def _type_arguments(annotation: ast.expr) -> list[ast.expr]:
    """Return the expressions in the brackets of an annotation, such as ``str`` and ``int`` for ``dict[str, int]``."""
    if not isinstance(annotation, ast.Subscript):
        return []
    return annotation.slice.elts if isinstance(annotation.slice, ast.Tuple) else [annotation.slice]


def _or_none(schema: dict[str, Any]) -> dict[str, Any]:
    if "enum" in schema:
        return {**schema, "enum": [*schema["enum"], None]}
    return {**schema, "type": [schema["type"], "null"]} if isinstance(schema.get("type"), str) else schema
