"""A node tries its engine when it starts, and creates its sandbox when its world has a module."""

import subprocess
import sys

import pytest
import wasmtime

from agentworld_core.hashing import content_id
from agentworld_core.world.modules.sandbox import ModuleCall
from agentworld_node.util.lazy_sandbox import LazySandbox
from tests.unit.sandbox.wat import LIMITS, module

pytestmark = pytest.mark.quick


def test_lazy_sandbox_loads_and_calls_a_module(tmp_path):
    sandbox, code = LazySandbox(tmp_path), module()
    artifact = content_id(code)
    assert not sandbox.has(artifact)
    sandbox.check(code, ("reduce",))
    sandbox.load(artifact, code)
    assert sandbox.has(artifact)
    assert sandbox.call(ModuleCall(artifact=artifact, entry="reduce", input=b"hello", limits=LIMITS)).output == b"hello"


@pytest.mark.parametrize("is_broken", [False, True])
def test_a_broken_engine_is_reported_at_the_start(tmp_path, monkeypatch, caplog, is_broken):
    def fail(_module):
        raise wasmtime.WasmtimeError("unable to make memory executable")

    if is_broken:
        monkeypatch.setattr(wasmtime.Module, "serialize", fail)
    sandbox = LazySandbox(tmp_path)
    sandbox.check_engine()
    assert ("MemoryDenyWriteExecute" in sandbox.problem, "cannot run modules" in caplog.text) == (is_broken, is_broken)


@pytest.mark.parametrize(
    ("environment", "expected"),
    [
        ({}, "cache/agentworld/native-modules"),
        ({"KUBERNETES_SERVICE_HOST": "127.0.0.1"}, "data/native-modules"),
        ({"XDG_CACHE_HOME": "not/absolute"}, "data/native-modules"),
    ],
    ids=["machine", "pod", "no cache"],
)
def test_only_a_node_without_a_lasting_user_cache_compiles_into_its_data_directory(
    tmp_path, monkeypatch, environment, expected
):
    for name, value in {"XDG_CACHE_HOME": str(tmp_path / "cache"), **environment}.items():
        monkeypatch.setenv(name, value)
    LazySandbox(tmp_path / "data").check(module(), ("reduce",))
    assert [path.parent for path in tmp_path.rglob("*.native")] == [tmp_path / expected]


@pytest.mark.slow
def test_importing_the_node_does_not_import_optional_dependencies():
    program = """
import sys
import agentworld_node.api.server, agentworld_cli.foreground, agentworld_node.util.lazy_sandbox
print(*sys.modules)
"""
    command = [sys.executable, "-c", program]
    result = subprocess.run(command, check=True, capture_output=True, text=True, timeout=240)
    assert not {"obstore", "pydantic", "pykube", "rich", "typer", "wasmtime", "yaml"} & set(result.stdout.split())
