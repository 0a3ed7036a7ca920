"""A shared sandbox for the tests that need no special configuration, and a record of compilations."""

from __future__ import annotations

import pytest

from agentworld_core.hashing import content_id
from agentworld_sandbox import WasmSandbox
from agentworld_sandbox.engine import Engine


@pytest.fixture(scope="session")
def sandbox() -> WasmSandbox:
    return WasmSandbox()


@pytest.fixture
def compiled(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Return a list that records the content id of each compiled module."""
    seen: list[str] = []
    compile_module = Engine.compile

    def recording(self: Engine, code: bytes) -> object:
        seen.append(content_id(code))
        return compile_module(self, code)

    monkeypatch.setattr(Engine, "compile", recording)
    return seen
