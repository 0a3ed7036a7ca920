"""Compile a script so that syntax which would bypass ``environment`` calls one of its helpers instead.

For example, ``{a, b}`` becomes ``<set literal>((a, b))``, and ``x ** y`` becomes ``<power>(x, y)``. A script cannot
shadow these names, because they are not identifiers. Every node keeps its line, for errors, debuggers and coverage.
"""

from __future__ import annotations

import ast
import functools
from types import CodeType

from agentworld.emulation.missing import MISSING_MEMBERS
from agentworld.emulation.text import C_METHODS, LIBRARY_METHODS
from agentworld.values import alone

_VIEW_METHODS = ("keys", "items")
_TEXT_METHODS = frozenset({*C_METHODS, *LIBRARY_METHODS})


@functools.lru_cache(maxsize=64)
def compile_script(source: bytes, file: str) -> CodeType:
    """Compile the source of a script, of a file that it imports, or of a module of the rules' library."""
    return compile_tree(ast.parse(source, file), file)


def compile_tree(tree: ast.Module, file: str) -> CodeType:
    """Rewrite a syntax tree in place, and compile it."""
    with alone:
        nodes = list(ast.walk(tree))
        exempt = {child for node in nodes for child in _find_exempt(node)}
        for node in reversed(nodes):  # children come first, without recursion
            for field, value in ast.iter_fields(node):
                if isinstance(value, list):
                    value[:] = [_replace(child, exempt) for child in value]
                else:
                    setattr(node, field, _replace(value, exempt))
        return compile(tree, file, "exec", dont_inherit=True)


def _find_exempt(node: ast.AST) -> list[ast.AST]:
    """Return the children of a node that need no helper in this place, so that frequent idioms cost nothing."""
    match node:
        case (
            ast.For(iter=ast.Call(func=ast.Attribute(attr=name)) as call)
            | ast.comprehension(iter=ast.Call(func=ast.Attribute(attr=name)) as call)
        ) if name in _VIEW_METHODS:
            return [call]
        case ast.Call(func=ast.Attribute(attr=name) as method) if name in _VIEW_METHODS:
            return [method]
        case ast.Compare(ops=[ast.In() | ast.NotIn()], comparators=[ast.Set() as literal]):
            return [literal]
    return []


def _replace(node: object, exempt: set[ast.AST]) -> object:
    if not isinstance(node, ast.expr | ast.AugAssign) or node in exempt or (new := _rewrite(node)) is None:
        return node
    pending: list[ast.AST] = [new]
    for part in pending:
        if not hasattr(part, "lineno"):
            pending += ast.iter_child_nodes(ast.copy_location(part, node))
    return new


def _rewrite(node: ast.AST) -> ast.AST | None:
    """Return the replacement for a node, or None if it needs none."""
    new: ast.AST | None = None
    match node:
        case ast.Set(elts=items) if any(isinstance(item, ast.Starred) for item in items):
            new = _call("<set>", ast.List(items, ast.Load()))
        case ast.Set(elts=items):
            new = _call("<set literal>", ast.Tuple(items, ast.Load()))
        case ast.SetComp():
            new = _call("<set>", ast.ListComp(node.elt, node.generators))
        case ast.BinOp(op=ast.Pow(), left=ast.Constant(value=int()), right=ast.Constant(value=int())):
            pass  # the compiler computes it
        case ast.BinOp(op=ast.Pow()):
            new = _call("<power>", node.left, node.right)
        case ast.AugAssign(op=ast.Pow()):
            target, old_value = _split_target(node.target)
            new = ast.Assign([target], _call("<power>", old_value, node.value))
        case ast.Call(func=ast.Name(id="sorted" | "min" | "max"), args=[items]) if not isinstance(items, ast.Starred):
            new = ast.Call(_load("<by rank>"), [node.func, items], node.keywords)
        case ast.Call(func=ast.Attribute(attr=name)) if name in _VIEW_METHODS:
            new = _call("<view>", node)
        case ast.Attribute(ctx=ast.Load()):
            new = _rewrite_attribute(node)
        case ast.Subscript(slice=ast.Slice()):
            new = ast.Subscript(_call("<sliced>", node.value), node.slice, node.ctx)
    return new


def _rewrite_attribute(node: ast.Attribute) -> ast.expr | None:
    if node.attr in _VIEW_METHODS:
        return _call("<view method>", node)
    if node.attr in _TEXT_METHODS:
        return _call("<text method>", node.value, ast.Constant(node.attr))
    if node.attr in MISSING_MEMBERS:
        return _call("<member>", node.value, ast.Constant(node.attr))
    return None


def _split_target(target: ast.Name | ast.Attribute | ast.Subscript) -> tuple[ast.expr, ast.expr]:
    """Return a target of ``**=`` as one to assign and one to read before that. Its parts are evaluated only once."""
    if isinstance(target, ast.Name):
        return target, _load(target.id)
    owner = ast.NamedExpr(ast.Name("<owner>", ast.Store()), target.value)
    if isinstance(target, ast.Attribute):
        return ast.Attribute(_load("<owner>"), target.attr, ast.Store()), ast.Attribute(owner, target.attr, ast.Load())
    key = ast.NamedExpr(ast.Name("<key>", ast.Store()), target.slice)
    return ast.Subscript(_load("<owner>"), _load("<key>"), ast.Store()), ast.Subscript(owner, key, ast.Load())


def _load(name: str) -> ast.Name:
    return ast.Name(name, ast.Load())


def _call(helper: str, *arguments: ast.expr) -> ast.Call:
    return ast.Call(_load(helper), list(arguments), [])
