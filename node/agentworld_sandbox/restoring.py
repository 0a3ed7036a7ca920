"""Undo ``rewrites.adapt``, so that the source in a module runs in CPython and can be built again.

Comments are lost, and a few rewrites stay because they are plain Python. Every statement keeps its line.
"""

from __future__ import annotations

import ast
import re
import string
from collections.abc import Iterator
from contextlib import suppress
from itertools import accumulate

from agentworld_core.world.modules.generated_names import (
    STAR_IMPORT_GUARD,
    earlier_name,
    generated_name,
    with_earlier_names,
)
from agentworld_core.world.modules.rule_schema import rules_for_actions
from agentworld_sandbox.rewrites import adapt
from agentworld_sandbox.script_imports import MODULE_ALIASES

_ADDED_STATEMENTS = re.compile(
    rb"""__annotations__ = \((?:"[^"\n]*",)*\); """
    rb"|globals\(\)\['__path__'\] = '[^'\n]*'; |\nglobals\(\)\['__path__'\] = '[^'\n]*'\n"
    rb"|\nimport agentworld as _agentworld\n_agentworld\.script\.(?:public_fields|has_secrets) = .*\n"
)
_MAX_NESTING = 100
_Edit = tuple[int, int, bytes]
"""The start and the end of a part of the text, and its replacement."""


def restore_source(adapted: bytes, *, is_earlier: bool = False) -> bytes:
    """Return the source from which the build has made a text. A text that is not valid Python stays as it is.

    ``is_earlier`` says that a release up to 0.5.0 has built it, whose generated names have no reserved prefix.
    """
    text = _ADDED_STATEMENTS.sub(b"", STAR_IMPORT_GUARD.sub(b"", adapted))
    with suppress(SyntaxError, ValueError, RecursionError, MemoryError):
        for _ in range(_MAX_NESTING):  # each pass restores the outermost of nested expressions
            parts, position = [], 0
            for start, end, replacement in sorted(_Source(text, is_earlier=is_earlier).find_edits()):
                if start >= position:
                    parts += [text[position:start], replacement]
                    position = end
            if not parts:
                break
            text = b"".join([*parts, text[position:]])
    return text


class _Source:
    """A text with its syntax tree."""

    def __init__(self, text: bytes, *, is_earlier: bool):
        self._is_earlier = is_earlier
        spell = earlier_name if is_earlier else generated_name
        self._names = {name: spell(name) for name in ("Rest", "Star", "merge", "object", "spread", "typed")}
        self._text, self._tree = text, ast.parse(text)
        self._line_offsets = [0, *accumulate(len(line) + 1 for line in text.split(b"\n"))]

    def find_edits(self) -> Iterator[_Edit]:
        for rule, call in rules_for_actions(self._tree):
            has_fields = len(rule.args.args) > 2 or rule.args.kwonlyargs
            if has_fields and call.keywords and call.keywords[-1].arg == "payload":
                start, end = self._span(call.keywords[-1])
                yield len(self._text[:start].removesuffix(b", ")), end, b""
        for node in ast.walk(self._tree):
            if edit := self._find_edit(node):
                yield edit

    def _find_edit(self, node: ast.AST) -> _Edit | None:  # noqa: PLR0911 - one case for each rewrite
        names = self._names
        match node:
            case ast.Call(ast.Name(name), [_]) if self._read(node).startswith(f"{names['spread']}((".encode()):
                start, end = self._span(node)
                return start - 1, end + 1, self._text[start + len(f"{name}((") : end - len("))")]
            case ast.SetComp(ast.Name("_item"), [ast.comprehension(iter=ast.Call(ast.Name(name), [items_list]))]) if (
                name == names["spread"]
            ):
                return *self._span(node), b"{" + self._read(items_list)[1:-1] + b"}"
            case ast.Call(ast.Name(name), [_]) if name == names["Star"]:
                return *self._span(node), b"*" + self._read(node)[len(f"{name}(") : -1]
            case ast.Call(ast.Name(name), [_]) if name == names["typed"]:
                start, end = self._span(node)
                return start - 1, end + 1, self._text[start + len(f"{name}(") : end - 1]
            case ast.ClassDef(bases=[_, *_, ast.Name(name) as keyword]) if name == names["object"]:  # a TypedDict
                return *self._span(keyword), b"total=False"
            case ast.Call(ast.Name(name), [ast.Dict() as entries]) if name == names["merge"]:
                start, end = self._span(node)
                return start - 1, end + 1, self._read(entries).replace(f"{names['Rest']}():".encode(), b"**")
            case ast.Call(ast.Attribute(ast.Constant(str(template)), "format"), values, []):
                return self._restore_f_string(node, template, values)
            case ast.ImportFrom(str(module), level=0) if module.startswith("_"):
                for original in (name for name, alias in MODULE_ALIASES.items() if alias == module):
                    return *self._span(node), self._read(node).replace(module.encode(), original.encode(), 1)
        return None

    def _restore_f_string(self, call: ast.Call, template: str, values: list[ast.expr]) -> _Edit | None:
        """Restore an f-string if it gives this very call again. The user may have written the call."""
        start, end = self._span(call)
        with suppress(SyntaxError, ValueError, StopIteration):
            restored = ast.unparse(_build_f_string(template, map(_without_early_text, values))).encode()
            again = adapt(restored, ast.parse(restored))
            if (with_earlier_names(again) if self._is_earlier else again) == self._text[start - 1 : end + 1]:
                return start - 1, end + 1, restored
        return None

    def _span(self, node: ast.expr | ast.stmt | ast.keyword) -> tuple[int, int]:
        end = self._line_offsets[(node.end_lineno or node.lineno) - 1] + (node.end_col_offset or 0)
        return self._line_offsets[node.lineno - 1] + node.col_offset, end

    def _read(self, node: ast.expr | ast.stmt) -> bytes:
        return self._text[slice(*self._span(node))]


def _without_early_text(value: ast.expr) -> ast.expr:
    match value:
        case ast.Call(ast.Name(name), [field]) if name in map(generated_name, "frs"):
            return field
    return value


def _build_f_string(template: str, values: Iterator[ast.expr]) -> ast.JoinedStr:
    parts: list[ast.expr] = []
    for literal, field, spec, conversion in string.Formatter().parse(template):
        parts.append(ast.Constant(literal))
        if field is not None:
            value = next(values)
            format_spec = _build_f_string(spec, values) if spec else None
            parts.append(ast.FormattedValue(value, ord(conversion) if conversion else -1, format_spec))
    return ast.JoinedStr(parts)
