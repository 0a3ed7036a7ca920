"""The installed wasmtime produces the same results and fuel usage as the version that existing worlds ran on."""

import json

import pytest

from agentworld_sandbox import WasmSandbox
from tests.compat.engine_vectors import CASES, VECTORS

RECORDED = json.loads(VECTORS.read_text(encoding="utf-8"))


@pytest.fixture(scope="module")
def sandbox():
    return WasmSandbox()


@pytest.mark.parametrize("name", CASES)
def test_module_call_matches_its_recorded_outcome(sandbox, name):
    if name.startswith("recursion") and name not in RECORDED:
        pytest.skip("no depth is recorded for this platform; run `python -m tests.compat.engine_vectors`")
    assert CASES[name](sandbox) == RECORDED[name], "this would split worlds: see docs/develop/updating-wasmtime.md"
