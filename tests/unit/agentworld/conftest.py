"""Fixtures that save rule scripts, in each layout in which a researcher can keep the same rules."""

from __future__ import annotations

import sys
import zlib
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple

import pytest

import agentworld
from agentworld.modules import ScriptSource
from agentworld.native import read_local_imports
from agentworld.parameters import set_parameters
from agentworld_core.ledger import fork_state
from agentworld_core.world.modules.script_names import file_of
from tests.unit.agentworld.scripts import save_once

MODULES = {"script": "shop", "flat": "trading", "package": "market.trading"}


class Layout(NamedTuple):
    """The script ``shop.py``, and the name of the module with its rules, which is the script or one of its imports."""

    script: Path
    module: str

    @property
    def rules(self) -> Path:
        return self.script.parent / file_of(self.module)

    def with_parameters(self, source: bytes, values: dict[str, object]) -> bytes:
        """Save the rules, set the parameters through the script, and return the new source of the rules."""
        self.rules.write_bytes(source)
        script = self.script.read_bytes()
        code = set_parameters(ScriptSource(self.script, script, read_local_imports(self.script, script)), values)
        return code.source if self.rules == self.script else code.imports[self.module]


@pytest.fixture(params=MODULES)
def layout(request, tmp_path, monkeypatch):
    """Run a test with the rules in the script, in a file next to it, and in a package. The test writes the rules."""
    layout = Layout(tmp_path / "shop.py", MODULES[request.param])
    layout.rules.parent.mkdir(exist_ok=True)
    layout.script.write_text(f"import {layout.module}\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(agentworld, "script", agentworld.Script())
    yield layout
    for name in (*MODULES.values(), "market", "config", "market.config"):
        sys.modules.pop(name, None)


@pytest.fixture(scope="session")
def save_script(tmp_path_factory):
    """Return a function that takes the name and the source of a script, and returns its shared file."""
    return partial(save_once, tmp_path_factory)


@pytest.fixture(scope="module", autouse=True)
def forks_without_compression():
    """Let zlib only store the state of a fork. Compressing the code of its modules would take most of its time."""
    storing = SimpleNamespace(**vars(zlib) | {"compress": partial(zlib.compress, level=0)})
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(fork_state, "zlib", storing)
        yield
