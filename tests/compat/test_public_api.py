"""The declared Python API, and the aliases that keep the import paths and names of earlier releases working."""

from __future__ import annotations

import importlib
import pkgutil
import re
import subprocess
import sys

import pytest

from agentworld_client._moved import ALIASES
from tests.compat.surface import CORE, IMPORTED, ROOT, public_modules, recorded, recorded_python_names

IMPORT = re.compile(r"^\s*from (agentworld[\w.]*) import (\([^)]*\)|[\w, ]+)", re.MULTILINE)


def imports_in(*patterns: str) -> set[tuple[str, str]]:
    """Return the module and the name of each ``from agentworld... import`` in the matching files."""
    imports = set()
    for path in (path for pattern in patterns for path in ROOT.glob(pattern)):
        for module, names in IMPORT.findall(path.read_text(encoding="utf-8")):
            imports |= {(module, name.split()[0]) for name in names.strip("()").split(",") if name.strip()}
    return imports


def test_an_alias_is_the_same_object_as_its_target() -> None:
    different = [old for old, new in ALIASES.items() if pkgutil.resolve_name(old) is not pkgutil.resolve_name(new)]
    assert different == []


def test_each_alias_is_for_a_released_path_or_name() -> None:
    released = {alias for module, name in recorded_python_names() for alias in (module, f"{module}:{name}")}
    assert sorted(ALIASES.keys() - released) == []


def test_a_name_that_never_existed_is_still_an_import_error() -> None:
    with pytest.raises(ImportError, match="cannot import name 'GatewayKlient'"):
        exec("from agentworld_client.gateway import GatewayKlient")
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("agentworld_client.judges")


def test_a_star_import_provides_every_name_that_a_released_module_defined() -> None:
    forms = recorded()
    missing = []
    for path, name in recorded_python_names():
        module = importlib.import_module(path)
        if forms[f"{path}.{name}"] != IMPORTED and name not in getattr(module, "__all__", vars(module)):
            missing.append(f"{path}.{name}")
    # The rule API has always had an __all__ without these internals. Adding them could hide names in users' scripts.
    assert sorted(missing) == ["agentworld.Script", "agentworld.View", "agentworld.script"]


@pytest.mark.slow
def test_old_names_work_as_the_first_import_of_a_program() -> None:
    program = "from agentworld_client.judge import Situation, judge; import agentworld_client.verifier as v; v.Verifier"
    subprocess.run([sys.executable, "-W", "error", "-c", program], check=True, timeout=120)


def test_the_released_core_modules_declare_their_api() -> None:
    assert {f"agentworld_core.{name}" for name in CORE} <= {module.__name__ for module in public_modules()}


def test_the_manual_and_the_examples_import_only_declared_names() -> None:
    declared = {(module.__name__, name) for module in public_modules() for name in module.__all__}
    declared |= {tuple(module.__name__.rsplit(".", 1)) for module in public_modules()}
    imports = imports_in("README.md", "docs/**/*.md", "examples/**/*.py", "examples/**/*.md")
    assert ("agentworld.world", "World") in imports
    assert sorted(imports - declared) == []
