"""The public surface: all names that programs, scripts and dashboards may use, each with its form (usually a
signature).

``python surface.py COMMIT...`` adds the names of these releases to surface.json, and writes the schemas of the last one
to resources.tar.xz. Each release is read from its own checkout, oldest first. If a release changes a recorded form in
an incompatible way, the script prints both forms and records the newer one. Releases that are already recorded are not
read again, because they import packages that are no longer installed.
"""

from __future__ import annotations

import ast
import dataclasses
import functools
import importlib.util
import inspect
import json
import lzma
import pkgutil
import subprocess
import sys
import tempfile
import textwrap
import types
from collections.abc import Iterator
from itertools import zip_longest
from pathlib import Path
from types import ModuleType
from typing import Any

RECORDED = Path(__file__).with_name("surface.json")
ROOT = Path(__file__).parents[2]
SCHEMAS = ("crds", "charts/agent-world/values.yaml", "charts/agent-world/values.schema.json")
PACKAGES = ("agentworld", "agentworld_client")
CORE = ("codec", "errors", "hashing", "ids", "messages", "signing")

IMPORTED = "imported"
"""The recorded form of a name that a module of 0.1.0 merely imported. Such a name only has to exist."""

Forms = Iterator[tuple[str, str]]
"""Names with their forms: parameters such as ``(self, height, *, timeout=5)``, a value, or words that users rely on."""


def declared() -> dict[str, str]:
    """Return the surface that a release of the imported code would promise. Python names count if in ``__all__``."""
    python = (
        form for module in public_modules() for name in module.__all__ for form in _describe(module.__name__, name)
    )
    return dict([*python, *_commands(), *_routes(), *_metrics()])


def current() -> dict[str, str]:
    """Return the present form of each recorded name that still exists, whether declared or not.

    Version 0.1.0 had no ``__all__``, so all of its names without an underscore are recorded.
    """
    forms = dict([*_commands(), *_routes(), *_metrics()])
    for module_path, name in recorded_python_names():
        forms.update(_describe(module_path, name))
    return forms


def recorded_python_names() -> Iterator[tuple[str, str]]:
    """Yield the module path and the name of each recorded top-level Python name."""
    groups = json.loads(RECORDED.read_text())
    names = {group + name for group in groups for name in groups[group]}
    for group in groups:
        path = group.removesuffix(".")
        is_class = path in names and path.rpartition(".")[2][0].isupper()
        if group.endswith(".") and group.startswith("agentworld") and not is_class:
            yield from ((path, name) for name in groups[group])


def recorded() -> dict[str, str]:
    """Return the combined surface of all releases, as recorded in surface.json."""
    groups = json.loads(RECORDED.read_text())
    return {group + name: form for group, names in groups.items() for name, form in names.items()}


def is_kept(before: str, after: str | None) -> bool:
    """Return whether the form ``after`` is backward compatible with ``before``. None means that the name is gone."""
    if after is None or before in (after, IMPORTED):
        return after is not None
    if not before.endswith(")"):
        return set(before.split()) <= set(after.split())
    asynchronous = before.startswith("async")
    return asynchronous == after.startswith("async") and after.endswith(")") and _takes(_parse(after), _parse(before))


def _parse(form: str) -> ast.arguments:
    function = ast.parse(f"def f{form.removeprefix('async ')}: ...").body[0]
    assert isinstance(function, ast.FunctionDef)
    return function.args


def _takes(after: ast.arguments, before: ast.arguments) -> bool:
    """Return whether every call that fits the old parameters means the same with the new ones.

    Added parameters must be optional and come after the existing ones.
    """
    old, new = _positional(before), _positional(after)
    for (name, default), (new_name, new_default) in zip_longest(old, new, fillvalue=(None, None)):
        if name is None:
            if new_default is None and new_name not in {each.arg for each in before.kwonlyargs}:
                return False
        elif new_name is None:
            return after.vararg is not None and after.kwarg is not None
        elif name not in (new_name, "") or (default is not None and default != new_default):
            return False
    by_name = dict([*new, *_named(after)])
    if any(default is None and name not in dict(_named(before)) | dict(old) for name, default in _named(after)):
        return False
    for name, default in _named(before):
        if name not in by_name and after.kwarg is None:
            return False
        if name in by_name and default is not None and default != by_name[name]:
            return False
    return (before.vararg is None or after.vararg is not None) and (before.kwarg is None or after.kwarg is not None)


def _positional(given: ast.arguments) -> list[tuple[str | None, str | None]]:
    """Return the name and default of each positional parameter. Positional-only parameters get an empty name."""
    names = [""] * len(given.posonlyargs) + [each.arg for each in given.args]
    defaults = [None] * (len(names) - len(given.defaults)) + [ast.unparse(each) for each in given.defaults]
    return list(zip(names, defaults, strict=True))


def _named(given: ast.arguments) -> list[tuple[str | None, str | None]]:
    defaults = [None if each is None else ast.unparse(each) for each in given.kw_defaults]
    return list(zip([each.arg for each in given.kwonlyargs], defaults, strict=True))


# Python.


def public_modules() -> Iterator[ModuleType]:
    """Yield the modules that declare a public API with ``__all__``."""
    paths = [*PACKAGES, "agentworld_node.observer", *(f"agentworld_core.{name}" for name in CORE)]
    for package in PACKAGES:
        paths += [
            module.name for module in pkgutil.walk_packages(importlib.import_module(package).__path__, f"{package}.")
        ]
    modules = map(importlib.import_module, paths)
    return (module for module in modules if hasattr(module, "__all__"))


def _describe(module_path: str, name: str) -> Forms:
    """Yield the form of a module's name and, for a class, of its members. Yield nothing if the name is missing."""
    module = importlib.import_module(module_path)
    if not hasattr(module, name):
        return
    value = getattr(module, name)
    yield f"{module_path}.{name}", _form(value)
    if inspect.isclass(value) and value.__module__.startswith("agentworld"):
        yield from _members(f"{module_path}.{name}", value)


def _members(name: str, value: type) -> Forms:
    """Yield the public members of a class and its instances, except those inherited from outside this project."""
    if issubclass(value, BaseException):
        yield f"{name}.__mro__", " ".join([name.rpartition(".")[2], *(base.__name__ for base in value.__mro__[1:-2])])
    ours = [each for each in value.__mro__ if each.__module__.startswith("agentworld")]
    found = {member: inspect.getattr_static(each, member) for each in reversed(ours) for member in vars(each)}
    if dataclasses.is_dataclass(value):
        found = {each.name: None for each in dataclasses.fields(value)} | found
    for each in ours:
        found = dict.fromkeys(_instance_attributes(each)) | found
    for member in found:
        if not member.startswith("_"):
            yield f"{name}.{member}", _form(getattr(value, member, None))


@functools.cache  # finding the source of a class parses its whole module
def _instance_attributes(value: type) -> tuple[str, ...]:
    """Return the attributes of ``self`` that the methods of a class assign."""
    nodes = ast.walk(ast.parse(textwrap.dedent(inspect.getsource(value))))
    written = [node for node in nodes if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)]
    return tuple(node.attr for node in written if ast.unparse(node.value) == "self")


def _form(value: Any) -> str:
    if type(value) in (str, bool):  # numbers are limits and timeouts, which may change
        return repr(value)
    if isinstance(value, types.GenericAlias):  # a type alias has a signature only in newer versions of Python
        return "value"
    try:
        parameters = inspect.signature(value).parameters.values()
    except (TypeError, ValueError):
        return "value"
    plain = [each.replace(annotation=each.empty, default=_default(each.default)) for each in parameters]
    asynchronous = "async " if inspect.iscoroutinefunction(value) else ""
    return asynchronous + str(inspect.Signature(plain))


class _Other:
    """A placeholder for a default value that is not a literal."""

    def __repr__(self) -> str:
        return "..."


def _default(value: Any) -> Any:
    literal = value is inspect.Parameter.empty or type(value) in (str, int, float, bool, bytes, type(None))
    return value if literal or value == () else _Other()


# Commands, routes and metrics.


def _commands() -> Forms:
    """Yield each CLI command with its allowed argument counts, and each flag with its allowed values."""
    import typer

    package = "agentworld_cli" if importlib.util.find_spec("agentworld_cli") else "agentworld_node.cli"  # up to 0.4.0
    for module in pkgutil.walk_packages(importlib.import_module(package).__path__, f"{package}."):
        importlib.import_module(module.name)
    yield from _flags("agentworld", typer.main.get_command(sys.modules[f"{package}.app"].app))
    if plugin := getattr(sys.modules.get(f"{package}.kubectl.commands"), "plugin", None):
        yield from _flags("kubectl agentworld", typer.main.get_command(plugin))


def _flags(name: str, command: Any) -> Forms:
    """Yield the allowed argument counts and the flags of a command and of its subcommands."""
    words = [each for each in command.params if each.param_type_name == "argument"]
    fewest = sum(each.required for each in words)
    most = 9 if any(each.nargs == -1 for each in words) else len(words)
    yield f"{name} WORDS", " ".join(map(str, range(fewest, most + 1)))
    for each in command.params:
        choices = getattr(each.type, "choices", None)
        takes = "switch" if getattr(each, "is_flag", False) else " ".join(map(str, choices)) if choices else "text"
        for flag in [*each.opts, *each.secondary_opts] if each not in words else ():
            yield f"{name} {flag}", takes
        if each.envvar:
            yield f"{name} ${each.envvar}", takes
    for inner, found in getattr(command, "commands", {}).items():
        yield from _flags(f"{name} {inner}", found)


def _routes() -> Forms:
    """Yield each HTTP route of a node with the names of its query parameters."""
    from agentworld_node.api import server

    document = server.openapi_document(server.OPERATIONS)
    for path, methods in document["paths"].items():
        for method, operation in methods.items():
            query = [each["name"] for each in operation["parameters"] if each["in"] == "query"]
            yield f"{method.upper()} {path}", " ".join(query)


def _metrics() -> Forms:
    """Yield each node metric and operator metric with its type."""
    from agentworld_node import metrics

    try:
        operator = importlib.import_module("agentworld_operator.monitoring")
    except ModuleNotFoundError:  # a release that has the metrics in the operator's main module
        operator = importlib.import_module("agentworld_operator.app")
    for table in (getattr(metrics, "METRICS", None) or metrics._HELP, getattr(operator, "METRICS", {})):
        yield from ((name, kind) for name, (kind, *_) in table.items())


# Recording.


def _released(commit: str) -> dict[str, str]:
    """Check out a commit in a temporary worktree and return its surface."""
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run(["git", "worktree", "add", "--detach", folder, commit], check=True, stdout=subprocess.DEVNULL)
        try:
            found = subprocess.run([sys.executable, __file__, "--in", folder], check=True, stdout=subprocess.PIPE)
        finally:
            subprocess.run(["git", "worktree", "remove", "--force", folder], check=True)
    return dict(json.loads(found.stdout))


def main() -> None:
    """Record the given releases, oldest first. With ``--in``, print the surface of one checkout instead."""
    if sys.argv[1:2] == ["--in"]:
        checkout = Path(sys.argv[2])
        others = [place for place in sys.path if not any(Path(place).glob("agentworld_[co]*"))]
        sys.path[:] = [str(checkout / "node"), str(checkout / "operator"), *others]
        json.dump(declared(), sys.stdout)
        return
    together = recorded()
    groups: dict[str, dict[str, str]] = {}
    for commit in sys.argv[1:]:
        found = _released(commit)
        for name in sorted(together.keys() & found.keys()):
            if not is_kept(together[name], found[name]):
                print(f"{commit}: {name} was {together[name]}, is {found[name]}")
        together |= found
    for name, form in together.items():
        end = max(name.rfind("."), name.rfind(" ")) + 1
        groups.setdefault(name[:end], {})[name[end:]] = form
    RECORDED.write_text(json.dumps(groups, indent=0, sort_keys=True, ensure_ascii=False) + "\n")
    packed = subprocess.run(["git", "archive", sys.argv[-1], *SCHEMAS], check=True, stdout=subprocess.PIPE, cwd=ROOT)
    RECORDED.with_name("resources.tar.xz").write_bytes(lzma.compress(packed.stdout))


if __name__ == "__main__":
    main()
