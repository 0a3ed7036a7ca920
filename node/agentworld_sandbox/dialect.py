"""Bridge the differences between Python and MicroPython, the interpreter inside rule modules.

``check`` and ``check_library`` reject code that MicroPython cannot run, or would run differently, with an error that
names the line and a remedy. ``adapt`` rewrites some unsupported syntax into equivalent code. No rewrite adds or removes
a line, so errors at run time name the right line of the user's script.
"""

from __future__ import annotations

import ast
import builtins
import difflib
import io
import re
import sys
import tokenize
import unicodedata
from collections import deque
from collections.abc import Callable, Iterator

from agentworld_core.errors import InvalidField
from agentworld_core.world.modules.rule_schema import Signatures, rules_for_actions, script_error

_NOT_HERE = "rules see only the state and what happens in the world"
_CHANCE = "use agentworld.chance: every node must draw the same number"
_TIME = "use action.time_ms or every_beat: every node must see the same time"
# The remedy for each module that scripts commonly try to import. The empty name stands for a relative import.
_MODULES = {
    "": "write the name of the file without dots", "agentworld": "import what rules need from agentworld itself",
    "enum": "use constants: RED = 1", "re": "use the methods of str", "decimal": "use integers",
    "random": _CHANCE, "secrets": _CHANCE, "uuid": "use action.id", "time": _TIME, "datetime": _TIME,
    **dict.fromkeys(("asyncio", "io", "logging", "os", "pathlib", "socket", "subprocess", "threading"), _NOT_HERE),
}  # fmt: skip
_OTHER_NAMES = {
    "collections.abc": "typing",
    "agentworld_core.world.payloads": "_payloads",
    "agentworld.migrations": "_migrations",
    "agentworld.tracebacks": "_tracebacks",
}
"""The flat names under which MicroPython finds these modules, because the build has no packages."""
# The remedy for each built-in function that rules must not call.
_CALLS = {
    "id": "compare with `is`: an address says nothing in a world",
    "hash": "use the value itself: Python gives another number in each run",
    **dict.fromkeys(("compile", "eval", "exec", "globals", "locals", "__import__"), "write the code out"),
    **dict.fromkeys(("input", "open"), _NOT_HERE),
}
# For each unsupported type of syntax node: its keyword and the remedy.
_SYNTAX: dict[str, tuple[str, str]] = {
    "Match": ("match", "use if and elif"),
    "Global": ("global", "put it into the state: nothing else is kept from one call to the next"),
    **dict.fromkeys(("AsyncFunctionDef", "AsyncFor", "AsyncWith", "Await"), ("async", "use a plain function")),
    "TryStar": ("except*", "use except"),
    "TypeAlias": ("type", "write NAME = ..."),
}
_NAMES = frozenset({*dir(builtins), "__file__"}) - {
    "BaseExceptionGroup", "BlockingIOError", "BrokenPipeError", "BufferError", "ChildProcessError",
    "ConnectionAbortedError", "ConnectionError", "ConnectionRefusedError", "ConnectionResetError", "EnvironmentError",
    "ExceptionGroup", "FileExistsError", "FileNotFoundError", "FloatingPointError", "IOError", "InterruptedError",
    "IsADirectoryError", "ModuleNotFoundError", "NotADirectoryError", "ProcessLookupError", "PythonFinalizationError",
    "ReferenceError", "StopAsyncIteration", "SystemError", "TabError", "UnicodeDecodeError", "UnicodeEncodeError",
    "UnicodeTranslateError", "aiter", "anext", "ascii", "copyright", "credits", "exit", "help", "license", "quit",
    "slice", "vars", *(name for name in dir(builtins) if name.endswith("Warning")),
}  # fmt: skip
"""The built-in names that rules can use."""
_ATTRIBUTES = frozenset({
    "__cause__", "__code__", "__context__", "__defaults__", "__doc__", "__module__", "__qualname__", "__traceback__",
})  # fmt: skip
"""Attributes that objects have in CPython but not in MicroPython."""
# Special methods that MicroPython never calls.
_NOT_CALLED = frozenset({
    "__bytes__", "__ceil__", "__class_getitem__", "__del__", "__floor__", "__getattribute__", "__index__",
    "__init_subclass__", "__round__", "__set_name__", "__trunc__",
})  # fmt: skip
# The remedies for names in ``typing`` that our stub of that module cannot imitate.
_NOT_TYPES = {
    "NamedTuple": "use namedtuple of collections, or a dataclass",
    **dict.fromkeys(("get_args", "get_origin", "get_type_hints"), "rules do not read annotations"),
}
# For each rule decorator: the number of arguments that the rule gets, their description, and their usual names.
_RULES = {
    "on": (2, "the state and the action", "state, action"),
    "on_event": (2, "the state and the event", "state, event"),
    "every_beat": (1, "the state", "state"),
    "migration": (1, "the state", "state"),
}


_TEXT_OR_COMMENT = re.compile(rb"""(\b[a-zA-Z]{1,2})?(\"{3}|'{3}|"|')((?:\\.|(?!\2).)*)\2|\#[^\n]*""", re.DOTALL)
_ESCAPE = re.compile(rb"\\(?:N\{([^}]*)\}|.)", re.DOTALL)


def parsed(name: str, source: bytes) -> tuple[bytes, ast.Module]:
    """Return a script's source as UTF-8 with Unix line endings, and its syntax tree.

    Raises InvalidField, naming the line, if the source is not valid UTF-8 or not valid Python.
    """
    try:
        text = source.decode("utf-8-sig").replace("\r\n", "\n").replace("\r", "\n")
    except UnicodeDecodeError as error:
        line = source[: error.start].count(b"\n") + 1
        raise script_error(name, line, "is no UTF-8 text", "save the file with the encoding UTF-8") from None
    if "\0" in text:
        line = text.partition("\0")[0].count("\n") + 1
        raise script_error(
            name, line, "has a character with the number 0", "save the file as text, with the encoding UTF-8"
        )
    try:
        tree = ast.parse(text, name)
    except SyntaxError as error:
        raise script_error(name, error.lineno or 1, error.msg, "correct the line") from None
    except (RecursionError, MemoryError):
        what = "too much in one expression, or too many elif"
        raise script_error(name, _deep_line(text), what, "give a part of it a name, in a line before") from None
    return text.encode(), tree


def _deep_line(text: str) -> int:
    """Return the line at which a script becomes too deeply nested for the parser, whose error has no line.

    This is a binary search for the shortest prefix of the script that is both syntactically complete and too deep. If
    the prefix at a midpoint is incomplete, the search tries the following lines until one is complete.
    """
    hidden = _TEXT_OR_COMMENT.sub(lambda found: b"\n" * found[0].count(b"\n"), text.encode())
    lines, ends, depth = text.split("\n"), list[int](), 0
    for number, line in enumerate(hidden.split(b"\n"), 1):
        depth += sum(map(line.count, (b"(", b"[", b"{"))) - sum(map(line.count, (b")", b"]", b"}")))
        if not depth:  # a prefix that ends inside brackets cannot be complete
            ends.append(number)
    low, high, found = 0, len(ends) - 1, len(lines)
    while low < high:
        middle = (low + high) // 2
        for at in range(middle, high):
            deep = _is_deep(lines[: ends[at]])
            if deep is not None:
                break
        else:
            high = middle
            continue
        if deep:
            high, found = middle, ends[at]
        else:
            low = at + 1
    return found


def _is_deep(lines: list[str]) -> bool | None:
    """Return whether the lines are nested too deeply for the parser, or None if they are not a complete script."""
    try:
        ast.parse("\n".join(lines))
    except SyntaxError:
        return None
    except (RecursionError, MemoryError):
        return True
    return False


def too_long(name: str, text: bytes) -> tuple[int, InvalidField]:
    """Return the length of a file's longest branch or loop, and an error that blames it for a bytecode overflow.

    MicroPython limits the distance of a jump, and does not report which construct exceeded it.
    """
    places, (_, tree) = _Edits(text), parsed(name, text)
    jumps = (ast.If, ast.For, ast.While, ast.Try, ast.With, ast.IfExp, ast.BoolOp, ast.Compare)
    found = [node for node in ast.walk(tree) if isinstance(node, jumps)]
    length, line = max([(places.end(node) - places.start(node), -node.lineno) for node in found], default=(0, -1))
    return length, script_error(name, -line, "what begins here is too long", "put parts of it into functions")


def imports(tree: ast.Module) -> Iterator[tuple[str, int]]:
    """Yield the name and the line of each module that a file imports, using MicroPython's names for our modules."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from ((alias.name, node.lineno) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            module = "." * node.level + (node.module or "")
            yield _OTHER_NAMES.get(module, module), node.lineno


def no_module(name: str, line: int, module: str) -> InvalidField:
    """Return the error for a module that rules cannot import, with a remedy that fits the module."""
    first = module.split(".", maxsplit=1)[0]
    remedy = f"put {module}.py beside the script"
    if first in sys.stdlib_module_names:
        remedy = (
            "of Python they have collections, copy, dataclasses, functools, itertools, json, math, bisect, heapq, "
            "statistics and typing"
        )
    return script_error(name, line, f"rules cannot import {module}", _MODULES.get(first, remedy))


def _check_breakpoints(name: str, tree: ast.Module) -> None:
    """Raise InvalidField for a call of ``breakpoint``, which could not stop in a module."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id == "breakpoint":
            remedy = "remove it, or run the script with World(..., native=True) or agentworld.testing.call"
            raise script_error(name, node.lineno, "breakpoint() works only in a native run", remedy)


def check(name: str, tree: ast.Module, *, native: bool = False) -> None:
    """Raise InvalidField if a script uses anything that MicroPython cannot run, or would run differently from CPython.

    ``name`` is the file name for the error. ``native`` allows ``breakpoint()``.
    """
    for node in ast.walk(tree):
        kind = type(node).__name__
        if kind in _SYNTAX:
            what, remedy = _SYNTAX[kind]
            raise script_error(name, node.lineno, f"rules have no {what}", remedy)  # type: ignore[attr-defined]
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id in _CALLS:
            raise script_error(name, node.lineno, f"rules have no {node.func.id}()", _CALLS[node.func.id])
        if isinstance(node, ast.FormattedValue) and node.conversion == ord("a"):
            raise script_error(name, node.lineno, "an f-string of rules has no !a", "write !r")
        if isinstance(node, ast.FunctionDef):
            _check_parameters(name, node)
            if node.name in _NOT_CALLED:
                what = f"the interpreter of rules does not call {node.name}()"
                raise script_error(name, node.lineno, what, "give the method a name of its own, and call it")
        if isinstance(node, ast.Attribute) and node.attr in _ATTRIBUTES:
            raise script_error(name, node.lineno, f"rules have no .{node.attr}", "say it in another way")
        if isinstance(node, ast.ClassDef) and node.keywords:
            raise script_error(name, node.lineno, "classes of rules take no more than their bases", "use a decorator")
    signatures = Signatures(name, tree)
    for rule, _ in rules_for_actions(tree):
        signatures.payload(rule)
    _check_names(name, tree)
    _check_bases(name, tree)
    if not native:
        _check_breakpoints(name, tree)


def _check_bases(name: str, tree: ast.Module) -> None:
    """Raise InvalidField for the first class whose method resolution order would differ in MicroPython.

    MicroPython searches the bases depth-first instead of using C3 linearization, and so does its ``super()``.
    """
    known: dict[str, type] = {}
    callers = set[str]()
    for node in tree.body:
        if not isinstance(node, ast.ClassDef):
            continue
        bases = [known[base.id] for base in node.bases if isinstance(base, ast.Name) and base.id in known]
        if any(isinstance(part, ast.Name) and part.id == "super" for part in ast.walk(node)):
            callers.add(node.name)
        try:
            known[node.name] = made = type(node.name, tuple(bases), {})
        except TypeError as error:
            what = str(error).partition("\n")[0]
            raise script_error(name, node.lineno, what, "put the bases into another order") from None
        order = list(dict.fromkeys(one for base in bases for one in base.__mro__ if one is not object))
        goes_on = any(one.__name__ in callers for base in bases[:-1] for one in base.__mro__)
        if goes_on or order != list(made.__mro__[1:-1]):
            what = f"methods of {node.name} would be looked for in another order than in Python"
            raise script_error(name, node.lineno, what, "give it one base, and keep the others in its attributes")


def check_library(name: str, tree: ast.Module, library: Callable[[str], ast.Module | None]) -> None:
    """Raise InvalidField if a script uses a standard library name or keyword argument that our subset lacks.

    ``library`` returns the syntax tree of our replacement for a module, or None if that module is not to be checked.
    """
    bound: dict[str, tuple[str, str]] = {}
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            bound |= {alias.asname or alias.name: (alias.name, "") for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and node.module:
            bound |= {alias.asname or alias.name: (node.module, alias.name) for alias in node.names}
            for alias in node.names:
                _find(name, node, (node.module, alias.name), library)
    for node in ast.walk(tree):  # a variable with the same name as an import may shadow it
        if isinstance(node, ast.arg) or (isinstance(node, ast.Name) and not isinstance(node.ctx, ast.Load)):
            bound.pop(node.arg if isinstance(node, ast.arg) else node.id, None)
    used = [node for node in ast.walk(tree) if isinstance(node, ast.Attribute | ast.Call)]
    for node in sorted(used, key=lambda node: node.lineno):
        what = node.func if isinstance(node, ast.Call) else node
        place = bound.get(what.id) if isinstance(what, ast.Name) else None
        if isinstance(what, ast.Attribute) and isinstance(what.value, ast.Name):
            module, part = bound.get(what.value.id, ("", "-"))
            place = None if part else (module, what.attr)
        found = _find(name, node, place, library) if place else None
        if not isinstance(node, ast.Call) or not isinstance(found, ast.FunctionDef) or found.args.kwarg:
            continue
        takes = {one.arg for one in (*found.args.args, *found.args.kwonlyargs)}
        for keyword in node.keywords:
            if keyword.arg and keyword.arg not in takes:
                what_is_not = f"{found.name}() of rules has no {keyword.arg}="
                raise script_error(name, node.lineno, what_is_not, "leave it out, or write a function of your own")


def _find(
    name: str, node: ast.expr | ast.stmt, place: tuple[str, str], library: Callable[[str], ast.Module | None]
) -> ast.stmt | None:
    """Return the statement of our library that defines ``(module, member)``, or None if it cannot be determined.

    Raises InvalidField if we have the module but it lacks that member.
    """
    module, part = place
    tree = library(module)
    if tree is None or part in ("", "*"):
        return None
    found = {name: one for one in tree.body for name in _defined(one)}
    if part not in found and ("__getattr__" not in found or part in _NOT_TYPES):
        remedy = _NOT_TYPES.get(part, "write a function of your own")
        raise script_error(name, node.lineno, f"rules have no {part} of {module}", remedy)
    return found.get(part)


def _defined(node: ast.stmt) -> list[str]:
    """Return the names that a statement defines, imports or assigns."""
    if isinstance(node, ast.FunctionDef | ast.ClassDef):
        return [node.name]
    if isinstance(node, ast.ImportFrom | ast.Import):
        return [alias.asname or alias.name for alias in node.names]
    return [part.id for part in ast.walk(node) if isinstance(part, ast.Name) and isinstance(part.ctx, ast.Store)]


def _check_parameters(name: str, function: ast.FunctionDef) -> None:
    """Raise InvalidField if a rule's signature cannot accept the arguments that its decorator will pass."""
    for decorator in function.decorator_list:
        called = decorator.func if isinstance(decorator, ast.Call) else None
        if len(function.decorator_list) > 1 or not isinstance(called, ast.Name) or called.id not in _RULES:
            continue
        count, given, names = _RULES[called.id]
        if called.id == "migration" and _names_table(decorator):
            count, given, names = 3, "the state, a key and a row", "state, key, row"
        takes = function.args
        most = len(takes.posonlyargs) + len(takes.args)
        requires_more = most - len(takes.defaults) > count or None in takes.kw_defaults
        too_many = requires_more and called.id != "on"  # the further parameters of an action's rule are its fields
        too_few = most < count and not takes.vararg
        if too_many or too_few:
            what = f"{function.name}() is called with {given}"
            raise script_error(name, function.lineno, what, f"write def {function.name}({names})")


def _names_table(call: ast.expr) -> bool:
    """Return whether a call of ``migration`` has the argument ``table``."""
    return isinstance(call, ast.Call) and (len(call.args) > 1 or any(word.arg == "table" for word in call.keywords))


def _check_names(name: str, tree: ast.Module) -> None:
    """Raise InvalidField for the first name that the script uses but never defines, which would fail at run time.

    Scopes are ignored, and so are annotations, which MicroPython does not evaluate. A star import disables the check.
    """
    known, used, unread = set(_NAMES), list[ast.Name](), set[int]()
    for node in ast.walk(tree):
        if isinstance(node, ast.Name):
            if isinstance(node.ctx, ast.Load):
                used.append(node)
            else:
                known.add(node.id)
        elif isinstance(node, ast.FunctionDef | ast.ClassDef | ast.ExceptHandler):
            known.add(node.name or "")
        elif isinstance(node, ast.alias):
            known.add((node.asname or node.name).split(".")[0])
        elif isinstance(node, ast.arg):
            known.add(node.arg)
        for annotation in (getattr(node, "annotation", None), getattr(node, "returns", None)):
            unread.update(map(id, ast.walk(annotation) if annotation else ()))
    wrong = [node for node in used if node.id not in known and id(node) not in unread]
    if wrong and "*" not in known:
        first = min(wrong, key=lambda node: (node.lineno, node.col_offset))
        likely = difflib.get_close_matches(first.id, known, 1)
        remedy = f"did you mean {likely[0]}?" if likely else "give it a value, or import it"
        if first.id in (*_RULES, "chance", "emit", "refuse", "start"):
            remedy = f"write from agentworld import {first.id}"
        raise script_error(name, first.lineno, f"there is no {first.id}", remedy)


class _Edits:
    """A list of edits to source code, addressed by byte offsets into the original and applied together.

    Comments are always removed, because a module's source is public. They are also blanked out in the working copy, so
    that a search for a token does not find it in a comment.
    """

    def __init__(self, text: bytes) -> None:
        self._lines = [0]
        for line in text.split(b"\n"):
            self._lines.append(self._lines[-1] + len(line) + 1)
        self._edits: list[tuple[int, int, int, bytes]] = []
        for token in tokenize.generate_tokens(io.StringIO(text.decode()).readline):
            if token.type == tokenize.COMMENT:  # a comment extends to the end of its line
                size, end = len(token.string.encode()), self._lines[token.start[0]] - 1
                self.put(end - size, b"", instead=size)
                text = text[: end - size] + b" " * size + text[end:]
        self._text = text
        for found in _TEXT_OR_COMMENT.finditer(text):
            if found[2] and not set((found[1] or b"").lower()) & set(b"rb"):
                self._spell_out(found.start(3), found[3])

    def _spell_out(self, start: int, text: bytes) -> None:
        """Replace named escapes in a string literal, such as the one for ``DEGREE SIGN``, with their code points."""
        for escape in _ESCAPE.finditer(text):
            if escape[1]:
                number = f"\\U{ord(unicodedata.lookup(escape[1].decode())):08x}"
                self.put(start + escape.start(), number.encode(), instead=len(escape[0]))

    def start(self, node: ast.expr | ast.stmt | ast.arg) -> int:
        """Return the byte offset at which a node starts."""
        return self._lines[node.lineno - 1] + node.col_offset

    def end(self, node: ast.expr | ast.stmt | ast.arg) -> int:
        """Return the byte offset just after a node."""
        return self._lines[(node.end_lineno or node.lineno) - 1] + (node.end_col_offset or 0)

    def put(self, at: int, new: bytes, *, instead: int = 0) -> None:
        """Insert text at an offset, replacing ``replaces`` bytes. Insertions at the same offset keep their order."""
        self._edits.append((at, len(self._edits) + 1, instead, new))

    def close(self, at: int, new: bytes) -> None:
        """Insert closing text at an offset. At the same offset, later insertions come first, so that brackets nest."""
        self._edits.append((at, -len(self._edits) - 1, 0, new))

    def add_argument(self, call: ast.Call, new: bytes) -> None:
        """Append an argument to a call."""
        last = max([self.end(one) for one in (*call.args, *(word.value for word in call.keywords))], default=0)
        end = self.end(call) - 1
        self.close(end, new if b"," in self._text[last:end] else b", " + new)

    def before(self, at: int, mark: bytes) -> int:
        """Return the offset of the last occurrence of ``token`` before ``offset``."""
        return self._text.rindex(mark, 0, at)

    def behind(self, at: int, mark: bytes) -> int:
        """Return the offset of the first occurrence of ``token`` at or after ``offset``."""
        return self._text.index(mark, at)

    def done(self) -> bytes:
        """Apply all edits, and return the new source."""
        parts, last = [], 0
        for at, _, instead, new in sorted(self._edits):
            if at < last:  # this edit is inside a range that was replaced
                continue
            parts += [self._text[last:at], new]
            last = at + instead
        return b"".join([*parts, self._text[last:]])


def _spread(edits: _Edits, node: ast.List | ast.Tuple | ast.Set) -> None:
    """Rewrite a list, tuple or set with starred items, such as ``[a, *b]``, to ``_spread(([a, _Star(b)]))``."""
    stars = [element for element in node.elts if isinstance(element, ast.Starred)]
    if not stars or isinstance(getattr(node, "ctx", None), ast.Store):
        return
    edits.put(edits.start(node), b"_spread((")
    edits.close(edits.end(node), b"))")
    for star in stars:
        edits.put(edits.start(star), b"_Star(", instead=1)
        edits.close(edits.end(star), b")")


def _field(node: ast.AnnAssign) -> str:
    """Return a class's field as an entry of the ``__annotations__`` tuple that library/dataclasses.py reads.

    The entry is a quoted name and a comma. It is empty for a ClassVar, which is not a field.
    """
    kind = ast.unparse(node.annotation).strip("'\"").partition("[")[0].rpartition(".")[2]
    if kind == "ClassVar":
        return ""
    if kind == "KW_ONLY":
        return '"*",'
    marker = "!" if kind == "InitVar" else ""
    return f'"{marker}{ast.unparse(node.target)}",'


def _formatted(node: ast.JoinedStr, values: list[str], owner: str) -> str:
    """Convert an f-string to a template for ``str.format``, and append the source of its arguments to ``values``."""
    parts = []
    for part in node.values:
        if isinstance(part, ast.Constant):
            parts.append(str(part.value).replace("{", "{{").replace("}", "}}"))
        elif isinstance(part, ast.FormattedValue):
            code = ast.unparse(part.value)
            values.append(f"({adapted(code.encode(), ast.parse(code), owner).decode()})")
            spec = _formatted(part.format_spec, values, owner) if isinstance(part.format_spec, ast.JoinedStr) else ""
            conversion = "" if part.conversion < 0 else f"!{chr(part.conversion)}"
            parts.append("{" + conversion + (f":{spec}" if spec else "") + "}")
    return "".join(parts)


def _outside_of_formats(tree: ast.AST, owner: str) -> Iterator[tuple[ast.AST, str]]:
    """Walk a syntax tree without entering f-strings, and yield each node with the name of its enclosing class."""
    waiting = deque([(tree, owner)])
    while waiting:
        node, owner = waiting.popleft()
        yield node, owner
        owner = node.name.lstrip("_") if isinstance(node, ast.ClassDef) else owner
        if not isinstance(node, ast.JoinedStr):
            waiting.extend((child, owner) for child in ast.iter_child_nodes(node))


def _private(edits: _Edits, node: ast.AST) -> int | None:
    """Return the offset of a node's name if it needs private name mangling, as ``__gold`` does, or else None."""
    if isinstance(node, ast.Attribute):
        name, at = node.attr, edits.end(node) - len(node.attr.encode())
    elif isinstance(node, ast.Name):
        name, at = node.id, edits.start(node)
    elif isinstance(node, ast.FunctionDef):
        name, at = node.name, edits.behind(edits.start(node), node.name.encode())
    elif isinstance(node, ast.arg):
        name, at = node.arg, edits.start(node)
    else:
        return None
    return at if name.startswith("__") and not name.endswith("__") else None


def _say_payloads(edits: _Edits, tree: ast.Module) -> None:
    """Add each rule's schema to its ``@on`` call as ``payload=``, because MicroPython does not keep annotations."""
    signatures = Signatures("", tree)
    for rule, call in rules_for_actions(tree):
        if payload := signatures.payload(rule):
            edits.add_argument(call, f"payload={payload!r}".encode())


def adapted(text: bytes, tree: ast.Module, owner: str = "") -> bytes:
    """Return the source without comments, and with the syntax that MicroPython lacks rewritten.

    This covers f-strings, ``[*a]``, ``{**a}``, ``def f(a, /)``, private name mangling, the fields of dataclasses and
    named character escapes. If the source is an expression from an f-string, ``owner`` is the name of its enclosing
    class.
    """
    edits = _Edits(text)
    _say_payloads(edits, tree)
    for node, around in _outside_of_formats(tree, owner):
        if around and (at := _private(edits, node)) is not None:
            edits.put(at, f"_{around}".encode())
        if isinstance(node, ast.JoinedStr):
            values: list[str] = []
            start, end = edits.start(node), edits.end(node)
            new = f"{_formatted(node, values, around)!r}.format({', '.join(values)})"
            line_breaks = "\n" * text.count(b"\n", start, end)
            edits.put(start, f"({new}{line_breaks})".encode(), instead=end - start)
        elif isinstance(node, ast.List | ast.Tuple | ast.Set):
            _spread(edits, node)
        elif isinstance(node, ast.ImportFrom) and node.module in _OTHER_NAMES:
            place = edits.behind(edits.start(node), node.module.encode())
            edits.put(place, _OTHER_NAMES[node.module].encode(), instead=len(node.module))
        elif isinstance(node, ast.Dict) and None in node.keys:
            edits.put(edits.start(node), b"_merge(")
            edits.close(edits.end(node), b")")
            for key, value in zip(node.keys, node.values, strict=True):
                if key is None:
                    edits.put(edits.before(edits.start(value), b"**"), b"_Rest():", instead=2)
        elif isinstance(node, ast.arguments) and node.posonlyargs:
            of_them = len(node.defaults) - len(node.args)
            last = node.defaults[of_them - 1] if of_them > 0 else node.posonlyargs[-1]
            slash = edits.behind(edits.end(last), b"/")
            edits.put(edits.before(slash, b","), b"", instead=1)
            edits.put(slash, b"", instead=1)
        elif isinstance(node, ast.ClassDef):
            fields = [s for s in node.body if isinstance(s, ast.AnnAssign) and isinstance(s.target, ast.Name)]
            if fields:
                names = "".join(map(_field, fields))
                edits.put(edits.start(fields[0]), f"__annotations__ = ({names}); ".encode())
    return edits.done()
