"""Finding and installing kube-apiserver, etcd and helm, with stubs for these programs and for micromamba."""

import shutil
import subprocess
from pathlib import Path

import pytest

from localcluster import kubernetes_tools
from localcluster.commands import DEFAULT_TIMEOUT_SECONDS, ClusterError, wait_until
from localcluster.slots import locked
from tests.cluster.conftest import REPOSITORY
from tests.cluster.stubs import StubMachine, write_stub

SCRIPT = str(REPOSITORY / "hack" / "kubernetes-tools")
INSTALLED, BUILT = "k8s1.33.1-helm4.1.0", "k8s1.36.3-helm4.3"


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> StubMachine:
    machine = StubMachine(tmp_path)
    for name, value in machine.environment.items():
        monkeypatch.setenv(name, value)
    return machine


def add_micromamba(machine: StubMachine, *, then: str = "") -> Path:
    """Add a micromamba that installs the stubs and then runs a command. Return the file that records its calls."""
    packages, calls = machine.directory / "packages", machine.directory / "calls"
    machine.add_kubernetes_tools(packages)
    script = f"""
        arguments="$*"
        while [ "$1" != --prefix ]; do shift; done
        mkdir -p "$2" && cp -R '{packages}' "$2/bin"
        echo "$arguments" >>'{calls}'
        {then}
    """
    machine.add("micromamba", script)
    return calls


def run_script(*options: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [SCRIPT, *options], capture_output=True, text=True, timeout=DEFAULT_TIMEOUT_SECONDS, check=False
    )


def labels() -> list[str]:
    return [toolset.label for toolset in kubernetes_tools.find_toolsets()]


def test_the_go_build_is_the_only_version_or_the_second_one(machine):
    assert labels() == ["no-tools"]
    machine.add_go_build()
    assert labels() == [BUILT]
    machine.add_kubernetes_tools()
    assert labels() == [INSTALLED, BUILT]


def test_the_same_versions_are_not_tested_twice(machine):
    machine.add_go_build()
    for name, program in kubernetes_tools.find_built().programs.items():
        (machine.bin / name).symlink_to(program.path)
    assert labels() == [BUILT]


@pytest.mark.parametrize(
    ("helm_on_path", "label"),
    [("echo v4.0.5", "k8s1.33.1-helm4.0.5"), ("echo v3.19.0", INSTALLED), ("echo v4.0.5; exit 1", INSTALLED)],
    ids=["usable", "too old", "broken"],
)
def test_a_usable_program_on_the_path_is_preferred(machine, helm_on_path, label):
    machine.add_kubernetes_tools(kubernetes_tools.environment_dir() / "bin")
    machine.add("helm", helm_on_path)
    assert labels() == [label]


def test_nothing_is_installed_when_the_programs_are_on_the_path(machine):
    calls = add_micromamba(machine)
    machine.add_kubernetes_tools()
    result = run_script("--require")
    assert (result.returncode, result.stderr) == (0, "")
    assert not calls.exists()


def test_the_programs_are_installed_once_and_only_by_the_script(machine):
    calls = add_micromamba(machine)
    assert labels() == ["no-tools"]
    assert not calls.exists()
    assert [run_script("--require").returncode for _ in range(2)] == [0, 0]
    assert labels() == [INSTALLED]
    (call,) = calls.read_text().splitlines()
    assert "--override-channels --channel conda-forge" in call


def test_a_damaged_environment_is_installed_again(machine):
    add_micromamba(machine)
    kubernetes_tools.install()
    (kubernetes_tools.environment_dir() / "bin" / "etcd").unlink()
    assert run_script("--require").returncode == 0
    assert kubernetes_tools.find_installed().missing == []


def test_without_micromamba_one_line_names_the_remedy(machine):
    optional, required = run_script(), run_script("--require")
    assert (optional.returncode, required.returncode) == (0, 1)
    (line,) = optional.stderr.splitlines()
    assert "micromamba" in line
    assert "make kubernetes-tools" in line
    machine.add_go_build()
    assert run_script("--require").returncode == 0


@pytest.mark.parametrize(
    ("failure", "cause"),
    [("echo disk is full >&2; exit 1", "disk is full"), ('echo "exit 1" >"$2/bin/etcd"', "do not run here: etcd")],
    ids=["micromamba fails", "a program does not run"],
)
def test_a_failed_installation_is_reported_and_not_used(machine, failure, cause):
    add_micromamba(machine, then=failure)
    optional, required = run_script(), run_script("--require")
    assert (optional.returncode, required.returncode) == (0, 1)
    assert cause in optional.stderr
    assert cause in required.stderr
    assert labels() == ["no-tools"]


def test_an_installation_has_a_deadline(machine, monkeypatch):
    machine.add("micromamba", "exec sleep 600")
    monkeypatch.setattr(kubernetes_tools, "INSTALL_TIMEOUT_SECONDS", 0.1)
    with pytest.raises(ClusterError, match="did not finish"):
        kubernetes_tools.install()
    lock = kubernetes_tools.environment_dir().with_name("install.lock")
    with locked(lock, waiting_for="nobody"), pytest.raises(ClusterError, match="another installation"):
        kubernetes_tools.install()


def test_a_killed_installation_is_not_used_and_the_next_one_cleans_up(machine):
    add_micromamba(machine, then="kill -KILL $PPID")
    assert run_script().returncode < 0
    cache = kubernetes_tools.environment_dir().parent
    assert list(cache.glob("partial-*"))
    assert labels() == ["no-tools"]
    add_micromamba(machine)
    assert run_script("--require").returncode == 0
    assert labels() == [INSTALLED]
    assert not list(cache.glob("partial-*"))


def test_a_concurrent_run_waits_and_does_not_install_again(machine):
    gate = machine.directory / "gate"
    gate.mkdir()
    calls = add_micromamba(machine, then=f"while [ -e '{gate}' ]; do sleep 0.05; done")
    with subprocess.Popen([SCRIPT, "--require"]) as first:
        try:
            wait_until(calls.exists, what="the first installation to start")
            with subprocess.Popen([SCRIPT, "--require"], stderr=subprocess.PIPE, text=True) as second:
                message = second.stderr.readline()
                gate.rmdir()
        finally:
            shutil.rmtree(gate, ignore_errors=True)
    assert "waiting for another installation" in message
    assert (first.returncode, second.returncode) == (0, 0)
    assert len(calls.read_text().splitlines()) == 1


def test_traefik_is_installed_on_its_first_use_only(machine):
    calls = add_micromamba(machine)
    write_stub(machine.directory / "packages" / "traefik", '[ "$1" = version ]')
    kubernetes_tools.install()
    assert "traefik=" not in calls.read_text()
    assert kubernetes_tools.provide("traefik") == kubernetes_tools.provide("traefik")
    assert calls.read_text().count("traefik=") == 1


def test_a_missing_installer_differs_from_a_failed_installation(machine):
    """Tests are skipped for the former, and fail for the latter."""
    with pytest.raises(kubernetes_tools.NoInstallerError, match="apt-get"):
        kubernetes_tools.provide("promtool")
    add_micromamba(machine)
    with pytest.raises(ClusterError, match="prometheus does not run here") as failure:
        kubernetes_tools.provide("prometheus")
    assert not isinstance(failure.value, kubernetes_tools.NoInstallerError)
    machine.add("promtool")
    assert kubernetes_tools.provide("promtool") == machine.bin / "promtool"
