"""The Python names that the previous release shows: those of its API pages, and the imports of all its code."""

from __future__ import annotations

import ast
import dis
import importlib
import inspect
import re
from collections import defaultdict
from collections.abc import Iterator
from functools import cache, partial
from typing import Any

from tests.previous_release import manual
from tests.previous_release.verdicts import Example

API_PAGE = "docs/reference/python-api.md"
Parameter = inspect.Parameter
POSITIONAL = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
VARIADIC = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)


def resolve(module: str, path: str) -> Any:
    """Import a module, and return its attribute at a dotted path, as `from MODULE import NAME` would find it."""
    first, *others = path.split(".")
    value = __import__(module, fromlist=[first]) if first else importlib.import_module(module)
    for name in filter(None, (first, *others)):
        value = getattr(value, name)
    return value


def check_attribute(module: str, owner: str, name: str) -> None:
    """Require that a class has an attribute, declares it as a field, or assigns it to its instances."""
    cls = resolve(module, owner)
    if hasattr(cls, name) or any(name in inspect.get_annotations(base) for base in cls.__mro__):
        return
    assigned = {
        instruction.argval
        for base in cls.__mro__
        for method in filter(inspect.isfunction, vars(base).values())
        for instruction in dis.get_instructions(method)
        if instruction.opname == "STORE_ATTR"
    }
    assert name in assigned, f"{module}.{owner} has no attribute {name}"


def check_base(module: str, name: str, base: str) -> None:
    bases = [cls.__name__ for cls in resolve(module, name).__mro__]
    assert base in bases, f"`except {base}` no longer catches {name}"


def parse_signature(code: str) -> tuple[list[Parameter], bool]:
    """Return the parameters of a shown signature, without types and the values of defaults, and whether it is async."""
    (function,) = ast.parse(re.sub(r"^class ", "def ", code.rstrip(), flags=re.MULTILINE) + ": ...").body
    arguments = function.args
    positional = [(name, Parameter.POSITIONAL_ONLY) for name in arguments.posonlyargs]
    positional += [(name, Parameter.POSITIONAL_OR_KEYWORD) for name in arguments.args]
    defaults = [None] * (len(positional) - len(arguments.defaults)) + arguments.defaults
    rows = [(*row, default) for row, default in zip(positional, defaults, strict=True)]
    rows.append((arguments.vararg, Parameter.VAR_POSITIONAL, None))
    keywords = zip(arguments.kwonlyargs, arguments.kw_defaults, strict=True)
    rows += [(name, Parameter.KEYWORD_ONLY, default) for name, default in keywords]
    rows.append((arguments.kwarg, Parameter.VAR_KEYWORD, None))
    parameters = [
        Parameter(name.arg, kind, default=... if default else Parameter.empty) for name, kind, default in rows if name
    ]
    return parameters, isinstance(function, ast.AsyncFunctionDef)


def read_parameters(module: str, path: str) -> list[Parameter]:
    """Return the current parameters of a function, a method or a constructor, without `self`."""
    value = resolve(module, path)
    parameters = list(inspect.signature(value.__init__ if inspect.isclass(value) else value).parameters.values())
    return parameters[1:] if parameters and parameters[0].name == "self" else parameters


def is_async(function: Any) -> bool:
    function = inspect.unwrap(function)
    return inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function)


def check_call(module: str, path: str, code: str) -> None:
    """Require that a function is called as shown, and needs no further argument."""
    shown, was_async = parse_signature(code)
    assert is_async(resolve(module, path)) == was_async, f"{path} has changed between `def` and `async def`"
    names = {parameter.name for parameter in shown}
    by_position_only = sum(parameter.kind == Parameter.POSITIONAL_ONLY for parameter in shown)
    for parameter in read_parameters(module, path)[by_position_only:]:
        is_optional = parameter.default is not Parameter.empty or parameter.kind in VARIADIC
        assert is_optional or parameter.name in names, f"{path} now requires {parameter.name}"


def check_parameter(module: str, path: str, shown: Parameter, position: int) -> None:
    """Require that an argument can be passed, or left out, in each way that the shown signature allows."""
    current = read_parameters(module, path)
    if shown.kind in VARIADIC:
        assert any(parameter.kind == shown.kind for parameter in current), f"{path} no longer takes {shown}"
        return
    name = current[position].name if shown.kind == Parameter.POSITIONAL_ONLY else shown.name
    now = next((parameter for parameter in current if parameter.name == name), None)
    assert now, f"{path} has no parameter {name}"
    assert now.kind in (shown.kind, Parameter.POSITIONAL_OR_KEYWORD), f"{name} is now {now.kind.description}"
    assert shown.kind not in POSITIONAL or current.index(now) == position, f"{name} has another position"
    assert shown.default is Parameter.empty or now.default is not Parameter.empty, f"{name} is now required"


def _create(label: str, source: str, check: Any, *arguments: Any) -> Example:
    return Example(label, (source,), lambda _: check(*arguments))


def list_api_names(page: str) -> Iterator[Example]:
    """Yield an example for each module, name, attribute and parameter of an API page."""
    module, signatures = "", 0
    for heading, text in re.findall(r"^##+ ([^\n]+)\n(.*?)(?=^##+ |\Z)", manual.read(page), re.MULTILINE | re.DOTALL):
        title = heading.strip("`")
        items = re.findall(r"^- `(\w+)(?:`|: | = )", text, re.MULTILINE)
        if heading.startswith("Other names in "):
            yield from (_create(f"name {module}.{name}", page, resolve, module, name) for name in items)
            continue
        if f"- [`{title}`](#" in manual.read(page):  # the index of the modules
            module = title
            yield _create(f"name {module}", page, resolve, module, "")
            continue
        path = title.removeprefix(f"{module}.")
        yield _create(f"name {module}.{path}", page, resolve, module, path)
        parameters = set()
        for fence in manual.FENCE.finditer(text):
            signatures += 1
            block = manual.blocks()[f"{page}#{signatures}"]
            assert block.code == fence["code"], f"{page} has a code block outside of its sections"
            yield _create(f"call {module}.{path}", block.name, check_call, module, path, block.code)
            for position, parameter in enumerate(parse_signature(block.code)[0]):
                parameters.add(parameter.name)
                label = f"parameter {module}.{path}({parameter.name})"
                yield _create(label, block.name, check_parameter, module, path, parameter, position)
        if base := re.search(r"^An exception, derived from `(\w+)`", text, re.MULTILINE):
            yield _create(f"base {module}.{path}", page, check_base, module, path, base[1])
        # The list items of a function explain its parameters or values, and so can those of a constructor.
        if not re.search(r"^(async )?def ", text, re.MULTILINE):
            for name in dict.fromkeys(items):
                if name in parameters and f"- `{name}: " not in text:
                    continue
                yield _create(f"name {module}.{path}.{name}", page, check_attribute, module, path, name)


def list_imports() -> Iterator[Example]:
    """Yield an example for each of our names that a block or a file imports."""
    sources = defaultdict(list)
    for block in manual.all_code():
        if block.language in ("python", "py") and block.page != API_PAGE:
            for node in ast.walk(ast.parse(block.code)):
                if isinstance(node, ast.Import):
                    for alias in node.names:
                        sources[alias.name, ""].append(block.name)
                elif isinstance(node, ast.ImportFrom) and not node.level:
                    for alias in node.names:
                        sources[node.module, alias.name].append(block.name)
    for (module, name), places in sources.items():
        if module.startswith("agentworld"):
            attempt = partial(lambda module, name, _: resolve(module, name), module, name)
            yield Example(f"import {module}.{name}".rstrip("."), tuple(places), attempt)


@cache
def list_examples() -> list[Example]:
    return [*list_imports(), *list_api_names(API_PAGE)]
