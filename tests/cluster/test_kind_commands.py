"""If a Docker daemon is available, the cluster tool uses kind. Stub programs record the commands that it runs."""

import shutil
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
    echo running >"$NODES/mine-control-plane"
    for number in $(grep -n 'role: worker' "${4#*=}" | cut -d: -f1); do echo running >"$NODES/mine-worker$number"; done
    : >"${5#*=}" ;;
  "kind export kubeconfig") grep -q running "$NODES/mine-control-plane" && : >"${4#*=}" ;;
  "kind get nodes") ls "$NODES" ;;
  "kind delete cluster") : >"$CLUSTERS"; rm "$NODES"/* ;;
  "docker container inspect") shift 3; for name in "$@"; do cat "$NODES/$name"; done ;;
  "docker stop "*) shift; for name in "$@"; do echo exited >"$NODES/$name"; done ;;
  "docker start "*) grep -q exited "$NODES/$2" && echo running >"$NODES/$2" ;;
  "docker unpause "*) grep -q paused "$NODES/$2" && echo running >"$NODES/$2" ;;
  "kubectl "*" wait") if [ -e "$NODES.late" ]; then rm "$NODES.late"; exit 1; fi ;;
  kubectl*) echo True ;;
esac
"""


class Machine(StubMachine):
    """A stub machine on which a Docker daemon appears to be running."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.calls, self.clusters = folder / "calls", folder / "clusters"
        self.clusters.touch()
        self.nodes = folder / "nodes"
        """Has a file for each container, with its state."""
        self.nodes.mkdir()
        for name in ("cut", "grep", "ls", "rm"):
            (self.bin / name).symlink_to(str(shutil.which(name)))
        for name in ("docker", "kind", "kubectl", "helm"):
            self.add(name, STAND_IN)
        environment = self.environment | {"CALLS": str(self.calls), "CLUSTERS": str(self.clusters)}
        environment["NODES"] = str(self.nodes)
        self.state = folder / "agent-world" / "cluster" / "state" / "mine"
        self.tool = Tool("mine", environment)

    def states(self) -> list[str]:
        return [path.read_text().strip() for path in sorted(self.nodes.iterdir())]

    def called(self, program: str) -> list[list[str]]:
        lines = [line.split("\t") for line in self.calls.read_text().splitlines()]
        return [words[1:] for words in lines if words[0] == program]


@pytest.fixture
def machine(tmp_path: Path) -> Machine:
    return Machine(tmp_path)


def test_kind_is_the_provider_when_docker_is_running(machine):
    assert machine.tool.run("provider") == "kind\n"


def test_up_creates_once_and_purge_deletes(machine):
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


def test_the_user_can_choose_the_node_image(machine):
    machine.tool.environment["CLUSTER_KIND_IMAGE"] = "mirror.example.com/kindest/node:v1.36.1"
    machine.tool.run("up")
    (created,) = (words for words in machine.called("kind") if words[0] == "create")
    assert "--image=mirror.example.com/kindest/node:v1.36.1" in created


def test_down_keeps_the_containers_and_up_starts_them_again(machine):
    machine.tool.run("up", "--nodes", "2")
    machine.tool.run("down")
    assert machine.states() == ["exited"] * 3
    assert machine.tool.try_run("status").returncode == 3
    machine.tool.run("up")
    assert machine.states() == ["running"] * 3
    assert machine.tool.try_run("status").returncode == 0
    assert [words[0] for words in machine.called("kind") if words[0] in ("create", "delete")] == ["create"]


def test_up_repairs_a_paused_node_and_waits_for_every_node(machine):
    machine.tool.run("up", "--nodes", "2")
    names = sorted(path.name for path in machine.nodes.iterdir())
    (machine.nodes / names[-1]).write_text("paused\n")
    status = machine.tool.try_run("status")
    assert (status.returncode, f"{names[-1]} is paused" in status.stdout) == (3, True)
    machine.calls.write_text("")
    machine.nodes.with_suffix(".late").touch()
    machine.tool.run("up")
    assert machine.states() == ["running"] * 3
    awaited = [words[2].removeprefix("node/") for words in machine.called("kubectl") if words[1] == "wait"]
    assert awaited == [names[0], *names], "a node that is not ready is asked again"


@pytest.mark.parametrize(("nodes", "cause"), [("2", "from 1 to 2 nodes"), ("0", "between 1 and 9")])
def test_up_refuses_a_number_of_nodes_that_it_cannot_provide(machine, nodes, cause):
    machine.tool.run("up")
    done = machine.tool.try_run("up", "--nodes", nodes)
    assert (done.returncode, cause in done.stderr) == (1, True)
    assert machine.states() == ["running"]


def test_logs_follows_all_nodes_at_once(machine):
    machine.tool.run("up", "--nodes", "2")
    # A followed journal never ends. Each stub prints its line only if the other two start while it is running.
    journal = """
    echo "$2" >>"$NODES.followed"
    for attempt in 1 2 3 4 5; do [ "$(grep -c . "$NODES.followed")" = 3 ] && echo "$2" && exit; sleep 1; done
    """
    machine.add("docker", journal)
    printed = machine.tool.run("logs", "kubelet", "--follow").split()
    assert sorted(printed) == sorted(path.name for path in machine.nodes.iterdir())


def test_logs_of_an_unknown_component_lists_the_known_ones(machine):
    machine.tool.run("up")
    done = machine.tool.try_run("logs", "apiserver")
    assert (done.returncode, "kube-apiserver" in done.stderr) == (1, True)


def test_images_are_built_by_docker_and_loaded_by_kind(machine):
    machine.tool.run("up")
    assert machine.tool.run("image", "node", "--load") == "localhost/agent-world/node:dev\n"
    build = next(words for words in machine.called("docker") if words[0] == "build")
    assert {"--target=node", "--tag=localhost/agent-world/node:dev", str(REPOSITORY)} <= set(build)
    machine.tool.run("load", "some.tar", "my-agents:dev")
    loads = [words for words in machine.called("kind") if words[0] == "load"]
    assert loads == [
        ["load", "docker-image", "localhost/agent-world/node:dev", "--name=mine"],
        ["load", "image-archive", "some.tar", "--name=mine"],
        ["load", "docker-image", "my-agents:dev", "--name=mine"],
    ]


def test_a_failed_build_shows_the_output_of_docker(machine):
    # BuildKit quotes the failed step after its output, and prints no output at all with --quiet.
    build = """
    [ "$1" = build ] || exit 0
    case "$*" in *--quiet*) ;; *) echo "pip cannot connect" >&2 ;; esac
    for line in 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16; do echo "$line | RUN" >&2; done
    exit 1
    """
    machine.add("docker", build)
    done = machine.tool.try_run("image", "node")
    assert (done.returncode, done.stdout, "pip cannot connect" in done.stderr) == (1, "", True)


def test_kubectl_arguments_are_passed_through_unchanged(machine):
    machine.tool.run("up")
    machine.tool.run("kubectl", "-n", "x", "get", "--name", "y z")
    assert machine.called("kubectl")[-1] == ["-n", "x", "get", "--name", "y z"]


def test_missing_program_is_named_in_the_error(machine):
    (machine.bin / "kind").unlink()
    done = machine.tool.try_run("up")
    assert done.returncode == 1
    assert "kind is not on the PATH" in done.stderr


def test_fault_injection_on_kind_fails_and_refers_to_docker(machine):
    done = machine.tool.try_run("fault", "freeze", "kube-apiserver")
    assert done.returncode == 1
    assert "with docker" in done.stderr


def test_unknown_image_target_is_rejected(machine):
    done = machine.tool.try_run("image", "everything")
    assert done.returncode == 1
    assert "node, operator" in done.stderr
