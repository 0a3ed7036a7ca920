"""Run a world on the newest Python that pyproject.toml lists. The other tests use the oldest available one."""

from __future__ import annotations

import functools
import json
import os
import re
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Callable
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
BUILD = Path("build", "newest-python")  # reused across runs
SECONDS = 600

Run = Callable[..., str]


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


def test_a_world_runs_on_the_newest_python(agentworld: Run, tmp_path: Path) -> None:
    assert "libp2p" not in exercise_world(agentworld, tmp_path)


def test_a_module_has_the_same_code_on_the_newest_python(agentworld: Run, tmp_path: Path) -> None:
    """The images build modules with the newest Python, and users compare their hashes with a build of their own."""
    build = ("module", "build", "examples/modules/lake/lake.py", "--into")
    agentworld(*build, tmp_path / "newest", XDG_CACHE_HOME=str(tmp_path / "cache"))
    run(sys.executable, "-m", "agentworld_node", *build, tmp_path / "ours")
    assert (tmp_path / "newest/lake.wasm").read_bytes() == (tmp_path / "ours/lake.wasm").read_bytes()


@pytest.mark.long  # the tests above cover an ordinary installation
def test_wheel_needs_no_compiler_or_linux_features_and_explains_how_to_add_libp2p(
    newest_python: Path, tmp_path: Path
) -> None:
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
