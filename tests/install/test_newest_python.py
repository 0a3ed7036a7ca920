"""Run every command on the newest Python that pyproject.toml lists, where imports are lazy.

The other tests use the version in .python-version.
"""

import functools
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tomllib
from collections.abc import Callable
from pathlib import Path

import pytest

from agentworld_cli.registry import MODULES
from tests.waiting import wait_until

ROOT = Path(__file__).resolve().parents[2]
BUILD = Path("build", "newest-python")  # reused across runs
SECONDS = 600
LAKE = ROOT / "examples/modules/lake/lake.py"

Run = Callable[..., str]

UNTIL_INTERRUPTED = 130
COMMANDS = [
    # The command, its exit code, and a part of its output. A command that needs more than this world shows a refusal.
    ("version", 0, "agentworld"),
    ("init aurora", 0, "world.yaml"),
    ("up --detach --port 0", 0, "Open the web UI"),
    ("keys generate ada.pem", 0, "ada.pem"),
    ("submit --key ada.pem --agent ada agent.register position=[3,4]", 0, "committed"),
    ("dev lake.py --gateway {gateway}", UNTIL_INTERRUPTED, "is active"),
    ("module list", 0, "lake"),
    ("proposal list", 0, "1"),
    ("status", 0, "World aurora: running"),
    ("list", 0, "aurora"),
    ("apply --dry-run", 0, "unchanged"),
    ("time pause", 0, "paused"),
    ("inspect state lake", 0, "fish"),
    ("types python", 0, "lake.fish"),
    ("follow --from 1 --no-follow", 0, "ada"),
    ("events", 0, "agent.registered"),
    ("diff 0 1", 0, "ada"),
    ("debug 1", 1, "the block has no beat"),
    ("export world.tar", 0, "world.tar"),
    ("verify --replay", 0, "replayed"),
    ("compare world.tar --source world.tar", 0, "identical"),
    ("show world.tar --port 0", UNTIL_INTERRUPTED, "http://127.0.0.1"),
    ("import world.tar --node-data imported", 0, "imported"),
    ("store check --node-data imported", 0, "intact"),
    ("fork --as other --source world.tar --data other", 0, "other"),
    ("directory verify", 0, "epoch"),
    ("audit tail", UNTIL_INTERRUPTED, "directory epoch 1"),
    ("evidence list", 0, "voted twice"),
    ("effect list", 0, "effect"),
    ("network peers", 0, "aurora-0"),
    ("consensus status", 0, "aurora-0"),
    ("revocations status", 0, "aurora-0"),
    ("alerts list", 0, "aurora-0"),
    ("dead-letters list", 0, "dead letter"),
    ("leader transfer --to nobody", 1, "nobody"),
    ("governance prepare directory --out draft.cbor", 0, "draft.cbor"),
    ("accounts ada@example.com --issuer https://127.0.0.1:1 --id-claim email", 0, "u-"),
    ("share --off", 0, "shar"),
    ("invite", 1, "is not a shared world"),
    ("card ada --address 127.0.0.1:1 --data party", 0, "ada.card"),
    ("bootstrap commons world.yaml --data party", 1, "card"),
    ("join nonsense --data party", 1, "invitation"),
    ("observe --world aurora --genesis-hash nonsense --peer 127.0.0.1:1", 1, "genesis"),
    ("node --config world.yaml", 1, "error"),
    ("mcp --agent ada", 1, "[mcp]"),
    ("transcripts world.yaml", 4, "world.yaml"),
    ("restore nonsense --data restored", 1, "nonsense"),
    ("down", 0, "stopped"),
    ("reset --yes", 0, "aurora"),
]


def run(*command: object, **environment: str) -> str:
    done = subprocess.run(
        [str(word) for word in command],
        cwd=ROOT,
        env=os.environ | environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        stdin=subprocess.DEVNULL,
        timeout=SECONDS,
        text=True,
        check=False,
    )
    assert done.returncode == 0, f"{command} ended with {done.returncode}:\n{done.stdout}"
    return done.stdout


def newest_version() -> str:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    minors = [int(minor) for minor in re.findall(r"Python :: 3\.(\d+)", "\n".join(project["classifiers"]))]
    return f"3.{max(minors)}"


@pytest.fixture(scope="module")
def newest_python() -> Path:
    """The newest supported interpreter, from the PATH or installed from conda-forge."""
    version = newest_version()
    here = shutil.which(f"python{version}")
    if here and subprocess.run([here, "-V"], capture_output=True, check=False).returncode == 0:
        return Path(here)
    if not shutil.which("micromamba"):
        pytest.skip(f"python{version} is not on the PATH; install it or micromamba, then run `make newest-python`")
    folder = ROOT / BUILD / version
    if not (folder / "bin" / "python").exists():
        create = ["micromamba", "create", "--yes", "--quiet", "--prefix", folder]
        channel = ["--override-channels", "--channel", "conda-forge", f"python={version}"]
        made = subprocess.run([*create, *channel], capture_output=True, text=True, timeout=SECONDS, check=False)
        if made.returncode != 0:
            cause = " ".join(made.stderr.split())[-300:]
            pytest.skip(f"micromamba failed ({cause}); install python{version}, then run `make newest-python`")
    return folder / "bin" / "python"


@pytest.fixture
def agentworld(newest_python: Path) -> Run:
    """The ``agentworld`` command, installed as for the demo."""
    run("hack/setup", "node", BUILD / "environment", PYTHON=str(newest_python))
    return functools.partial(run, BUILD / "environment" / "bin" / "agentworld")


def exercise_world(agentworld: Run, folder: Path, *manifests: object) -> str:
    """Start a world, submit an action, verify the world and stop it. Return the output of `up`."""
    data = ("--data", folder / "world")
    try:
        started = agentworld("up", "--detach", "--port", 0, *data, *manifests)
        gateway = re.search(r"http://127\.0\.0\.1:\d+", started)
        assert gateway, started
        there, name = {"AGENTWORLD_GATEWAY": gateway[0]}, f"ada{len(list(folder.glob('*.pem')))}"
        agentworld("keys", "generate", folder / f"{name}.pem")
        ada = ("--key", folder / f"{name}.pem", "--agent", name)
        assert "committed" in agentworld("submit", *ada, "agent.register", '{"position": [3, 4]}', **there)
        assert "replayed" in agentworld("verify", "--replay", **there)
    finally:
        agentworld("down", *data)
    logs = [folder / "world" / "supervisor.log", *folder.glob("world/nodes/*/log")]
    assert [log for log in logs if "Traceback" in log.read_text()] == []
    return started


def test_the_table_has_every_command():
    assert {line.split()[0] for line, _, _ in COMMANDS} == set(MODULES)


def run_command(line: str, folder: Path, *, gateway: str, interrupt_at: str | None) -> tuple[int, str]:
    """Run a command in a project's directory, and return its exit code and output."""
    command = [ROOT / BUILD / "environment/bin/agentworld", *shlex.split(line.format(gateway=gateway))]
    variables = {"XDG_DATA_HOME": str(folder / "share"), "AGENTWORLD_GATEWAY": gateway, "AGENTWORLD_DEBUG": "1"}
    output = folder / "output"
    with output.open("wb") as file:
        streams = {"stdin": subprocess.DEVNULL, "stdout": file, "stderr": file}
        process = subprocess.Popen(command, cwd=folder, env=os.environ | variables, **streams)
    try:
        if interrupt_at is not None:
            wait_until(lambda: process.poll() is not None or interrupt_at in output.read_text(), f"{line} has started")
            process.send_signal(signal.SIGINT)
        return process.wait(SECONDS), output.read_text()
    finally:
        process.kill()
        process.wait()


def test_every_command_runs_on_the_newest_python(agentworld, tmp_path):
    shutil.copy(LAKE, tmp_path)
    gateway, failures = "", []
    try:
        for line, expected_code, text in COMMANDS:
            is_endless = expected_code == UNTIL_INTERRUPTED
            code, output = run_command(line, tmp_path, gateway=gateway, interrupt_at=text if is_endless else None)
            has_right_code = code == expected_code or (is_endless and code == 0)
            if not has_right_code or text not in output or "Traceback" in output:
                failures.append(f"`agentworld {line}` ended with {code}:\n{output}")
            if line.startswith("up "):
                assert not failures, failures[0]
                assert "libp2p" not in output
                gateway = re.findall(r"http://127\.0\.0\.1:\d+", output)[0]
            if line == "down":
                logs = [*tmp_path.rglob("supervisor.log"), *tmp_path.rglob("nodes/*/log")]
                assert logs
                failures += [str(log) for log in logs if "Traceback" in log.read_text()]
    finally:
        if any(tmp_path.rglob("supervisor.json")):
            run_command("down", tmp_path, gateway=gateway, interrupt_at=None)
    assert not failures, "\n".join(failures)


LAZY_IMPORTS = """
import sys
from agentworld.world import World
World([sys.argv[1]]).agent("ada").act("lake.fish", nets=1)
assert "aiohttp" not in sys.modules
assert sys.get_lazy_imports() == "normal"

from agentworld_cli import lazy_imports
assert not lazy_imports.enable_for(["follow"]) and lazy_imports.enable_for(["status"])
import colorsys
assert "colorsys" in sys.modules, "the user's code stays eager"
import agentworld_cli.commands.status
assert "agentworld_supervisor.manifests" not in sys.modules
"""


def test_a_world_in_a_process_and_a_short_command_import_only_what_they_use(agentworld):
    run(BUILD / "environment/bin/python", "-P", "-c", LAZY_IMPORTS, LAKE)


def test_a_module_has_the_same_code_on_the_newest_python(agentworld, tmp_path):
    """The images build modules with the newest Python, and users compare their hashes with a build of their own."""
    build = ("module", "build", LAKE, "--into")
    agentworld(*build, tmp_path / "newest", XDG_CACHE_HOME=str(tmp_path / "cache"))
    run(sys.executable, "-m", "agentworld_node", *build, tmp_path / "ours")
    assert (tmp_path / "newest/lake.wasm").read_bytes() == (tmp_path / "ours/lake.wasm").read_bytes()


@pytest.mark.long  # the tests above cover an ordinary installation
def test_wheel_needs_no_compiler_or_linux_features_and_explains_how_to_add_libp2p(newest_python, tmp_path):
    tools = tmp_path / "environment" / "bin"
    run(sys.executable, "-m", "hatchling", "build", "--target", "wheel", "--directory", tmp_path)
    run(newest_python, "-m", "venv", tools.parent)
    # Pin the tested versions, so that new upstream releases cannot break this test.
    pins = re.findall(r"^[\w.-]+==\S+", (ROOT / "requirements" / "dev.lock").read_text(), flags=re.MULTILINE)
    (tmp_path / "pins").write_text("\n".join(pins))
    alone = functools.partial(
        run, PATH=str(tools), PIP_CONSTRAINT=str(tmp_path / "pins"), PIP_COMPILE="0", PYTHONPATH=""
    )
    # uv resolves the wheel's own requirements, and has them in its cache from the other environment.
    install = ("hack/uv", "pip", "install", "--no-config", "--python", tools / "python", "--only-binary", ":all:")
    run(*install, "--constraints", tmp_path / "pins", f"{next(tmp_path.glob('*.whl'))}[node]", VENV=sys.prefix)
    agentworld = functools.partial(alone, "agentworld", PYTHONPATH=str(Path(__file__).with_name("other_system")))
    world = {"apiVersion": "agentworld.dev/v1alpha1", "kind": "World", "metadata": {"name": "aurora"}}
    (tmp_path / "world.json").write_text(json.dumps(world | {"spec": {"network": {"libp2p": True}}}))
    exercise_world(agentworld, tmp_path)

    folder = tmp_path / "libp2p"
    folder.mkdir()
    with_libp2p = ("-f", tmp_path / "world.json")
    up = [tools / "agentworld", "up", "--dry-run", "--data", folder / "world", *with_libp2p]
    refusal = subprocess.run(up, capture_output=True, text=True, timeout=SECONDS, check=False).stderr
    (command,) = re.findall(r"libp2p is not installed; install it: (.*)", refusal)
    alone("/bin/sh", "-c", command)
    exercise_world(functools.partial(alone, "agentworld"), folder, *with_libp2p)
    logs = [log.read_text() for log in folder.glob("world/nodes/*/log")]
    assert logs
    assert "libp2p clients cannot reach" not in "".join(logs)
