"""Resolve the names in a script and its local imports, and find the functions that each rule can reach."""

from __future__ import annotations

import ast
from collections import defaultdict
from collections.abc import Container, Iterator, Mapping
from typing import NamedTuple

from agentworld_client.scripts.script_calls import certain_spellings
from agentworld_core.world.modules.script_names import imported_name, key_of, list_modules

FUNCTIONS = (ast.FunctionDef, ast.Lambda)
_SCOPES = (*FUNCTIONS, ast.Module, ast.ClassDef, ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp)
_DECORATORS = ("on", "on_event", "every_beat", "migration", "view")


class Variable(NamedTuple):
    """A name in the module, class, function or comprehension that binds it."""

    scope: ast.AST
    name: str


class Scopes:
    """The variables of a script. ``trees`` has its files by name."""

    def __init__(self, trees: Mapping[str, ast.Module]):
        self.files = {node: name for name, tree in trees.items() for node in ast.walk(tree)}
        self.parents = {child: node for node in self.files for child in ast.iter_child_nodes(node)}
        by_key = {key_of(name): tree for name, tree in trees.items()}
        self.modules = {name: by_key.get(key) or ast.Module([], []) for name, key in list_modules(by_key).items()}
        self.bindings: dict[Variable, list[ast.AST]] = {}
        self.members = defaultdict[str, list[Variable]](list)
        """The attributes and methods of all classes, by name."""
        self.nonlocals = {
            Variable(self.scope_of(node), name)
            for node in self.files
            if isinstance(node, ast.Nonlocal)
            for name in node.names
        }
        for node in self.files:
            if (name := _bound_name(node)) and (variable := Variable(self.scope_of(node), name)) not in self.nonlocals:
                self.bindings.setdefault(variable, []).append(node)
                if isinstance(variable.scope, ast.ClassDef):
                    self.members[name].append(variable)
        self.assigned_attributes = {
            node.attr for node in self.files if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)
        }
        self.rules = {rule: decorator for tree in trees.values() for rule, decorator in self._find_rules(tree)}
        """The name of each rule's decorator."""
        self._callees: dict[ast.AST, list[ast.AST]] = {}

    def ancestors(self, node: ast.AST) -> Iterator[ast.AST]:
        """Yield the nodes that contain a node, innermost first."""
        while node in self.parents:
            node = self.parents[node]
            yield node

    def scope_of(self, node: ast.AST) -> ast.AST:
        """Return the innermost scope around a node."""
        return next(outer for outer in self.ancestors(node) if isinstance(outer, _SCOPES))

    def function_of(self, node: ast.AST) -> ast.AST:
        """Return the innermost function around a node, or else its module."""
        return next(outer for outer in self.ancestors(node) if isinstance(outer, (*FUNCTIONS, ast.Module)))

    def resolve(self, node: ast.AST) -> Variable | None:
        """Return the variable that ``name`` or ``module.name`` refers to, or None if the script does not bind it."""
        match node:
            case ast.Attribute() if module := self.modules.get(self._module_of(node.value)):
                return self._look_up(module, node.attr)
            case ast.Name():
                for scope in self.ancestors(node):
                    is_visible = isinstance(scope, _SCOPES) and not isinstance(scope, ast.ClassDef)
                    if is_visible and (variable := self._look_up(scope, node.id)):
                        return variable
        return None

    def _module_of(self, node: ast.AST) -> str:
        """Return the dotted name that an expression has if it is an imported module, or else an empty string."""
        if isinstance(node, ast.Attribute):
            owner = self._module_of(node.value)
            variable = self._look_up(self.modules[owner], node.attr) if owner in self.modules else None
            if variable is None:
                return owner and f"{owner}.{node.attr}"
        else:
            variable = self.resolve(node)
        aliases = [
            binding for binding in (self.bindings[variable] if variable else ()) if isinstance(binding, ast.alias)
        ]
        return ".".join(filter(None, self._imported_by(aliases[-1])[1])) if aliases else ""

    def _imported_by(self, alias: ast.alias) -> tuple[str, tuple[str, str]]:
        statement = self.parents[alias]
        assert isinstance(statement, ast.Import | ast.ImportFrom)
        return imported_name(statement, alias, key_of(self.files[alias]))

    def definition_of(self, node: ast.AST) -> ast.AST | None:
        """Return the node that binds a name, if there is exactly one."""
        variable = self.resolve(node)
        return self.bindings[variable][0] if variable and len(self.bindings[variable]) == 1 else None

    def value_of(self, binding: ast.AST) -> ast.expr | None:
        """Return the expression that is assigned to a target."""
        parent = self.parents[binding]
        if isinstance(parent, ast.Assign | ast.AnnAssign | ast.NamedExpr):
            return parent.value
        if isinstance(parent, ast.Tuple) and isinstance(values := self.value_of(parent), ast.Tuple):
            return dict[ast.AST, ast.expr](zip(parent.elts, values.elts, strict=False)).get(binding)
        return None

    def reachable_from(self, rule: ast.FunctionDef, *, without: Container[ast.AST] = ()) -> tuple[list[ast.AST], bool]:
        """Return a rule and the functions that it may call, and whether none of them is in ``without``.

        The search does not continue at such a function.
        """
        functions, seen, is_complete = list[ast.AST]([rule]), set[ast.AST]([rule]), True
        for function in functions:
            if function not in self._callees:
                self._callees[function] = list(dict.fromkeys(self._find_callees(function)))
            for callee in self._callees[function]:
                if callee in without and callee not in seen:
                    is_complete = False
                elif callee not in seen:
                    seen.add(callee)
                    functions.append(callee)
        return functions, is_complete

    def _find_callees(self, function: ast.AST) -> Iterator[ast.AST]:
        for decorator in getattr(function, "decorator_list", ()):
            yield from self._find_closures(
                getattr(decorator, "func", decorator), is_factory=isinstance(decorator, ast.Call)
            )
        for node in walk_body(function):
            definition = node if isinstance(node, FUNCTIONS) else self.definition_of(node)
            if isinstance(definition, FUNCTIONS):
                yield definition
            elif isinstance(definition, ast.ClassDef) and getattr(self.parents[node], "func", None) is node:
                yield from self.bindings.get(Variable(definition, "__init__"), ())
            elif definition and isinstance(value := self.value_of(definition), ast.Call):
                yield from self._find_closures(value.func, is_factory=False)
            elif isinstance(node, ast.Attribute) and (method := self.find_method(node)):
                yield method

    def find_method(self, node: ast.Attribute) -> ast.FunctionDef | None:
        """Return the only method of the script with an attribute's name, unless the owner may be a built-in value."""
        members = self.members.get(node.attr, [])
        if len(members) != 1 or not isinstance(method := self.bindings[members[0]][0], ast.FunctionDef):
            return None
        is_ambiguous = any(hasattr(kind, node.attr) for kind in (list, dict, set, str))
        return None if is_ambiguous and self.class_of(node.value) is not members[0].scope else method

    def class_of(self, node: ast.AST) -> ast.ClassDef | None:
        """Return the class of the script that an expression certainly is, or is an instance of."""
        definition = self.definition_of(node)
        if isinstance(definition, ast.arg) and definition.arg in ("self", "cls"):
            definition = self.scope_of(self.scope_of(definition))
        elif isinstance(call := self.value_of(definition) if definition else node, ast.Call):
            definition = self.definition_of(call.func)
        return definition if isinstance(definition, ast.ClassDef) else None

    def _find_closures(self, name: ast.AST, *, is_factory: bool) -> list[ast.AST]:
        """Return the inner functions that a function returns. A factory of decorators has one more level."""
        definition = self.definition_of(name)
        functions: list[ast.AST] = [definition] if isinstance(definition, ast.FunctionDef) else []
        for _ in range(2 if is_factory else 1):
            results = [node.value for outer in functions for node in walk_body(outer) if isinstance(node, ast.Return)]
            inner = [self.definition_of(result) or result for result in results if result]
            functions = [node for node in inner if isinstance(node, FUNCTIONS)]
        return functions

    def _look_up(self, scope: ast.AST, name: str, visited: tuple[ast.AST, ...] = ()) -> Variable | None:
        own = self.bindings.get(Variable(scope, name), [])
        for alias in own[-1:] or self.bindings.get(Variable(scope, "*"), []):
            origin, member = self._imported_by(alias)[1] if isinstance(alias, ast.alias) else ("", "")
            module = self.modules.get(origin) if member else None
            if not module or module in visited:
                continue
            if variable := self._look_up(module, member if own else name, (*visited, scope)):
                return variable
        return Variable(scope, name) if own else None

    def _find_rules(self, tree: ast.Module) -> Iterator[tuple[ast.FunctionDef, str]]:
        spellings = {spelling: name for name in _DECORATORS for spelling in certain_spellings(tree, name)}
        for node in ast.walk(tree):
            if isinstance(node, ast.FunctionDef):
                decorated = [(node, decorator) for decorator in node.decorator_list]
            elif (
                isinstance(node, ast.Call)
                and node.args
                and isinstance(rule := self.definition_of(node.args[0]), ast.FunctionDef)
            ):
                decorated = [(rule, node.func)]
            else:
                continue
            for function, decorator in decorated:
                if name := spellings.get(ast.unparse(getattr(decorator, "func", decorator))):
                    yield function, name


def walk_body(function: ast.AST) -> list[ast.AST]:
    """Return the nodes of a function's body, without those within its inner functions."""
    body = getattr(function, "body", [])
    nodes: list[ast.AST] = [*body] if isinstance(body, list) else [body]
    for node in nodes:
        if not isinstance(node, FUNCTIONS):
            nodes += ast.iter_child_nodes(node)
    return nodes


def _bound_name(node: ast.AST) -> str | None:
    match node:
        case ast.Name(id=name, ctx=ast.Store()) | ast.arg(arg=name):
            return name
        case ast.FunctionDef() | ast.ClassDef() | ast.ExceptHandler():
            return node.name
        case ast.alias():
            return node.asname or node.name.partition(".")[0]
    return None
