"""Read the types that a script declares for its tables, as in ``people: Rows[Person] = rows("people")``.

A row's schema is that of a payload field, plus the types that only stored values have: ``TypedDict``, tuples, bytes and
any union. A part of a type that cannot be read allows any value, so an annotation never makes a script fail.
"""

from __future__ import annotations

import ast
import functools
from collections.abc import Iterator
from typing import Any

from agentworld_client.scripts.script_calls import ScriptCall, find_calls
from agentworld_core.world.modules.rule_schema import Signatures, type_arguments
from agentworld_core.world.modules.script_names import Definition, Namespace

Schema = dict[str, Any]
_WRAPPERS = ("Final", "NotRequired", "ReadOnly", "Required")


@functools.lru_cache(maxsize=64)
def find_row_schemas(module_id: str, source: bytes, imports: tuple[tuple[str, bytes], ...]) -> dict[str, Schema]:
    """Return the schema of a row for each of a script's own tables that has a declared type."""
    schemas: dict[str, Schema] = {}
    if not any(b"Rows" in text for text in (source, *dict(imports).values())):
        return schemas
    script = Namespace(ast.parse(source.decode("utf-8-sig")), dict(imports))
    for namespace in filter(None, [script, *map(script.open, script.modules)]):
        types = _StoredTypes("", namespace.tree, namespace)
        calls: dict[ast.expr, ScriptCall] = {call.node: call for call in find_calls(namespace.tree, "rows")}
        for annotation, value in types.find_annotated_values():
            if value not in calls:
                continue
            call = calls[value]
            table = types.text(call.argument(0, "table"))
            is_own = call.argument(1, "module") is None or types.text(call.argument(1, "module")) in ("", module_id)
            if table and is_own and (schema := types.row_schema(annotation)):
                schemas.setdefault(table, schema)
    return schemas


class _StoredTypes(Signatures):
    """A converter for the annotations of one file. ``_unfinished`` has the types whose conversion has led here."""

    _unfinished: frozenset[ast.AST] = frozenset()

    def find_annotated_values(self) -> Iterator[tuple[ast.expr, ast.expr]]:
        """Yield the type and the value of each annotated assignment, ``cast`` and result of a function."""
        for node in ast.walk(self._namespace.tree):
            match node:
                case ast.AnnAssign(annotation=annotation, value=ast.expr() as value):
                    yield annotation, value
                case ast.Call(function, [annotation, value]) if self._name_of(function) == "cast":
                    yield annotation, value
                case ast.FunctionDef(returns=ast.expr() as annotation, body=[*_, ast.Return(ast.expr() as value)]):
                    yield annotation, value

    def text(self, node: ast.expr | None) -> str | None:
        """Return the value of a string literal or of a top-level constant, which may be imported."""
        match node and self._namespace.resolve(node), node:
            case (Definition(node=ast.Constant(str(text))), _) | (_, ast.Constant(str(text))):
                return text
        return None

    def row_schema(self, table_type: ast.expr) -> Schema:
        """Return the schema of ``T`` for ``Rows[T]``, or an empty schema for any other annotation."""
        table_type = _without_quotes(table_type)
        if alias := self._follow(table_type):
            return alias[0].row_schema(alias[1])
        match table_type:
            case ast.Subscript(name, inner) if self._name_of(name) == "Rows":
                return self._type_schema(inner)
            case ast.Subscript(name, inner) if self._name_of(name) == "Final":
                return self.row_schema(inner)
        return {}

    def _follow(self, node: ast.expr) -> tuple[_StoredTypes, ast.expr] | None:
        match self._namespace.resolve(node):
            case Definition(namespace, ast.expr() as value) if value not in self._unfinished:
                return self._enter(namespace, value), value
        return None

    def _enter(self, namespace: Namespace, definition: ast.AST) -> _StoredTypes:
        inner = _StoredTypes("", namespace.tree, namespace)
        inner._unfinished = self._unfinished | {definition}
        return inner

    def _type_schema(self, annotation: ast.expr) -> Schema:
        try:
            return super()._type_schema(annotation)
        except ValueError, TypeError, SyntaxError:
            return {}

    def _named_type_schema(self, annotation: ast.expr) -> Schema:
        origin = annotation.value if isinstance(annotation, ast.Subscript) else annotation
        if isinstance(definition := self._namespace.resolve(origin), Definition):
            if isinstance(definition.node, ast.ClassDef) and definition.node not in self._unfinished:
                return self._enter(definition.namespace, definition.node)._class_schema(definition.node)  # noqa: SLF001
            if not isinstance(definition.node, ast.FunctionDef):  # a rule may be named list
                return {}
        match annotation:
            case ast.Constant(None):
                return {"enum": [None]}
            case ast.Call(function, [_, ast.Dict(keys, values)], keywords) if self._name_of(function) == "TypedDict":
                fields = {self.text(key) or "": value for key, value in zip(keys, values, strict=True)}
                return self._object_schema([], fields, keywords)
        return self._built_in_schema(annotation, self._name_of(origin))

    def _built_in_schema(self, annotation: ast.expr, name: str) -> Schema:
        schema: Schema
        match name, type_arguments(annotation):
            case _, [inner] if name in _WRAPPERS:
                schema = self._type_schema(inner)
            case "tuple" | "Tuple", []:
                schema = {"type": "array", "tuple": True}
            case "tuple" | "Tuple", [inner, ast.Constant(rest)] if rest is ...:
                schema = {"type": "array", "tuple": True, "items": self._type_schema(inner)}
            case "tuple" | "Tuple", parts:
                schema = {"type": "array", "tuple": True, "prefixItems": [*map(self._type_schema, parts)]}
                schema |= {"minItems": len(parts), "maxItems": len(parts)}
            case "bytes", []:
                schema = {"bytes": True}
            case "Optional", [inner]:
                schema = self._union_schema(annotation, [inner, ast.Constant(None)])
            case _:
                schema = super()._named_type_schema(annotation)
        return schema

    def _union_schema(self, union: ast.expr, members: list[ast.expr]) -> Schema:  # noqa: ARG002
        schemas = [*map(self._type_schema, members)]
        if not all(schemas):
            return {}
        return {"anyOf": [choice for schema in schemas for choice in schema.get("anyOf", [schema])]}

    def _metadata_schema(self, item: ast.expr, schema: Schema) -> Schema:
        try:
            if "anyOf" in schema:  # a range limits each member that has a size
                return {"anyOf": [choice | self._metadata_schema(item, choice) for choice in schema["anyOf"]]}
            added = super()._metadata_schema(item, schema)
        except ValueError, TypeError:
            return {}
        return {} if "description" in added else added

    def _class_schema(self, definition: ast.ClassDef) -> Schema:
        """Return the schema of a ``TypedDict``, or an empty one for any other class."""
        bases = [schema for schema in map(self._type_schema, definition.bases) if "properties" in schema]
        if not bases and "TypedDict" not in map(self._name_of, definition.bases):
            return {}
        fields = {
            ast.unparse(line.target): line.annotation for line in definition.body if isinstance(line, ast.AnnAssign)
        }
        return self._object_schema(bases, fields, definition.keywords)

    def _object_schema(self, bases: list[Schema], fields: dict[str, ast.expr], keywords: list[ast.keyword]) -> Schema:
        is_total = "total=False" not in map(ast.unparse, keywords)
        properties = {name: schema for base in bases for name, schema in base["properties"].items()}
        properties |= {name: self._type_schema(annotation) for name, annotation in fields.items()}
        required = [name for base in bases for name in base["required"]]
        required += [name for name, annotation in fields.items() if self._is_required(annotation, default=is_total)]
        return {"type": "object", "properties": properties, "required": required}

    def _is_required(self, annotation: ast.expr, *, default: bool) -> bool:
        annotation = _without_quotes(annotation)
        if not isinstance(annotation, ast.Subscript):
            return default
        name = self._name_of(annotation.value)
        if name in ("Annotated", "ReadOnly"):
            return self._is_required(type_arguments(annotation)[0], default=default)
        return {"Required": True, "NotRequired": False}.get(name, default)


def _without_quotes(annotation: ast.expr) -> ast.expr:
    if not isinstance(annotation, ast.Constant) or not isinstance(annotation.value, str):
        return annotation
    try:
        return ast.parse(annotation.value.strip(), mode="eval").body
    except SyntaxError:
        return annotation
