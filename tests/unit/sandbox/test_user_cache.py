"""One user's processes share their compiled modules, and never use a directory that another user controls."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from agentworld_core.hashing import content_id
from agentworld_sandbox import WasmSandbox, interpreter
from agentworld_sandbox.cache import user_cache_folder
from tests.unit.sandbox.wat import module

RULES = "from agentworld import on\n\n@on('lake.fish')\ndef catch(state, action, fish: int):\n    return fish\n"
# Each step takes another path to a sandbox. The program prints a word for each compilation, except those of
# the empty module with which the engine finds its target.
PROGRAM = """
import sys, wasmtime
compile_module = wasmtime.Module.__init__
wasmtime.Module.__init__ = lambda *arguments: print("COMPILED" * (len(arguments[2]) > 8)) or compile_module(*arguments)
if sys.argv[1] == "world":
    from agentworld.world import World
    world = World("lake.py")
    world.agent("ada").act("lake.fish", fish=1)
    world.export("run.tar")
else:
    from agentworld_cli import main
    main()
"""


@pytest.fixture
def cache_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    return tmp_path / "cache"


@pytest.mark.usefixtures("cache_home")
def test_commands_worlds_and_edited_rules_compile_each_binary_once(tmp_path):
    def count_compilations(*words: str) -> int:
        command = [sys.executable, "-c", PROGRAM, *words]
        return subprocess.check_output(command, cwd=tmp_path, text=True, timeout=300).count("COMPILED")

    artifact = content_id(Path(interpreter.__file__).with_name("python.wasm").read_bytes())
    interpreter._open_cache().put(artifact, b"for another CPU")  # the engine refuses it, so it is replaced
    _, compiled, _ = interpreter.load_interpreter.__wrapped__()
    assert "boot" in [export.name for export in compiled.exports]
    (tmp_path / "lake.py").write_text(RULES)
    assert count_compilations("world") == 1  # the module, but not the interpreter
    (tmp_path / "lake.py").write_text(RULES.replace("return fish", "return fish + 1"))
    for command in (
        "module build lake.py",
        "module check lake.wasm",
        "types python lake.wasm",
        "verify --replay run.tar",
    ):
        assert count_compilations(*command.split()) == 0, command


def test_the_cache_is_below_the_home_directory_by_default(tmp_path, monkeypatch):
    monkeypatch.delenv("XDG_CACHE_HOME")
    monkeypatch.setenv("HOME", str(tmp_path))
    assert user_cache_folder() == tmp_path / ".cache/agentworld/native-modules"


def test_a_cache_directory_that_cannot_be_created_is_skipped_without_a_warning(cache_home, caplog):
    cache_home.symlink_to("/nonexistent/scratch-disk")
    WasmSandbox.with_user_cache().check(module(), ("reduce",))
    assert (user_cache_folder(), caplog.text) == (None, "")


def test_a_cache_directory_of_another_user_is_not_used(cache_home, monkeypatch):
    cache_home.mkdir()
    if os.geteuid() == 0:
        os.chown(cache_home, 65534, -1)
    else:
        monkeypatch.setattr(os, "geteuid", lambda: 0)
    assert (user_cache_folder(), list(cache_home.iterdir())) == (None, [])
