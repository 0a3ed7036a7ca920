"""`cluster check` lists all missing prerequisites of a provider at once. Docker, kind and Go are stubs."""

import os
import platform
from pathlib import Path

import pytest

from localcluster import binaries, debian, prebuilt
from localcluster.commands import ClusterError
from localcluster.kind import Kind
from localcluster.kubernetes_tools import environment_dir
from localcluster.local import Local
from localcluster.settings import Folders
from tests.cluster.conftest import Tool
from tests.cluster.stubs import StubMachine


@pytest.fixture
def machine(tmp_path: Path) -> StubMachine:
    return StubMachine(tmp_path)


def check(machine: StubMachine, **environment: str) -> list[str]:
    """Run the command and return the problems that it lists."""
    result = Tool("mine", machine.environment | environment).try_run("check")
    problems = [line.removeprefix("  - ") for line in result.stderr.splitlines() if line.startswith("  - ")]
    assert result.returncode == (1 if problems else 0), result.stderr
    return problems


def test_with_only_docker_all_other_programs_are_listed(machine):
    machine.add("docker")
    *programs, api_server = check(machine)
    assert [problem.split()[0] for problem in programs] == ["kind", "kubectl"]
    assert "helm 4.0+" in api_server
    assert "kube-apiserver" in api_server
    assert "micromamba" in api_server
    assert not (machine.directory / "agent-world").exists(), "the check must not change anything"


@pytest.mark.parametrize("source", ["PATH", "micromamba", "Go build"])
def test_kind_needs_a_source_of_the_api_server_programs(machine, source):
    for name in ("docker", "kind", "kubectl", "helm"):
        machine.add(name)
    assert len(check(machine)) == 1
    if source == "PATH":
        machine.add_kubernetes_tools()
    elif source == "micromamba":
        machine.add("micromamba")
    else:
        machine.add_go_build()
    assert check(machine) == []


def test_kind_runs_helm_3_unless_it_has_helm_4(machine, monkeypatch):
    machine.add("helm", "echo v3.21.4")
    for name, value in machine.environment.items():
        monkeypatch.setenv(name, value)
    provider = Kind(Folders(machine.directory, "mine"))
    assert provider.program("helm") == str(machine.bin / "helm")
    machine.add_kubernetes_tools(environment_dir() / "bin")
    assert provider.program("helm") == str(environment_dir() / "bin" / "helm")


def test_kind_needs_a_running_docker_engine(machine):
    for name in ("kind", "kubectl", "helm", "micromamba"):
        machine.add(name)
    machine.add("docker", "exit 1")
    (problem,) = check(machine, CLUSTER_PROVIDER="kind")
    assert "docker info" in problem


@pytest.fixture
def local(machine: StubMachine, monkeypatch: pytest.MonkeyPatch) -> Local:
    """The local provider for root on Debian, before the first build and without Go."""
    machine.add("apt-get")
    monkeypatch.setenv("PATH", machine.environment["PATH"])
    monkeypatch.delenv("CLUSTER_BUILD", raising=False)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(platform, "system", lambda: "Linux")
    # Not the machine's own directory: TMPDIR may be under /var, which the provider refuses.
    return Local(Folders(Path("/nonexistent/cluster"), "mine"))


def test_root_go_and_packages_are_listed_together(local, machine, monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.setattr(debian, "missing", lambda: ["runc"])
    (machine.bin / "apt-get").unlink()
    root, go, packages = local.missing_prerequisites()
    assert "needs root" in root
    assert "install Go" in go
    assert "runc" in packages


@pytest.mark.parametrize(
    ("version", "toolchain", "is_enough"),
    [("go1.19.8", "", False), ("go1.24.1", "local", False), ("go1.24.1", "auto", True), ("go1.100.0", "local", True)],
)
def test_go_must_be_new_enough_or_able_to_download_a_newer_toolchain(local, machine, version, toolchain, is_enough):
    machine.add("go", f"echo {version}; echo {toolchain}")
    problems = local.missing_prerequisites()
    assert [problem.split(";")[0] for problem in problems] == ([] if is_enough else [f"{version} is too old"])


def test_an_existing_build_needs_no_go(machine):
    assert any("install Go" in problem for problem in check(machine)) == (platform.system() == "Linux")
    machine.add_go_build()
    assert not any("install Go" in problem for problem in check(machine))


def test_the_local_provider_needs_linux(local, monkeypatch):
    monkeypatch.setattr(platform, "system", lambda: "Darwin")
    (problem,) = local.missing_prerequisites()
    assert "Linux" in problem


def test_prebuilt_programs_are_the_default_where_they_can_be_installed(local, machine, monkeypatch):
    from_source = binaries.locate(local.folders.cache)
    monkeypatch.setattr(platform, "machine", lambda: "x86_64")
    assert Local(local.folders).binaries == from_source
    machine.add("micromamba")
    assert Local(local.folders).binaries == prebuilt.locate(local.folders.cache) != from_source
    monkeypatch.setenv("CLUSTER_BUILD", "source")
    assert Local(local.folders).binaries == from_source
    monkeypatch.setenv("CLUSTER_BUILD", "newest")
    with pytest.raises(ClusterError, match="must be prebuilt or source"):
        Local(local.folders)


@pytest.mark.usefixtures("local")
@pytest.mark.parametrize(("created_by", "other"), [("source", "prebuilt"), ("prebuilt", "source")])
def test_a_cluster_never_starts_with_the_programs_of_the_other_build(tmp_path, monkeypatch, created_by, other):
    folders = Folders(tmp_path, "mine")
    (folders.state / "etcd").mkdir(parents=True)
    if created_by == "prebuilt":
        (folders.state / "prebuilt").touch()
    monkeypatch.setattr(prebuilt, "is_available", lambda: other == "prebuilt")
    assert Local(folders).binaries == (prebuilt if created_by == "prebuilt" else binaries).locate(tmp_path)

    monkeypatch.setenv("CLUSTER_BUILD", other)
    monkeypatch.setattr(Local, "_check_cache_dir", lambda _: None)  # TMPDIR may be under /var
    monkeypatch.setattr(Local, "build", lambda _: pytest.fail("the cluster is being started"))
    with pytest.raises(ClusterError, match=f"created with CLUSTER_BUILD={created_by}"):
        Local(folders).up(1)
