"""Parse rule scripts, and reject code that MicroPython, the interpreter inside rule modules, would not run as CPython.

``check`` and ``check_library`` raise an error that names the line and a remedy. Syntax that has an equivalent in
MicroPython is accepted here, and replaced by ``rewrites``.
"""

from __future__ import annotations

import ast
import builtins
import difflib
import functools
import itertools
import re
from collections.abc import Callable, Iterator, Sequence

from agentworld_client.scripts.rule_names import parse_module, suggest_name
from agentworld_client.scripts.script_calls import RANDOM_FUNCTIONS, certain_spellings
from agentworld_core.errors import InvalidField
from agentworld_core.world.modules.generated_names import RESERVED_PREFIX
from agentworld_core.world.modules.rule_schema import Signatures, rules_for_actions, script_error
from agentworld_core.world.modules.script_names import Namespace
from agentworld_sandbox.script_errors import raise_errors
from agentworld_sandbox.script_imports import IO_REMEDY, find_defined_names, find_missing_members
from agentworld_sandbox.script_types import walk_evaluated
from agentworld_sandbox.source_edits import STRING_OR_COMMENT, Edits

# The remedy for each built-in function that rules must not call.
_FORBIDDEN_CALLS = {
    "id": "compare with `is`: memory addresses are not deterministic",
    "hash": "use the value itself: Python's hashes differ between runs",
    **dict.fromkeys(
        ("compile", "eval", "exec", "globals", "locals", "__import__"), "write the code directly in the script"
    ),
    **dict.fromkeys(("input", "open"), IO_REMEDY),
}
# For each unsupported type of syntax node: its keyword and the remedy.
_UNSUPPORTED_SYNTAX: dict[str, tuple[str, str]] = {
    "Match": ("match", "use if and elif"),
    "Global": ("global", "store the value in the state: global variables are reset for each call"),
    **dict.fromkeys(("AsyncFunctionDef", "AsyncFor", "AsyncWith", "Await"), ("async", "use a plain function")),
    "TryStar": ("except*", "use except"),
    "TemplateStr": ("t-strings", "use an f-string"),
    "TypeAlias": ("type", "write NAME = ..."),
    **dict.fromkeys(
        ("TypeVar", "TypeVarTuple", "ParamSpec"),
        ("type parameters", 'write T = TypeVar("T"), and Generic[T] for a class'),
    ),
}
_BUILT_IN_NAMES = frozenset({*dir(builtins), "__file__"}) - {
    "BaseExceptionGroup", "BlockingIOError", "BrokenPipeError", "BufferError", "ChildProcessError",
    "ConnectionAbortedError", "ConnectionError", "ConnectionRefusedError", "ConnectionResetError", "EnvironmentError",
    "ExceptionGroup", "FileExistsError", "FileNotFoundError", "FloatingPointError", "IOError", "InterruptedError",
    "IsADirectoryError", "ModuleNotFoundError", "NotADirectoryError", "ProcessLookupError", "PythonFinalizationError",
    "ReferenceError", "StopAsyncIteration", "SystemError", "TabError", "UnicodeDecodeError", "UnicodeEncodeError",
    "UnicodeTranslateError", "aiter", "anext", "ascii", "copyright", "credits", "exit", "help", "license", "quit",
    "slice", "vars", *(name for name in dir(builtins) if name.endswith("Warning")),
}  # fmt: skip
"""The built-in names that rules can use."""
_UNSUPPORTED_ATTRIBUTES = frozenset({
    "__cause__", "__code__", "__context__", "__defaults__", "__doc__", "__module__", "__qualname__", "__traceback__",
    "__args__", "__bound__", "__constraints__", "__metadata__", "__optional_keys__", "__orig_bases__", "__orig_class__",
    "__origin__", "__parameters__", "__required_keys__", "__supertype__", "__total__",
})  # fmt: skip
"""Attributes that objects have in CPython but not in MicroPython."""
# Special methods that MicroPython never calls.
_UNSUPPORTED_METHODS = frozenset({
    "__bytes__", "__ceil__", "__class_getitem__", "__del__", "__floor__", "__getattribute__", "__index__",
    "__init_subclass__", "__round__", "__set_name__", "__trunc__",
})  # fmt: skip
# The remedies for names in ``typing`` that our stub of that module cannot imitate.
_TYPING_REMEDIES = {
    "NamedTuple": "use collections.namedtuple or a dataclass",
    **dict.fromkeys(
        ("get_args", "get_origin", "get_overloads", "get_type_hints", "is_typeddict"),
        "annotations are not available at run time",
    ),
}
# For each rule decorator: the number of arguments that the rule gets, their description, and their usual names.
_RULE_SIGNATURES = {
    "on": (2, "the state and the action", "state, action"),
    "on_event": (2, "the state and the event", "state, event"),
    "every_beat": (1, "the state", "state"),
    "migration": (1, "the state", "state"),
}


def parse(name: str, source: bytes) -> tuple[bytes, ast.Module]:
    """Return a script's source as UTF-8 with Unix line endings, and its syntax tree.

    Raises InvalidField, naming the line, if the source is not valid UTF-8 or not valid Python.
    """
    try:
        # importlib.util.decode_source would obey a stale `# coding: latin-1` line, and so change the module's hash.
        text = source.decode("utf-8-sig").replace("\r\n", "\n").replace("\r", "\n")
    except UnicodeDecodeError as error:
        line = source[: error.start].count(b"\n") + 1
        raise script_error(name, line, "the file is not valid UTF-8", "save the file as UTF-8") from None
    if "\0" in text:
        line = text.partition("\0")[0].count("\n") + 1
        raise script_error(name, line, "the file contains a null character", "save the file as plain text in UTF-8")
    try:
        tree = ast.parse(text, name)
    except SyntaxError as error:
        raise script_error(name, error.lineno or 1, error.msg, "correct the line") from None
    except RecursionError, MemoryError:
        problem = "the expression is too complex, or there are too many elif branches"
        raise script_error(name, _find_too_deep_line(text), problem, "split it into several statements") from None
    return text.encode(), tree


def _syntax_error(name: str, line: int, kind: str) -> InvalidField:
    problem, remedy = _UNSUPPORTED_SYNTAX[kind]
    return script_error(name, line, f"rules cannot use {problem}", remedy)


def _find_too_deep_line(text: str) -> int:
    """Return the line at which a script becomes too deeply nested for the parser, whose error has no line.

    This is a binary search for the shortest prefix of the script that is both syntactically complete and too deep. If
    the prefix at a midpoint is incomplete, the search tries the following lines until one is complete.
    """
    code_only = STRING_OR_COMMENT.sub(lambda match: b"\n" * match[0].count(b"\n"), text.encode())
    lines, ends, depth = text.split("\n"), list[int](), 0
    for number, line in enumerate(code_only.split(b"\n"), 1):
        depth += sum(map(line.count, (b"(", b"[", b"{"))) - sum(map(line.count, (b")", b"]", b"}")))
        if not depth:  # a prefix that ends inside brackets cannot be complete
            ends.append(number)
    low, high, deep_line = 0, len(ends) - 1, len(lines)
    while low < high:
        middle = (low + high) // 2
        for index in range(middle, high):
            deep = _is_too_deep(lines[: ends[index]])
            if deep is not None:
                break
        else:
            high = middle
            continue
        if deep:
            high, deep_line = middle, ends[index]
        else:
            low = index + 1
    return deep_line


def _is_too_deep(lines: list[str]) -> bool | None:
    """Return whether the lines are nested too deeply for the parser, or None if they are not a complete script."""
    try:
        ast.parse("\n".join(lines))
    except SyntaxError:
        return None
    except RecursionError, MemoryError:
        return True
    return False


def find_longest_construct(name: str, text: bytes) -> tuple[int, InvalidField]:
    """Find the likely cause of MicroPython's "bytecode overflow" error: a file's longest branch or loop.

    MicroPython limits the distance of a jump, and does not report which construct exceeded it. Returns the length of
    that construct in source bytes, and an error that names its line.
    """
    offsets, (_, tree) = Edits(text), parse(name, text)
    jumps = (ast.If, ast.For, ast.While, ast.Try, ast.With, ast.IfExp, ast.BoolOp, ast.Compare)
    constructs = [node for node in ast.walk(tree) if isinstance(node, jumps)]
    length, line = max(
        [(offsets.end(node) - offsets.start(node), -node.lineno) for node in constructs], default=(0, -1)
    )
    return length, script_error(
        name, -line, "the block that starts here is too long", "move parts of it into functions"
    )


def _check_breakpoints(name: str, nodes: Sequence[ast.AST]) -> None:
    """Raise InvalidField for a call of ``breakpoint``, which could not stop in a module."""
    for node in nodes:
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id == "breakpoint":
            remedy = "remove it to deploy; it stops in `agentworld debug`, World(..., native=True) and testing.call"
            raise script_error(name, node.lineno, "breakpoint() works only in a native run", remedy)


def check(name: str, tree: ast.Module, *, native: bool = False, namespace: Namespace | None = None) -> None:
    """Raise InvalidField if a script uses anything that MicroPython cannot run, or would run differently from CPython.

    ``name`` is the file name for the error, which lists all unsupported names. ``native`` allows ``breakpoint()``.
    ``namespace`` resolves the file's imports.
    """
    raise_errors(_find_errors(name, namespace or Namespace(tree), native=native))


def _find_errors(name: str, namespace: Namespace, *, native: bool) -> Iterator[InvalidField]:
    tree = namespace.tree
    nodes = list(ast.walk(tree))
    for node in nodes:
        if problem := _explain_unsupported(node):
            yield script_error(name, node.lineno, *problem)  # type: ignore[attr-defined]
        if isinstance(node, ast.FunctionDef):
            yield from _find_signature_errors(name, node)
    yield from find_missing_members(name, namespace)
    yield from _find_view_errors(name, tree, nodes)
    yield from _find_unknown_api_names(name, nodes)
    if not any(type(node).__name__ in _UNSUPPORTED_SYNTAX for node in nodes):  # it may define names
        yield from _find_undefined_names(name, tree)
    for scope in nodes:
        if isinstance(scope, ast.Module | ast.FunctionDef):
            _check_bases(name, scope)
    if not native:
        _check_breakpoints(name, nodes)


def _explain_unsupported(node: ast.AST) -> tuple[str, str] | None:
    """Return the problem and the remedy if rules cannot use a node."""
    problem = None
    match node:
        case _ if syntax := _UNSUPPORTED_SYNTAX.get(type(node).__name__):
            problem = f"rules cannot use {syntax[0]}", syntax[1]
        case ast.Call(func=ast.Name(id=function)) if function in _FORBIDDEN_CALLS:
            problem = f"rules cannot call {function}()", _FORBIDDEN_CALLS[function]
        case ast.FormattedValue() if node.conversion == ord("a"):
            problem = "rules cannot use !a in an f-string", "write !r"
        case ast.Compare() if _tests_identity_of_literal(node):
            problem = "`is` with a number or a string has another result in each interpreter", "write == or !="
        case ast.FunctionDef() if node.name in _UNSUPPORTED_METHODS:
            problem = f"the rule interpreter never calls {node.name}()", "rename the method and call it explicitly"
        case ast.Attribute() if node.attr in _UNSUPPORTED_ATTRIBUTES:
            problem = f"rules cannot use .{node.attr}", "rewrite the code without this attribute"
        case ast.ClassDef() if any(keyword.arg != "total" for keyword in node.keywords):
            problem = "rules cannot use class keywords such as metaclass=", "use a decorator"
        case _ if any(name.startswith(RESERVED_PREFIX) for name in find_defined_names([node])):
            problem = f"names that start with {RESERVED_PREFIX} are reserved for the build", "choose another name"
    return problem


def _tests_identity_of_literal(node: ast.Compare) -> bool:
    """Return whether ``is`` has a literal operand of which CPython can have several copies."""
    pairs = zip(node.ops, itertools.pairwise([node.left, *node.comparators]), strict=True)
    operands = [operand for operator, pair in pairs if isinstance(operator, ast.Is | ast.IsNot) for operand in pair]
    for operand in operands:
        match operand:
            case ast.Constant(value=int(number)) if number <= 256:
                pass
            case ast.UnaryOp(ast.USub(), ast.Constant(value=int(number))) if number <= 5:
                pass
            case ast.Constant(value=value) | ast.UnaryOp(ast.USub(), ast.Constant(value=value)):
                if value not in (None, ...):
                    return True
    return False


def check_with_statements(name: str, text: bytes, tree: ast.Module) -> None:
    """Raise InvalidField for parentheses around the items of a ``with``, which the syntax tree does not show."""
    statements = [node for node in ast.walk(tree) if isinstance(node, ast.With)]
    if not statements:
        return
    code, offsets = STRING_OR_COMMENT.sub(lambda match: b" " * len(match[0]), text), Edits(text)
    for node in statements:
        last = node.items[-1]
        header = code[offsets.start(node) : offsets.start(last.optional_vars or last.context_expr)]
        # These brackets are open before the last `as`, or else before the last comma.
        before = re.split(rb"\bas\b(?!.*\bas\b)" if last.optional_vars else rb",(?!.*,)", header, flags=re.DOTALL)[0]
        if (last.optional_vars or len(node.items) > 1) and before.count(b"(") > before.count(b")"):
            remedy = "remove them, and continue a long line with a backslash"
            raise script_error(name, node.lineno, "rules cannot put parentheses around the items of with", remedy)


def check_payloads(name: str, namespace: Namespace) -> None:
    """Raise InvalidField if the signature of a rule cannot describe a payload."""
    signatures = Signatures(name, namespace.tree, namespace)
    for rule, _ in rules_for_actions(namespace.tree):
        signatures.payload(rule)


def _check_bases(name: str, tree: ast.Module | ast.FunctionDef) -> None:
    """Raise InvalidField for the first class whose method resolution order would differ in MicroPython.

    MicroPython searches the bases depth-first instead of using C3 linearization, and so does its ``super()``.
    """
    classes: dict[str, type] = {}
    super_callers = set[str]()
    for node in sorted(_find_classes(tree), key=lambda node: node.lineno):
        origins = [base.value if isinstance(base, ast.Subscript) else base for base in node.bases]
        bases = [classes[base.id] for base in origins if isinstance(base, ast.Name) and base.id in classes]
        if any(isinstance(part, ast.Name) and part.id == "super" for part in ast.walk(node)):
            super_callers.add(node.name)
        try:
            classes[node.name] = model = type(node.name, tuple(bases), {})
        except TypeError as error:
            problem = str(error).partition("\n")[0]
            raise script_error(name, node.lineno, problem, "reorder the base classes") from None
        order = list(dict.fromkeys(ancestor for base in bases for ancestor in base.__mro__ if ancestor is not object))
        needs_cooperative_super = any(
            ancestor.__name__ in super_callers for base in bases[:-1] for ancestor in base.__mro__
        )
        if needs_cooperative_super or order != list(model.__mro__[1:-1]):
            problem = f"the method resolution order of {node.name} would differ from that in CPython"
            raise script_error(name, node.lineno, problem, "use a single base class, and composition for the others")


def _find_classes(scope: ast.AST) -> Iterator[ast.ClassDef]:
    """Yield the classes that a module or a function defines itself, also within blocks such as ``if``."""
    nodes = list(ast.iter_child_nodes(scope))
    for node in nodes:
        if isinstance(node, ast.ClassDef):
            yield node
        elif isinstance(node, ast.stmt | ast.ExceptHandler) and not isinstance(node, ast.FunctionDef):
            nodes += ast.iter_child_nodes(node)


def check_library(name: str, tree: ast.Module, library: Callable[[str], ast.Module | None]) -> None:
    """Raise InvalidField if a script uses a standard library name or keyword argument that rules do not have.

    Rules run with our own reduced versions of the standard modules. ``library`` takes a module name and returns the
    syntax tree of our version, or None to skip the check for that module. ``name`` is the file name for the error.
    """
    raise_errors(_find_library_errors(name, tree, library))


def _find_library_errors(
    name: str, tree: ast.Module, library: Callable[[str], ast.Module | None]
) -> Iterator[InvalidField]:
    imported: dict[str, tuple[str, str]] = {}
    for node in walk_evaluated(tree):
        if isinstance(node, ast.Import):
            imported |= {alias.asname or alias.name: (alias.name, "") for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
            imported |= {alias.asname or alias.name: (node.module, alias.name) for alias in node.names}
            for alias in node.names:
                if isinstance(error := _find_definition(name, node, (node.module, alias.name), library), InvalidField):
                    imported.pop(alias.asname or alias.name, None)
                    yield error
    yield from _find_unsupported_uses(name, tree, imported, library)


def _find_unsupported_uses(
    name: str, tree: ast.Module, imported: dict[str, tuple[str, str]], library: Callable[[str], ast.Module | None]
) -> Iterator[InvalidField]:
    """Yield the errors in the uses of imported names. ``imported`` has the module and the member for each."""
    for node in ast.walk(tree):  # a variable with the same name as an import may shadow it
        if isinstance(node, ast.arg) or (isinstance(node, ast.Name) and not isinstance(node.ctx, ast.Load)):
            imported.pop(node.arg if isinstance(node, ast.arg) else node.id, None)
    references = [node for node in ast.walk(tree) if isinstance(node, ast.Attribute | ast.Call)]
    for node in sorted(references, key=lambda node: node.lineno):
        target = node.func if isinstance(node, ast.Call) else node
        member = imported.get(target.id) if isinstance(target, ast.Name) else None
        if isinstance(target, ast.Attribute) and isinstance(target.value, ast.Name):
            module, imported_member = imported.get(target.value.id, ("", "-"))
            member = None if imported_member else (module, target.attr)
        definition = _find_definition(name, node, member, library) if member else None
        if isinstance(definition, InvalidField):
            yield definition
        if not isinstance(node, ast.Call) or not isinstance(definition, ast.FunctionDef) or definition.args.kwarg:
            continue
        accepted = {parameter.arg for parameter in (*definition.args.args, *definition.args.kwonlyargs)}
        for keyword in node.keywords:
            if keyword.arg and keyword.arg not in accepted:
                problem = f"{definition.name}() does not support {keyword.arg}= in rules"
                yield script_error(name, node.lineno, problem, "omit the argument, or write your own function")


def _find_definition(
    name: str, node: ast.expr | ast.stmt, member: tuple[str, str], library: Callable[[str], ast.Module | None]
) -> ast.stmt | InvalidField | None:
    """Return the statement of our library that defines ``(module, member)``, or None if it cannot be determined.

    The result is an error if we have the module but it lacks that member.
    """
    module, member_name = member
    tree = library(module)
    if tree is None or member_name in ("", "*"):
        return None
    definitions = {name: statement for statement in tree.body for name in _defined_names(statement)}
    if member_name not in definitions and ("__getattr__" not in definitions or member_name in _TYPING_REMEDIES):
        remedy = _TYPING_REMEDIES.get(member_name, "write your own implementation")
        return script_error(name, node.lineno, f"{module}.{member_name} is not available in rules", remedy)
    return definitions.get(member_name)


def _defined_names(node: ast.stmt) -> list[str]:
    """Return the names that a statement defines, imports or assigns."""
    if isinstance(node, ast.FunctionDef | ast.ClassDef):
        return [node.name]
    if isinstance(node, ast.ImportFrom | ast.Import):
        return [alias.asname or alias.name for alias in node.names]
    return [part.id for part in ast.walk(node) if isinstance(part, ast.Name) and isinstance(part.ctx, ast.Store)]


def _find_signature_errors(name: str, function: ast.FunctionDef) -> Iterator[InvalidField]:
    """Yield an error if a rule's signature cannot accept the arguments that its decorator will pass."""
    for decorator in function.decorator_list:
        called = decorator.func if isinstance(decorator, ast.Call) else None
        if len(function.decorator_list) > 1 or not isinstance(called, ast.Name) or called.id not in _RULE_SIGNATURES:
            continue
        count, description, names = _RULE_SIGNATURES[called.id]
        if called.id == "migration" and _has_table_argument(decorator):
            count, description, names = 3, "the state, a key and a row", "state, key, row"
        # The further parameters of an action's rule are its fields.
        too_many = _requires_more(function.args, count) and called.id != "on"
        if too_many or _accepts_fewer(function.args, count):
            problem = f"{function.name}() is called with {description}"
            yield script_error(name, function.lineno, problem, f"write def {function.name}({names})")


def _find_view_errors(name: str, tree: ast.Module, nodes: Sequence[ast.AST]) -> Iterator[InvalidField]:
    """Yield an error if ``@view`` has parentheses, or if its function cannot take the two arguments of a view."""
    spellings = certain_spellings(tree, "view")
    for function in (node for node in nodes if isinstance(node, ast.FunctionDef)):
        for decorator in function.decorator_list:
            if isinstance(decorator, ast.Call) and ast.unparse(decorator.func) in spellings:
                yield script_error(
                    name, decorator.lineno, "@view takes no arguments", "write @view without parentheses"
                )
        # Only the innermost decorator gets the function itself. Another decorator may change the signature.
        is_view = bool(function.decorator_list) and ast.unparse(function.decorator_list[-1]) in spellings
        if is_view and (_requires_more(function.args, 2) or _accepts_fewer(function.args, 2)):
            problem = "a view takes the state and the id of an agent"
            yield script_error(name, function.lineno, problem, f"write def {function.name}(state, agent)")


def _requires_more(parameters: ast.arguments, count: int) -> bool:
    """Return whether a function requires more than ``count`` positional arguments, or any keyword argument."""
    required = len(parameters.posonlyargs) + len(parameters.args) - len(parameters.defaults)
    return required > count or None in parameters.kw_defaults


def _accepts_fewer(parameters: ast.arguments, count: int) -> bool:
    """Return whether a function accepts fewer than ``count`` positional arguments."""
    return len(parameters.posonlyargs) + len(parameters.args) < count and not parameters.vararg


def _has_table_argument(call: ast.expr) -> bool:
    """Return whether a call of ``migration`` has the argument ``table``."""
    return isinstance(call, ast.Call) and (
        len(call.args) > 1 or any(keyword.arg == "table" for keyword in call.keywords)
    )


def _find_unknown_api_names(name: str, nodes: Sequence[ast.AST]) -> Iterator[InvalidField]:
    """Yield an error for each name that ``agentworld`` does not have, unless a ``try`` may be testing for it."""
    guarded = {part for node in nodes if isinstance(node, ast.Try) for line in node.body for part in ast.walk(line)}
    imports = [alias for node in nodes if isinstance(node, ast.Import) for alias in node.names]
    spellings = {alias.asname or alias.name for alias in imports if alias.name == "agentworld"}
    spellings -= {node.arg for node in nodes if isinstance(node, ast.arg)}
    spellings -= {node.id for node in nodes if isinstance(node, ast.Name) and not isinstance(node.ctx, ast.Load)}
    used: list[tuple[str, ast.alias | ast.Attribute]] = []
    for node in nodes:
        if isinstance(node, ast.ImportFrom) and node.module == "agentworld":
            used += [(alias.name, alias) for alias in node.names if alias.name != "*"]
        elif isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name) and node.value.id in spellings:
            used.append((node.attr, node))
    for member, node in used:
        if node not in guarded and not member.startswith("_") and member not in _find_api_names():
            yield script_error(name, node.lineno, f"agentworld has no {member}", suggest_name(member))


@functools.cache
def _find_api_names() -> frozenset[str]:
    """Return the global names of the rule API, including those that it does not list as public."""
    statements = list(parse_module("agentworld").body)
    for statement in statements:
        if isinstance(statement, ast.Try):
            statements += statement.body
    return frozenset(name for statement in statements for name in _defined_names(statement))


def _find_undefined_names(name: str, tree: ast.Module) -> Iterator[InvalidField]:
    """Yield an error for each name that the script uses but never defines, which would fail at run time.

    Scopes are ignored, and so are annotations, which MicroPython does not evaluate. A star import disables the check.
    """
    nodes = walk_evaluated(tree)
    defined = find_defined_names(nodes) | _BUILT_IN_NAMES
    undefined = [node for node in nodes if isinstance(node, ast.Name) and node.id not in defined]
    first_uses: dict[str, ast.Name] = {}
    for node in sorted(undefined, key=lambda node: (node.lineno, node.col_offset)):
        first_uses.setdefault(node.id, node)
    for first in () if "*" in defined else first_uses.values():
        suggestions = difflib.get_close_matches(first.id, defined, 1)
        remedy = f"did you mean {suggestions[0]}?" if suggestions else "define or import it"
        if first.id in (*_RULE_SIGNATURES, *RANDOM_FUNCTIONS, "emit", "refuse", "sha256", "start", "view"):
            remedy = f"add `from agentworld import {first.id}`"
        elif first.id in find_defined_names(ast.walk(tree)):
            remedy = "move it out of `if TYPE_CHECKING:`, or write the type in quotes"
        yield script_error(name, first.lineno, f"{first.id} is not defined", remedy)
