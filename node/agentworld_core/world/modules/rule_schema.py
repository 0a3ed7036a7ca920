"""Derive the JSON Schema of an action's payload from the signature of its Python rule (docs/guides/writing-rules.md).

The signature is read from the syntax tree, because the interpreter that runs the rules does not keep annotations.
"""

from __future__ import annotations

import ast
import json
from collections.abc import Iterable, Iterator
from typing import Any

from agentworld_core.errors import InvalidField
from agentworld_core.world.modules.apply import STEP_BEAT
from agentworld_core.world.modules.parsing import kind_matches, read_json
from agentworld_core.world.modules.script_names import Definition, Namespace
from agentworld_core.world.payloads import TYPES, fits, meaning

_JSON_TYPE_NAMES = {kind.__name__: name for name, (kind, *_) in TYPES.items()}
_LIMIT_KEYWORDS = {name: limits for name, (_, _, *limits, _, _) in TYPES.items() if all(limits)}
_SUPPORTED_TYPES_REMEDY = (
    'use int, float, str, bool, list[str], dict, Literal["a", "b"] or Annotated[int, range(1, 11), "description"]'
)
_CONTAINER_NAMES = {"List": "list", "Sequence": "list", "Dict": "dict", "Mapping": "dict"}
_FIXED_PARAMETERS = 2
"""An action rule's first two parameters are the state and the action. The remaining parameters are payload fields."""


def script_error(name: str, line: int, message: str, remedy: str) -> InvalidField:
    """Build an InvalidField error that points to a line of the script ``name``."""
    return InvalidField(f'File "{name}", line {line}: {message}', remedy=remedy)


def rules_for_actions(tree: ast.AST) -> Iterator[tuple[ast.FunctionDef, ast.Call]]:
    """Yield each function that is decorated with ``@on(...)``, together with that decorator call."""
    return ((rule, call) for rule, decorator, call in _decorated_functions(tree) if decorator == "on")


def find_public_fields(trees: Iterable[ast.AST]) -> tuple[str, ...] | None:
    """Return the payload fields that a script's files read by a literal name, or None if the script sees no secrets."""
    nodes = [node for tree in trees for node in ast.walk(tree)]
    if not any(map(_may_involve_secrets, nodes)):
        return None
    fields = set()
    for node in nodes:
        match node:
            case ast.Subscript(ast.Attribute(attr="payload") | ast.Name("payload"), ast.Constant(str(name))):
                fields.add(name)
    return tuple(sorted(fields))


def _may_involve_secrets(node: ast.AST) -> bool:
    """Return whether some code may declare a view or a private table, or read the table of another module."""
    match node:
        case ast.alias(name="view") | ast.Name("view") | ast.Attribute(attr="view") | ast.keyword(arg="private"):
            return True
        case ast.Call(func=ast.Name("rows") | ast.Attribute(attr="rows")):
            return len(node.args) + len(node.keywords) > 1
    return False


def rules_triggered_by(tree: ast.AST, kind: str) -> list[ast.FunctionDef]:
    """Return the functions whose ``@on``, ``@on_event`` or ``@every_beat`` matches a kind of action or event."""
    rules = []
    for rule, decorator, call in _decorated_functions(tree):
        match decorator, call.args:
            case "every_beat", _ if kind == STEP_BEAT:
                rules.append(rule)
            case "on" | "on_event", [ast.Constant(str(pattern))] if kind_matches(pattern, kind):
                rules.append(rule)
    return list(dict.fromkeys(rules))


def _decorated_functions(tree: ast.AST) -> Iterator[tuple[ast.FunctionDef, str, ast.Call]]:
    """Yield a function, the decorator's name without ``agentworld.``, and its call, for each called decorator."""
    for function in ast.walk(tree):
        if isinstance(function, ast.FunctionDef):
            for call in function.decorator_list:
                if isinstance(call, ast.Call):
                    yield function, ast.unparse(call.func).removeprefix("agentworld."), call


def parameters_in(tree: ast.Module) -> dict[str, tuple[ast.expr, ast.expr | None]]:
    """Return the parameters of a script, which are its top-level uppercase constants, in source order.

    Each name maps to the syntax nodes of its first value and of its annotation, which may be None.
    """
    parameters: dict[str, tuple[ast.expr, ast.expr | None]] = {}
    for statement in tree.body:
        match statement:
            case ast.Assign(targets=[ast.Name(name)]) | ast.AnnAssign(target=ast.Name(name)):
                if name.isupper() and statement.value is not None:
                    parameters.setdefault(name, (statement.value, getattr(statement, "annotation", None)))
    return parameters


class Signatures:
    """A converter from the type annotations of one script to JSON Schema.

    It resolves top-level aliases and constants, as in ``Price = Annotated[int, range(1, MAX_PRICE)]``. With the file's
    ``namespace``, it also resolves those of imported files.
    """

    def __init__(self, name: str, tree: ast.Module, namespace: Namespace | None = None) -> None:
        self._name = name
        self._namespace = namespace or Namespace(tree)

    def payload(self, rule: ast.FunctionDef) -> dict[str, Any] | None:
        """Return the JSON Schema of the payload that a rule accepts, or None if the rule has no annotated fields.

        Raises InvalidField if the signature cannot describe a payload.
        """
        arguments = rule.args
        positional = [*arguments.posonlyargs, *arguments.args]
        defaults = dict(
            zip([parameter.arg for parameter in reversed(positional)], reversed(arguments.defaults), strict=False)
        )
        defaults |= {
            parameter.arg: value
            for parameter, value in zip(arguments.kwonlyargs, arguments.kw_defaults, strict=True)
            if value
        }
        for parameter in positional[1:_FIXED_PARAMETERS]:
            schema = self.schema(parameter.annotation) if parameter.annotation else {}
            if "enum" in schema or schema.get("type", "object") != "object":
                remedy = f"write {rule.name}(state, action, {parameter.arg}: …)"
                raise script_error(
                    self._name,
                    parameter.lineno,
                    f"{parameter.arg} is the second parameter, which receives the action and not a payload field",
                    remedy,
                )
        fields = [*positional[_FIXED_PARAMETERS:], *arguments.kwonlyargs]
        has_types = any(parameter.annotation for parameter in fields)
        for parameter in fields:
            if parameter.annotation is None and (has_types or parameter.arg not in defaults):
                remedy = f"annotate each payload field, for example {parameter.arg}: int"
                raise script_error(self._name, parameter.lineno, f"{parameter.arg} has no type annotation", remedy)
        if not has_types:
            return None
        for unsupported in (arguments.vararg, arguments.kwarg, *arguments.posonlyargs[_FIXED_PARAMETERS:]):
            if unsupported:
                remedy = "declare each field as a named parameter, for example nets: int"
                raise script_error(
                    self._name, unsupported.lineno, f"{unsupported.arg} cannot be a field of the payload", remedy
                )
        description = " ".join((ast.get_docstring(rule) or "").split())
        return {
            "type": "object",
            **({"description": description} if description else {}),
            "properties": {
                parameter.arg: self._field_schema(parameter, defaults.get(parameter.arg)) for parameter in fields
            },
            "required": [parameter.arg for parameter in fields if parameter.arg not in defaults],
            "additionalProperties": False,
        }

    def schema(self, annotation: ast.expr) -> dict[str, Any]:
        """Return the JSON Schema of an annotation, or an empty schema if payloads do not support the type."""
        try:
            return self._type_schema(annotation)
        except ValueError, TypeError, SyntaxError, RecursionError:
            return {}

    def _field_schema(self, field: ast.arg, default: ast.expr | None) -> dict[str, Any]:
        assert field.annotation
        try:
            schema = self._type_schema(field.annotation) | ({"default": self._evaluate(default)} if default else {})
            is_valid = default is None or fits(schema, schema["default"])
            if is_valid:
                # This raises InvalidField for a value that payloads cannot hold.
                read_json(json.dumps(schema), "default", floats=True)
        except (InvalidField, ValueError, TypeError, SyntaxError, RecursionError) as error:
            raise script_error(self._name, field.lineno, f"{field.arg}: {error}", _SUPPORTED_TYPES_REMEDY) from None
        if not is_valid:
            message = f"the default of {field.arg} must be {meaning(schema)}, not {schema['default']!r}"
            raise script_error(self._name, field.lineno, message, "correct the default or the type")
        return schema

    def _type_schema(self, annotation: ast.expr) -> dict[str, Any]:
        """Convert an annotation to JSON Schema. Raises ValueError or TypeError if payloads do not support the type."""
        if isinstance(annotation, ast.Constant) and isinstance(annotation.value, str):
            annotation = ast.parse(annotation.value, mode="eval").body
        if alias := self._follow(annotation):
            return alias[0]._type_schema(alias[1])  # noqa: SLF001
        if isinstance(annotation, ast.BinOp) and isinstance(annotation.op, ast.BitOr):
            return self._union_schema(annotation, [annotation.left, annotation.right])
        if isinstance(annotation, ast.Call) and self._name_of(annotation.func) == "NewType" and annotation.args:
            return self._type_schema(annotation.args[-1])
        return self._named_type_schema(annotation)

    def _named_type_schema(self, annotation: ast.expr) -> dict[str, Any]:
        """Convert a name such as ``int``, or a name with a subscript, to JSON Schema."""
        name = self._name_of(annotation.value if isinstance(annotation, ast.Subscript) else annotation)
        schema: dict[str, Any] = {}
        match name, type_arguments(annotation):
            case "Any", []:
                pass
            case _, [] if name in _JSON_TYPE_NAMES:
                schema["type"] = _JSON_TYPE_NAMES[name]
            case "Literal", [_, *_] as choices:
                schema["enum"] = [value for item in choices for value in self._literal_values(item)]
            case "Optional", [inner]:
                schema = _nullable(self._type_schema(inner))
            case "Union", members:
                schema = self._union_schema(annotation, members)
            case "list", [inner]:
                schema = {"type": "array", "items": self._type_schema(inner)}
            case "dict", [key, inner] if self._type_schema(key) == {"type": "string"}:
                schema = {"type": "object", "additionalProperties": self._type_schema(inner)}
            case "Annotated", [inner, *metadata]:
                schema = self._type_schema(inner)
                for item in metadata:
                    schema |= self._metadata_schema(item, schema)
            case _:
                raise ValueError(f"payloads do not support the type {ast.unparse(annotation)}")
        return schema

    def _union_schema(self, union: ast.expr, members: list[ast.expr]) -> dict[str, Any]:
        """Return the schema of a union of literals, or of one type and None. Raises ValueError for other unions."""
        schemas = [self._type_schema(member) for member in members if ast.unparse(member) != "None"]
        if len(schemas) == 1:
            schema = schemas[0]
        elif schemas and all(list(schema) == ["enum"] for schema in schemas):
            schema = {"enum": [value for schema in schemas for value in schema["enum"]]}
        else:
            raise ValueError(f"payloads do not support the type {ast.unparse(union)}")
        return schema if len(schemas) == len(members) else _nullable(schema)

    def _literal_values(self, item: ast.expr) -> list[Any]:
        """Return the values for one item of ``Literal``, which may be another literal type."""
        nested = {} if isinstance(item, ast.Constant) else self.schema(item)
        return nested.get("enum") or [self._evaluate(item)]

    def _follow(self, node: ast.expr) -> tuple[Signatures, ast.expr] | None:
        """Return the value of a top-level name with the converter for its file, or None for any other expression."""
        match self._namespace.resolve(node):
            case Definition(namespace, ast.expr() as value):
                return Signatures(self._name, namespace.tree, namespace), value
        return None

    def _name_of(self, node: ast.expr) -> str:
        """Return the plain name of a built-in type or of a name in ``typing``, however the file has imported it."""
        name = self._namespace.resolve(node)
        # A rule may be named ``list``, which does not change the meaning of that annotation.
        name = name.rpartition(".")[2] if isinstance(name, str) else ast.unparse(node)
        return _CONTAINER_NAMES.get(name, name)

    def _metadata_schema(self, item: ast.expr, schema: dict[str, Any]) -> dict[str, Any]:
        """Return the schema keywords for one metadata item of ``Annotated``: a ``range`` or a description string."""
        if constant := self._follow(item):
            return constant[0]._metadata_schema(constant[1], schema)  # noqa: SLF001
        if not isinstance(item, ast.Call) or ast.unparse(item.func) != "range":
            if not isinstance(description := self._evaluate(item), str):
                raise ValueError(f"{ast.unparse(item)} is neither a range nor a description string")
            return {"description": description}
        limits = range(*map(self._evaluate, item.args))
        name = schema.get("type")
        kind = name[0] if isinstance(name, list) else name
        if kind == "number":  # range(0, 1) would look like a probability, and allow only 0
            raise ValueError(f"{ast.unparse(item)} cannot limit a float, so check the value in the rule")
        if not limits or limits.step != 1 or kind not in _LIMIT_KEYWORDS:
            raise ValueError(f"{ast.unparse(item)} is not a valid limit for this type")
        return dict(zip(_LIMIT_KEYWORDS[kind], (limits[0], limits[-1]), strict=True))

    def _evaluate(self, expression: ast.expr) -> Any:
        """Evaluate a literal, a top-level constant, or a list, sum or difference of these, or raise ValueError."""
        if constant := self._follow(expression):
            return constant[0]._evaluate(constant[1])  # noqa: SLF001
        if isinstance(expression, ast.BinOp) and isinstance(expression.op, ast.Add | ast.Sub):
            left, right = self._evaluate(expression.left), self._evaluate(expression.right)
            return left + right if isinstance(expression.op, ast.Add) else left - right
        if isinstance(expression, ast.List):
            return [self._evaluate(item) for item in expression.elts]
        try:
            return ast.literal_eval(expression)
        except ValueError:
            raise ValueError(f"{ast.unparse(expression)} must be a literal or a top-level constant") from None


def type_arguments(annotation: ast.expr) -> list[ast.expr]:
    """Return the expressions in the brackets of an annotation, such as ``str`` and ``int`` for ``dict[str, int]``."""
    if not isinstance(annotation, ast.Subscript):
        return []
    return annotation.slice.elts if isinstance(annotation.slice, ast.Tuple) else [annotation.slice]


def _nullable(schema: dict[str, Any]) -> dict[str, Any]:
    if "enum" in schema:
        return {**schema, "enum": [*schema["enum"], None]}
    return {**schema, "type": [schema["type"], "null"]} if isinstance(schema.get("type"), str) else schema
