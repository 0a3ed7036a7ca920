"""Strip the documentation from our own code before it is compiled into a rule module.

A module is a memory image of the interpreter. The image depends on the length of each source file, which shifts all
later allocations, and on the line numbers in the bytecode. Blanking out docstrings and comments is therefore not
enough. We rewrite each file in a canonical layout: one statement per line, and one space between tokens. Trailing
commas and the parentheses around a statement's value go too, because the formatter adds them when a comment makes a
line too long.

The type parameters from ``agentworld.generics`` are for type checkers, and count as documentation too.

The output must be the same on every version of Python. ``ast.unparse`` and ``tokenize`` both change between versions,
so a regular expression finds the tokens, and the syntax tree only locates them. The user's script is never stripped:
its docstrings describe its actions, and its line numbers appear in errors.
"""

from __future__ import annotations

import ast
import re
from bisect import bisect_left
from collections.abc import Iterator
from itertools import accumulate

# An f-string is a single token. This holds for our own files, in which no field reuses the outer quotes.
_TOKEN = re.compile(
    rb"""
    (?P<ignored> [ \t\f]+ | \\\n | \#[^\n]* )
    | [a-zA-Z]{0,2} (?P<quote> "{3} | '{3} | " | ' ) (?: \\. | (?!(?P=quote)) . )* (?P=quote)
    | \.?\d (?: [eE][-+] | [\w.] )*                     # a number
    | [\w\x80-\xff]+ (?: \.[\w\x80-\xff]+ )*            # a name, possibly with dots
    | (?: \*\* | // | << | >> | [-+*/%&|^@<>=!:] ) =    # an operator that ends with =
    | \*\* | // | << | >> | -> | \.\.\. | .
    """,
    re.VERBOSE | re.DOTALL,
)
_INDENTATION = re.compile(rb"[ \t]*")
_OPENING, _CLOSING = (b"(", b"[", b"{"), (b")", b"]", b"}")
_END_OF_LINE = b"\n"
_GENERICS = "agentworld.generics"
_NEEDS_PARENTHESES = (ast.NamedExpr, ast.Yield, ast.YieldFrom)


def strip_documentation(source: bytes) -> bytes:
    """Return Python source in a canonical layout, without docstrings, comments and blank lines.

    Two files that differ only in their documentation give the same bytes.
    """
    source = source.replace(b"\r\n", b"\n") + b"\n"
    tokens = _Tokens(source)
    nodes = list(_walk_outside_fstrings(ast.parse(source)))
    _remove_trailing_commas(tokens, nodes)
    for node in nodes:
        if isinstance(node, ast.stmt):
            _remove_outer_parentheses(tokens, node)
        for field in ("body", "orelse", "finalbody"):
            block = getattr(node, field, None)
            if block and isinstance(block, list):
                _remove_no_ops(tokens, block, may_be_empty=isinstance(node, ast.Module))
    _erase_generics(tokens, nodes)
    return tokens.join()


class _Tokens:
    """The tokens of a file, without comments and without line breaks inside brackets.

    To remove a token, set its entry in ``texts`` to empty bytes.
    """

    def __init__(self, source: bytes) -> None:
        self._source = source
        self._line_offsets = [0, *accumulate(len(line) + 1 for line in source.split(b"\n"))]
        self._offsets: list[int] = []
        self.texts: list[bytes] = []
        depth = 0
        for match in _TOKEN.finditer(source):
            text = match[0]
            if match["ignored"] or (text == _END_OF_LINE and depth):
                continue
            if text in _OPENING:
                depth += 1
            elif text in _CLOSING:
                depth -= 1
            self._offsets.append(match.start())
            self.texts.append(text)

    def span(self, node: ast.expr | ast.stmt) -> range:
        """Return the indexes of the tokens of a node."""
        assert node.end_lineno is not None
        assert node.end_col_offset is not None
        start = self._line_offsets[node.lineno - 1] + node.col_offset
        end = self._line_offsets[node.end_lineno - 1] + node.end_col_offset
        return range(bisect_left(self._offsets, start), bisect_left(self._offsets, end))

    def join(self) -> bytes:
        """Return the remaining tokens as source, with the original indentation of each statement."""
        lines, first = [], 0
        for index, text in enumerate(self.texts):
            if text != _END_OF_LINE:
                continue
            if code := b" ".join(filter(None, self.texts[first:index])):
                lines.append(self._indentation(first) + code + b"\n")
            first = index + 1
        return b"".join(lines)

    def _indentation(self, index: int) -> bytes:
        line_start = self._source.rfind(b"\n", 0, self._offsets[index]) + 1
        match = _INDENTATION.match(self._source, line_start)
        assert match is not None
        return match[0]


def _walk_outside_fstrings(node: ast.AST) -> Iterator[ast.AST]:
    """Yield a node and its descendants, except inside f-strings, where positions depend on the version of Python."""
    yield node
    if not isinstance(node, ast.JoinedStr):
        for child in ast.iter_child_nodes(node):
            yield from _walk_outside_fstrings(child)


def _erase_generics(tokens: _Tokens, nodes: list[ast.AST]) -> None:
    """Remove overloads, ``Generic`` and the subscripts of the file's own classes, and write ``Any`` for ``Row``."""
    if not any(isinstance(node, ast.ImportFrom) and node.module == _GENERICS for node in nodes):
        return
    classes = {node.name for node in nodes if isinstance(node, ast.ClassDef)}
    for node in reversed(nodes):  # children come first, so that a name within a removed part stays removed
        removed = range(0)
        match node:
            case ast.Name("Row"):
                tokens.texts[tokens.span(node).start] = b"Any"
            case ast.ImportFrom(module) if module == _GENERICS:
                removed = tokens.span(node)
            case ast.FunctionDef(decorator_list=[ast.Name("overload") as decorator]):
                removed = range(tokens.span(decorator).start - 1, tokens.span(node).stop)
            case ast.ClassDef(bases=[ast.Subscript(ast.Name("Generic")) as base]):
                removed = range(tokens.span(base).start - 1, tokens.span(base).stop + 1)
            case ast.Subscript(ast.Name(name)) if name in classes:
                removed = tokens.span(node)[1:]
        for index in removed:
            tokens.texts[index] = b""


def _remove_trailing_commas(tokens: _Tokens, nodes: list[ast.AST]) -> None:
    """Remove each comma before a closing bracket, except the one that makes ``(item,)`` a tuple."""
    required: set[int] = set()
    for node in nodes:
        if isinstance(node, ast.Tuple) and len(node.elts) == 1:
            required.update(tokens.span(node)[-2:])
    for index, text in enumerate(tokens.texts):
        if text == b"," and tokens.texts[index + 1] in _CLOSING and index not in required:
            tokens.texts[index] = b""


def _remove_outer_parentheses(tokens: _Tokens, statement: ast.stmt) -> None:
    """Remove the parentheses around imported names, or around the value or the condition of a statement."""
    if isinstance(statement, ast.ImportFrom):
        for index in tokens.span(statement):
            if tokens.texts[index] in (b"(", b")"):
                tokens.texts[index] = b""
    for field in ("value", "test", "iter"):
        expression = getattr(statement, field, None)
        if expression is None or isinstance(expression, _NEEDS_PARENTHESES):
            continue
        span = tokens.span(expression)
        if span.start and tokens.texts[span.start - 1] == b"(" and tokens.texts[span.stop] == b")":
            tokens.texts[span.start - 1] = tokens.texts[span.stop] = b""


def _remove_no_ops(tokens: _Tokens, block: list[ast.stmt], *, may_be_empty: bool) -> None:
    """Remove the docstrings and ``pass`` statements of a block, and leave one ``pass`` if nothing else remains."""
    no_ops = [statement for statement in block if _is_no_op(statement)]
    for statement in no_ops:
        span = tokens.span(statement)
        for index in span:
            tokens.texts[index] = b""
        if tokens.texts[span.stop] == b";":
            tokens.texts[span.stop] = b""
    if len(no_ops) == len(block) and not may_be_empty:
        tokens.texts[tokens.span(block[0]).start] = b"pass"


def _is_no_op(statement: ast.stmt) -> bool:
    """Return whether a statement is ``pass`` or a bare string, such as the docstring of a function or an attribute."""
    match statement:
        case ast.Pass() | ast.Expr(value=ast.Constant(value=str())):
            return True
    return False
