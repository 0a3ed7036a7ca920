"""CLI startup and exit: lazy imports, the command registry, interrupts and unusable output streams."""

import functools
import importlib
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from agentworld_cli import foreground
from agentworld_cli.app import app
from agentworld_cli.registry import MODULES
from tests.effort import few_of
from tests.prerequisites import needs_linux

ROOT = Path(__file__).resolve().parents[3]
HEAVY = "aiohttp", "asyncio", "cbor2", "cryptography", "libp2p", "pydantic", "rich", "trio", "wasmtime", "yaml"
SHOW_IMPORTS = f"""
import atexit, sys
sys.argv = ["agentworld", *sys.argv[1:]]
atexit.register(lambda: print("imported:", *(name for name in {HEAVY} if name in sys.modules), file=sys.stderr))
from agentworld_cli import main
main()
"""


def run(*command: str, cwd: Path | None = None, **variables: str) -> subprocess.CompletedProcess[str]:
    path = os.pathsep.join([str(ROOT / "node"), str(ROOT / "operator")])
    environment = {**os.environ, "PYTHONPATH": path, **variables}
    return subprocess.run(command, check=False, capture_output=True, text=True, timeout=240, env=environment, cwd=cwd)


python = functools.partial(run, sys.executable)


@pytest.mark.parametrize(
    "words", few_of([("dev", "--help"), ("module", "build", "-h"), ("--help",), ("version",), ("--version",)])
)
def test_help_and_version_import_no_heavy_dependencies(words):
    result = python("-c", SHOW_IMPORTS, *words)
    assert (result.returncode, result.stderr.strip()) == (0, "imported:")
    assert "agentworld" in result.stdout


def test_submit_does_not_import_node_dependencies():
    result = python("-c", "import agentworld_cli.commands.submit, sys; print(*sys.modules)")
    assert not {"yaml", "agentworld_core.planning.topology", "wasmtime", "libp2p"} & set(result.stdout.split())


def test_a_short_command_imports_only_what_it_uses(tmp_path):
    result = python("-c", SHOW_IMPORTS, "keys", "generate", str(tmp_path / "ada.pem"))
    assert not {"aiohttp", "asyncio", "libp2p", "wasmtime", "yaml"} & set(result.stderr.split())
    assert result.returncode == 0


@pytest.mark.parametrize(
    ("words", "drain", "seconds"),
    [
        (["node", "--config", "node.json"], "", 0),
        (["node", "--config", "node.json"], "5", 5),
        (["node", "--config", "node.json"], "2.5", None),
        (["node", "--config", "--help"], "", None),
        (["node", "--config"], "", None),
        (["node", "--config", "node.json", "--roles", "storage"], "", None),
    ],
)
def test_node_bypasses_the_argument_parser_if_only_config_is_given(words, drain, seconds, monkeypatch):
    started: list[Any] = []
    monkeypatch.setenv("AGENTWORLD_DRAIN_SECONDS", drain)
    monkeypatch.setattr(foreground, "run_node", lambda path, drain_seconds, **_: started.append((path, drain_seconds)))
    if seconds is None:
        assert not foreground.try_run_node_directly(words)
    else:
        with pytest.raises(SystemExit):
            foreground.try_run_node_directly(words)
    assert started == ([] if seconds is None else [(Path("node.json"), seconds)])


@pytest.mark.parametrize(("path", "port"), [("access.json", "9000"), ("", "9000"), ("access.json", "0")])
def test_the_fast_path_never_drops_an_access_file(path, port, monkeypatch):
    started: list[Any] = []
    monkeypatch.setattr(foreground, "run_node", lambda _config, **options: started.append(options))
    words = ["node", "--config", "node.json", "--access-file", path, "--internal-port", port]
    if path and port != "0":
        with pytest.raises(SystemExit):
            foreground.try_run_node_directly(words)
        assert (started[0]["access_file"], started[0]["internal_port"]) == (Path(path), int(port))
    else:
        assert not foreground.try_run_node_directly(words)


LARGE_AND_SMALL = """
import os
from agentworld_cli.foreground import tune_malloc
from tests.bench.processes import memory_mib

tune_malloc()
before = memory_mib(os.getpid(), "RssAnon")
first = bytearray(b"1") * 2**23
del first
objects = [bytearray(b"1") * (4096 if number % 2 else 2**22) for number in range(32)]
del objects[::2]
print(memory_mib(os.getpid(), "RssAnon") - before)
"""


def test_tuned_malloc_returns_the_memory_of_large_objects_between_small_ones():
    assert float(python("-c", LARGE_AND_SMALL, cwd=ROOT).stdout) < 16


def test_registry_lists_every_command_and_loads_its_subcommands():
    for name in MODULES.values():
        importlib.import_module(name)
    groups = [str(group.name) for group in app.registered_groups]
    commands = [str(command.name or getattr(command.callback, "__name__", "")) for command in app.registered_commands]
    assert sorted([*groups, *commands]) == sorted(MODULES)
    assert "publish" in python("-m", "agentworld_node", "module").stderr


@pytest.mark.parametrize(("module", "extra"), [("agentworld_node", "node"), ("agentworld_operator", "operator")])
def test_missing_dependencies_are_reported_with_the_extra_to_install(module, extra):
    result = python("-S", "-m", module, "--help")  # -S: without installed packages
    assert result.returncode == 1
    assert re.search(rf'checkout of agent-world: .*pip install .*"\.\[{extra}\]"', result.stderr), result.stderr
    assert "Traceback" not in result.stderr


@pytest.mark.parametrize("module", few_of(["agentworld_cli.commands.verify", "agentworld_util.extras", "typer"]))
def test_ctrl_c_during_imports_exits_silently_with_130(module):
    press = f"""
import sys
from agentworld_cli import main
class Impatient:
    def find_spec(self, name, path=None, target=None):
        if name == {module!r}:
            raise KeyboardInterrupt
sys.meta_path.insert(0, Impatient())
sys.argv = ["agentworld", "verify", "no-such.tar"]
main()
"""
    result = python("-c", press)
    assert (result.returncode, result.stdout, result.stderr) == (130, "", "")


def test_interpreter_shutdown_cannot_change_the_exit_code_after_importing_obstore():
    # The atexit handler simulates an obstore thread that aborts during interpreter shutdown.
    aborting = """
import atexit, os, sys
import obstore
from agentworld_cli import main
atexit.register(os.abort)
sys.argv = ["agentworld", *sys.argv[1:]]
main()
"""
    result = python("-c", aborting, "node", "--config", "node.json", "--help")
    assert (result.returncode, "Usage" in result.stdout) == (0, True)
    assert python("-c", aborting, "node", "--config", "nowhere").returncode == 1


def test_a_command_exits_without_collecting_its_objects():
    program = """
import atexit, gc
from agentworld_cli import main
atexit.register(lambda: print("main is collected:", any(item is main for item in gc.get_objects())))
main()
"""
    assert python("-c", program, "--help").stdout.endswith("main is collected: False\n")


def test_characters_that_the_terminal_cannot_encode_are_escaped(tmp_path):
    folder = tmp_path / "Grüße"
    folder.mkdir()
    result = python("-m", "agentworld_node", "init", cwd=folder, PYTHONIOENCODING="ascii")
    assert (result.returncode, result.stderr) == (0, "")
    assert r"Gr\xfc\xdfe/world.yaml" in result.stdout


@pytest.mark.parametrize(
    ("words", "code"),
    [
        ("--version >&-", 0),
        pytest.param("--version >/dev/full", 1, marks=needs_linux("/dev/full")),
        pytest.param("dev --help >/dev/full", 1, marks=needs_linux("/dev/full")),
        pytest.param("version >/dev/full", 1, marks=needs_linux("/dev/full")),
        pytest.param("list -o json >/dev/full", 1, marks=needs_linux("/dev/full")),
        ("list >&- 2>&-", 0),
    ],
)
def test_closed_or_full_stdout_causes_no_traceback(tmp_path, words, code):
    command = f'exec "$0" -m agentworld_node {words}'
    result = run("sh", "-c", command, sys.executable, XDG_DATA_HOME=str(tmp_path))
    assert (result.returncode, "Traceback" in result.stderr) == (code, False), result.stderr
    assert "Exception ignored" not in result.stderr
