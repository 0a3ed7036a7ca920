"""The shortcuts with which unit tests load a script give the same module as the product."""

from __future__ import annotations

from typing import Any

import pytest
import wasmtime

from agentworld_sandbox import instrumentation
from agentworld_sandbox.engine import CompiledModule, Engine
from agentworld_sandbox.scripts import build_script
from tests.unit import quick_compiler
from tests.unit.sandbox.test_scripts import LAKE

pytestmark = pytest.mark.slow


def read_initial_state(compiled: CompiledModule) -> tuple[list[str], bytearray]:
    """Return the names of a module's exports, and the memory of a new instance."""
    store = wasmtime.Store(compiled.engine.engine)
    store.set_epoch_deadline(1)
    exports: Any = compiled.engine.linker.instantiate(store, compiled.module).exports(store)
    return [export.name for export in compiled.module.exports], exports["memory"].read(store)


def test_a_filled_template_has_the_exports_and_the_memory_of_a_compiled_script(monkeypatch: pytest.MonkeyPatch) -> None:
    engine, (code, _) = Engine(parallel_calls=2), build_script("lake.py", LAKE)
    quick_compiler.fill_template(engine, build_script("pond.py", LAKE)[0])  # remembers the instrumented functions
    filled = engine.deserialize(quick_compiler.fill_template(engine, code))
    monkeypatch.setattr(instrumentation, "_rewrite_functions", quick_compiler._rewrite_functions)
    assert read_initial_state(filled) == read_initial_state(engine.compile(code)[0])
