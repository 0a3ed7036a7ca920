"""Save rule scripts so that tests share what the library caches by path, such as the template of a fast world."""

import runpy
from pathlib import Path

import pytest

import agentworld
from agentworld_core.hashing import content_id


def save_once(directories: pytest.TempPathFactory, name: str, source: str) -> Path:
    """Return the file of a script, which is the same for all equal scripts. A test must not edit it."""
    path = directories.getbasetemp() / f"rules-{content_id(f'{name} {source}'.encode())[:16]}" / name
    if not path.exists():
        path.parent.mkdir()
        path.write_text(source, encoding="utf-8")
    return path


def create_script_fixture(name: str, source: str):
    """Return a fixture for the path of a script."""
    return pytest.fixture(scope="module")(lambda tmp_path_factory: save_once(tmp_path_factory, name, source))


def import_script(path: Path, monkeypatch: pytest.MonkeyPatch) -> dict:
    """Run a script with an empty registry of rules, and return its variables."""
    monkeypatch.setattr(agentworld, "script", agentworld.Script())
    return runpy.run_path(str(path))
