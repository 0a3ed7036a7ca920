"""A shared sandbox for the tests that need no special configuration."""

from __future__ import annotations

import pytest

from agentworld_sandbox import WasmSandbox


@pytest.fixture(scope="session")
def sandbox() -> WasmSandbox:
    return WasmSandbox()
