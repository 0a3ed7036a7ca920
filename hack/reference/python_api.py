"""Generate the Python API reference from the names that modules declare in ``__all__``.

Signatures are taken from the source text, because the ``repr`` of annotations and default values differs between
Python versions, and may contain memory addresses.
"""

from __future__ import annotations

import ast
import functools
import importlib
import inspect
import itertools
from collections.abc import Iterator, Sequence
from types import ModuleType

from reference.markdown import from_docstring, summary

# The public modules, in the order of the page. Every name on the page is a promise, so list only what programs need.
MODULES = (
    "agentworld",
    "agentworld.testing",
    "agentworld.world",
    "agentworld.history",
    "agentworld.debugging",
    "agentworld.experiments",
    "agentworld.studies",
    "agentworld.pettingzoo",
    "agentworld_client.agent",
    "agentworld_client.gateway",
    "agentworld_client.submit",
    "agentworld_client.keys",
    "agentworld_client.events",
    "agentworld_client.player",
    "agentworld_client.mcp.server",
    "agentworld_client.mcp.usage",
    "agentworld_node.observer",
    "agentworld_client.errors",
    "agentworld_core.errors",
    # The types that the signatures above name
    "agentworld_core.messages",
    "agentworld_core.signing",
    "agentworld_client.rule_failures",
    "agentworld_client.source",
    "agentworld_client.audit.export",
)
MAX_SIGNATURE_WIDTH = 100

Function = ast.FunctionDef | ast.AsyncFunctionDef


def sections() -> dict[str, str]:
    """Return the generated section of docs/reference/python-api.md."""
    return {"modules": _describe_modules([importlib.import_module(name) for name in MODULES])}


def _describe_modules(modules: Sequence[ModuleType]) -> str:
    """Return an index of the modules, followed by a section for each. A name that several export is described once."""
    index = (
        f"- [`{module.__name__}`](#{module.__name__.replace('.', '')}): {' '.join(summary(module.__doc__).split())}"
        for module in modules
    )
    blocks = ["\n".join(index)]
    exported_by: dict[ast.stmt, str] = {}
    for module in modules:
        blocks += [f"## `{module.__name__}`", from_docstring(module.__doc__)]
        constants = []
        for name in module.__all__:
            definition, docstring = _find_definition(module.__name__, name)
            if not isinstance(definition, ast.ClassDef | Function):
                constants.append(_attribute_line(name, definition, docstring))
                continue
            blocks.append(f"### `{module.__name__}.{name}`")
            if exported_by.setdefault(definition, module.__name__) != module.__name__:
                blocks.append(f"The same as `{exported_by[definition]}.{name}`.")
            elif isinstance(definition, ast.ClassDef):
                blocks += _class_blocks(name, getattr(module, name))
            else:
                blocks += [_signature_block(name, definition), from_docstring(docstring)]
        if constants:
            blocks += [f"### Other names in `{module.__name__}`", "\n".join(constants)]
    return "\n\n".join(block for block in blocks if block)


@functools.cache
def _statements(module_name: str) -> list[ast.stmt]:
    return ast.parse(inspect.getsource(importlib.import_module(module_name))).body


def _find_definition(module_name: str, name: str) -> tuple[ast.stmt, str]:
    """Return the statement that defines a module's name, and its docstring. Follow imports and aliases."""
    definitions = _definitions(_statements(module_name))
    if name in definitions and not isinstance(definitions[name][0], ast.ImportFrom):
        return definitions[name]
    value = getattr(importlib.import_module(module_name), name)
    if inspect.isclass(value) or inspect.isroutine(value):
        return _definitions(_statements(value.__module__))[value.__name__]
    for statement in _statements(module_name):
        if isinstance(statement, ast.ImportFrom) and statement.module:
            for alias in statement.names:
                if (alias.asname or alias.name) == name:
                    return _find_definition(statement.module, alias.name)
    raise SystemExit(f"cannot find the definition of {module_name}.{name}")


def _definitions(body: Sequence[ast.stmt]) -> dict[str, tuple[ast.stmt, str]]:
    """Return the functions, classes and variables of a module or class body by name, each with its docstring."""
    definitions: dict[str, tuple[ast.stmt, str]] = {}
    for statement, following in itertools.zip_longest(body, body[1:]):
        if isinstance(statement, ast.ClassDef | Function):
            if not any(decorator.endswith(".setter") for decorator in _decorators(statement)):
                definitions[statement.name] = statement, ast.get_docstring(statement) or ""
        elif isinstance(statement, ast.Assign | ast.AnnAssign):
            docstring = ""
            if isinstance(following, ast.Expr) and isinstance(following.value, ast.Constant):
                docstring = str(following.value.value)
            target = statement.target if isinstance(statement, ast.AnnAssign) else statement.targets[0]
            for node in ast.walk(target):
                if isinstance(node, ast.Name):
                    definitions[node.id] = statement, docstring
    return definitions


def _decorators(definition: ast.ClassDef | Function) -> list[str]:
    return [ast.unparse(decorator) for decorator in definition.decorator_list]


def _class_blocks(name: str, cls: type) -> Iterator[str]:
    """Yield the description of a class: its constructor, docstring, attributes and methods, inherited ones too."""
    bases = [base for base in cls.__mro__ if base.__module__.startswith("agentworld")]
    members: dict[str, tuple[ast.stmt, str]] = {}
    # Every exception would otherwise repeat the members of AgentWorldError.
    for base in [cls] if issubclass(cls, BaseException) else reversed(bases):
        definition, _ = _find_definition(base.__module__, base.__name__)
        assert isinstance(definition, ast.ClassDef)
        for member_name, (member, docstring) in _definitions(definition.body).items():
            inherited_docstring = members[member_name][1] if member_name in members else ""
            members[member_name] = member, docstring or inherited_docstring

    constructor, constructor_docstring = members.get("__init__", (None, ""))
    if isinstance(constructor, Function):
        yield _signature_block(name, constructor, keyword="class")
    if issubclass(cls, BaseException):
        yield f"An exception, derived from `{cls.__mro__[1].__name__}`."
    yield from_docstring(_find_definition(cls.__module__, cls.__name__)[1])
    yield from_docstring(constructor_docstring)

    attributes, methods = [], []
    for member_name, (member, docstring) in members.items():
        if member_name.startswith("_"):
            continue
        if isinstance(member, Function) and not any(text.endswith("property") for text in _decorators(member)):
            heading = f"#### `{name}.{member_name}`"
            methods += [heading, _signature_block(member_name, member), from_docstring(docstring)]
        else:
            attributes.append(_attribute_line(member_name, member, docstring))
    yield "\n".join(attributes)
    yield from methods


def _attribute_line(name: str, definition: ast.stmt, docstring: str) -> str:
    """Return a list item for a constant, field or property, with its type, and its value if that is a literal."""
    declaration = name
    if isinstance(definition, Function) and definition.returns:
        declaration += f": {ast.unparse(definition.returns)}"
    if isinstance(definition, ast.AnnAssign):
        declaration += f": {ast.unparse(definition.annotation)}"
    if isinstance(definition, ast.Assign | ast.AnnAssign) and isinstance(definition.value, ast.Constant):
        declaration += f" = {definition.value.value!r}"
    description = " ".join(from_docstring(docstring).split())
    return f"- `{declaration}`: {description}" if description else f"- `{declaration}`"


def _signature_block(name: str, function: Function, *, keyword: str = "def") -> str:
    """Return a code block with a function's signature, with one parameter per line if it is long."""
    parameters = [text for text in _parameters(function.args) if text not in ("self", "cls")]
    if parameters[:1] == ["/"]:
        del parameters[0]
    if isinstance(function, ast.AsyncFunctionDef):
        keyword = "async def"
    result = f" -> {ast.unparse(function.returns)}" if function.returns and keyword != "class" else ""
    signature = f"{keyword} {name}({', '.join(parameters)}){result}"
    if len(signature) > MAX_SIGNATURE_WIDTH:
        lines = "".join(f"    {parameter},\n" for parameter in parameters)
        signature = f"{keyword} {name}(\n{lines}){result}"
    shown_decorators = [text for text in _decorators(function) if text.endswith(("classmethod", "contextmanager"))]
    return "\n".join(["```python", *(f"@{decorator}" for decorator in shown_decorators), signature, "```"])


def _parameters(arguments: ast.arguments) -> Iterator[str]:
    """Yield the source text of each parameter, and the separators ``/`` and ``*``."""
    positional = [*arguments.posonlyargs, *arguments.args]
    defaults = [*[None] * (len(positional) - len(arguments.defaults)), *arguments.defaults]
    for parameter, default in zip(positional, defaults, strict=True):
        yield _parameter(parameter, default)
        if arguments.posonlyargs[-1:] == [parameter]:
            yield "/"
    if arguments.vararg:
        yield f"*{ast.unparse(arguments.vararg)}"
    elif arguments.kwonlyargs:
        yield "*"
    yield from map(_parameter, arguments.kwonlyargs, arguments.kw_defaults, strict=True)
    if arguments.kwarg:
        yield f"**{ast.unparse(arguments.kwarg)}"


def _parameter(parameter: ast.arg, default: ast.expr | None) -> str:
    return ast.unparse(parameter) + (f" = {ast.unparse(default)}" if default else "")
