"""If a Docker daemon is available, the cluster tool uses kind. Stub programs record the commands that it runs."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.cluster.conftest import REPOSITORY, Tool
from tests.cluster.stubs import StubMachine

STAND_IN = """
printf '%s' "$(basename "$0")" >>"$CALLS"
for word in "$@"; do printf '\\t%s' "$word" >>"$CALLS"; done
echo >>"$CALLS"
case "$(basename "$0") $1 $2" in
  "kind get clusters") cat "$CLUSTERS" ;;
  "kind create cluster")
    echo mine >>"$CLUSTERS"
    for word in "$@"; do case $word in --kubeconfig=*) : >"${word#*=}" ;; esac; done ;;
  "kind delete cluster") : >"$CLUSTERS" ;;
  kubectl*) echo True ;;
esac
"""


class Machine(StubMachine):
    """A stub machine on which a Docker daemon appears to be running."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.calls, self.clusters = folder / "calls", folder / "clusters"
        self.clusters.touch()
        for name in ("docker", "kind", "kubectl", "helm"):
            self.add(name, STAND_IN)
        environment = self.environment | {"CALLS": str(self.calls), "CLUSTERS": str(self.clusters)}
        self.state = folder / "agent-world" / "cluster" / "state" / "mine"
        self.tool = Tool("mine", environment)

    def called(self, program: str) -> list[list[str]]:
        lines = [line.split("\t") for line in self.calls.read_text().splitlines()]
        return [words[1:] for words in lines if words[0] == program]


@pytest.fixture
def machine(tmp_path: Path) -> Machine:
    return Machine(tmp_path)


def test_kind_is_the_provider_when_docker_is_running(machine: Machine) -> None:
    assert machine.tool.run("provider") == "kind\n"


def test_up_creates_once_and_down_deletes(machine: Machine) -> None:
    machine.tool.run("up", "--nodes", "2")
    machine.tool.run("up", "--nodes", "2")
    created = [words for words in machine.called("kind") if words[0] == "create"]
    assert len(created) == 1
    assert {"--name=mine", f"--kubeconfig={machine.state / 'kubeconfig'}"} <= set(created[0])
    assert machine.tool.run("kubeconfig").strip() == str(machine.state / "kubeconfig")
    assert machine.tool.try_run("status").returncode == 0
    machine.tool.run("down", "--purge")
    assert not machine.state.exists()
    assert machine.tool.try_run("status").returncode == 3
    machine.tool.run("down")
    assert len([words for words in machine.called("kind") if words[0] == "delete"]) == 1


def test_images_are_built_by_docker_and_loaded_by_kind(machine: Machine) -> None:
    machine.tool.run("up")
    assert machine.tool.run("image", "node", "--load") == "localhost/agent-world/node:dev\n"
    build = next(words for words in machine.called("docker") if words[0] == "build")
    assert {"--target=node", "--tag=localhost/agent-world/node:dev", str(REPOSITORY)} <= set(build)
    machine.tool.run("load", "some.tar")
    loads = [words for words in machine.called("kind") if words[0] == "load"]
    assert loads == [
        ["load", "docker-image", "localhost/agent-world/node:dev", "--name=mine"],
        ["load", "image-archive", "some.tar", "--name=mine"],
    ]


def test_kubectl_arguments_are_passed_through_unchanged(machine: Machine) -> None:
    machine.tool.run("up")
    machine.tool.run("kubectl", "-n", "x", "get", "--name", "y z")
    assert machine.called("kubectl")[-1] == ["-n", "x", "get", "--name", "y z"]


def test_missing_program_is_named_in_the_error(machine: Machine) -> None:
    (machine.bin / "kind").unlink()
    done = machine.tool.try_run("up")
    assert done.returncode == 1
    assert "kind is not on the PATH" in done.stderr


def test_fault_injection_on_kind_fails_and_refers_to_docker(machine: Machine) -> None:
    done = machine.tool.try_run("fault", "freeze", "kube-apiserver")
    assert done.returncode == 1
    assert "with docker" in done.stderr


def test_unknown_image_target_is_rejected(machine: Machine) -> None:
    done = machine.tool.try_run("image", "everything")
    assert done.returncode == 1
    assert "node, operator" in done.stderr
