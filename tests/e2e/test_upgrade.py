"""Upgrade the chart from the previous release while a World is under load, and from an older one with a stop."""

import json
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from tests.authority import Authority
from tests.e2e.kube import (
    IMAGES,
    REGISTRY,
    SYSTEM,
    TIMEOUT_SECONDS,
    VERSION,
    Cluster,
    Namespace,
    RunningWorld,
    mirrored,
    own_container,
)
from tests.e2e.plugin import run_plugin
from tests.e2e.test_faults import wait_for_commit
from tests.e2e.test_restore import PORT
from tests.e2e.test_roll import uids, wait_rolled
from tests.e2e.town import BackedUpTown, Town
from tests.e2e.traffic import Traffic, assert_in_order
from tests.integration.buckets import serving
from tests.releases import PREVIOUS_RELEASE, extract_release

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

WORLD = "gitops/world.yaml"
UNSUPPORTED_RELEASE = "5276d2dc"


@pytest.fixture
def release(tmp_path: Path, commit: str) -> Path:
    """A checkout of a release, whose images build without the optional Rust extension of 0.6.0 to save minutes."""
    extract_release(commit, tmp_path / "release")
    dockerfile = tmp_path / "release/Dockerfile"
    dockerfile.write_bytes(dockerfile.read_bytes().replace(b"ARG NATIVE=yes", b"ARG NATIVE="))
    return dockerfile.parent


@pytest.fixture
def old_cluster(cluster: Cluster, release: Path, commit: str) -> Iterator[Cluster]:
    """A second cluster with the release's chart, which would downgrade the Worlds of other tests on the shared one."""
    old = Cluster(f"{cluster.name}-old")
    subprocess.run([release / "hack/cluster/cluster", "image", "--tag", commit, *IMAGES], check=True)
    old.tool("down", "--purge")
    try:
        old.tool("up")
        old.load_mirrored(*IMAGES.values(), *(image.replace(VERSION, commit) for image in IMAGES.values()))
        old.make_untidy()
        values = f"global.imageRegistry={REGISTRY},image.tag={commit},node.image.tag={commit}"
        chart = str(release / "charts/agent-world")
        old.tool("helm", "install", "agent-world", chart, "-n", SYSTEM, "--create-namespace", "--set", values)
        old.wait_operator()
        yield old
    finally:
        old.tool("down", "--purge")


class ReleasedTown(BackedUpTown):
    """The town with the manifests of a release. Those of 0.6.0 need a certificate in the Secret town-tls."""

    def use_examples_of(self, release: Path) -> None:
        for example in ("gitops", "gitops-tls"):
            shutil.copytree(release / "examples" / example, self.repository / example, dirs_exist_ok=True)

    def deploy_certificate(self) -> str:
        if "town-tls" not in (self.repository / "gitops-tls/world.yaml").read_text(encoding="utf-8"):
            return super().deploy_certificate()
        authority = Authority()

        def store_certificate(*hosts: str) -> None:
            certificate = authority.issue(hosts)
            entries = {"tls.crt": certificate.chain, "tls.key": certificate.private_key, "ca.crt": authority.pem}
            self.namespace.write_secret("town-tls", entries)

        store_certificate("town-gateway")
        self.sync()
        # The tests connect to the Service's address, which is known only now.
        self.wait("the gateway has a Service", lambda: bool(self.url))
        store_certificate("town-gateway", str(urlsplit(self.url).hostname))
        return authority.pem


@pytest.fixture
def released_town(old_cluster: Cluster, release: Path, commit: str, tmp_path: Path) -> Iterator[BackedUpTown]:
    """A town of the release with four validators, TLS, tokens, players and a backup. Its agents keep the old image."""
    namespace, host = Namespace(old_cluster, "upgrade"), old_cluster.host_address()
    namespace.create()
    with serving(tmp_path / "store", PORT, host=host):
        town = ReleasedTown(namespace, tmp_path / "repository", endpoint=f"http://{host}:{PORT}")
        town.use_examples_of(release)
        town.commit(WORLD, "replicas: 1", "replicas: 4")
        town.commit(WORLD, "spec:", "spec:\n  genesis: {rules: 7}")  # leaves a protocol version to upgrade to
        town.commit("gitops/kustomization.yaml", "newTag: ", f"newTag: {commit}}}  # ")
        town.commit("gitops-tls/world.yaml", "      tokens:", "      players: {}\n      tokens:")
        town.deploy()
        town.wait_module()
        town.wait_module(name="looks")
        town.wait_ready()
        yield town


def print_ticket(town: Town, release: Path, directory: Path) -> str:
    """Return a ticket that the release's plugin has signed."""
    scripts = tomllib.loads((release / "pyproject.toml").read_text(encoding="utf-8"))["project"]["scripts"]
    code = "from {0} import {1}; {1}()".format(*scripts["kubectl-agentworld"].split(":"))
    plugin = ["env", f"PYTHONPATH={release / 'node'}:{release / 'operator'}", sys.executable, "-c", code]
    words = ("share", "town", "--player=ada", f"--public={town.url}", "-ojson")
    output = run_plugin(town.namespace, directory, *words, program=plugin)
    return json.loads(output)["tickets"][0]["token"]


def node_pods(town: RunningWorld) -> dict[str, str]:
    """Return the image of each validator and gateway, by the uid of its pod."""
    return {
        pod["metadata"]["uid"]: own_container(pod)["image"]
        for pod in town.namespace.find("pods", f"agentworld.dev/world={town.name}")
        if pod["metadata"]["labels"].get("app.kubernetes.io/component") in ("validator", "gateway")
    }


def wait_for_current_image(town: RunningWorld) -> None:
    def is_upgraded() -> bool:
        has_all_votes = town.status["validators"].get("summary") == "4/4"
        return has_all_votes and set(node_pods(town).values()) == {mirrored(IMAGES["node"])}

    town.wait("all nodes run the current image", is_upgraded)
    town.wait_ready()


@pytest.mark.parametrize("commit", [PREVIOUS_RELEASE])
def test_running_town_gets_the_new_release_and_protocol_without_downtime_or_loss_and_restores_afterward(
    released_town, release, tmp_path
):
    town, namespace = released_town, released_town.namespace
    genesis_hash, old_pods, module = town.status["genesisHash"], uids(town), town.module()["version"]
    ticket = print_ticket(town, release, tmp_path)

    with town.under_load() as traffic, Traffic(town.url, **{**town.credentials, "token": ticket}) as player:
        wait_for_commit(town, player)
        namespace.cluster.install()
        seconds = wait_rolled(town, old_pods)
        wait_for_current_image(town)
        wait_for_commit(town, player)
        assert town.harvest("upgraded") == 1

        assert town.read("value", "rules") == {"number": 7}
        namespace.patch("aw", town.name, {"governance": {"rules": 8}})
        town.wait("the protocol version is 8", lambda: town.read("value", "rules") == {"number": 8})
        town.wait_ready()
        wait_for_commit(town, player)
        assert town.harvest("raised") == 1
    print(f"rolled out in {seconds:.0f} s, with {len(traffic.committed + player.committed)} acknowledged actions")
    assert traffic.refused == player.refused == []

    height = town.read("tip").height
    town.wait("the bucket has the block", lambda: town.status["storage"]["bucketHeight"] >= height)
    namespace.cluster.kubectl("delete", "namespace", namespace.name, f"--timeout={TIMEOUT_SECONDS}s")
    namespace.create()
    town.deploy()
    town.wait_module()
    town.wait_ready()
    town.wait("all validators have the history", lambda: town.status["storage"]["holders"] >= 4)

    assert (town.status["genesisHash"], town.module()["version"]) == (genesis_hash, module)
    assert town.read("value", "rules") == {"number": 8}
    assert town.goods("upgraded") == town.goods("raised") == town.harvest("restored") == 1
    town.verify_replay()
    for sender in (traffic, player):
        assert_in_order(town.url, sender.committed, **town.credentials)


@pytest.mark.parametrize("commit", [UNSUPPORTED_RELEASE])
def test_town_of_an_older_release_keeps_running_until_it_is_hibernated_and_wakes_with_its_data(released_town):
    town, namespace = released_town, released_town.namespace
    town.wait("all validators vote", lambda: town.status["validators"].get("summary") == "4/4")
    genesis_hash, old_pods, module = town.status["genesisHash"], node_pods(town), town.module()["version"]

    def has_condition(kind: str, status: str, reason: str) -> bool:
        condition = namespace.condition("aw", "town", kind)
        return (condition.get("status"), condition.get("reason")) == (status, reason)

    with town.under_load() as traffic:
        namespace.cluster.install()
        # Stalled follows after a grace period, in which a rolling update would have started.
        town.wait("the status asks for a hibernation", lambda: has_condition("Stalled", "True", "HibernationRequired"))
        assert town.harvest("before") == 1
    assert traffic.refused == []
    assert node_pods(town) == old_pods
    assert has_condition("Degraded", "True", "HibernationRequired")
    message = namespace.condition("aw", "town", "Degraded")["message"]
    assert "release 0.6.0" in message
    assert "spec.hibernated" in message

    namespace.patch("aw", "town", {"hibernated": True})
    town.wait("the World is hibernated", lambda: has_condition("Reconciling", "False", "Hibernated"))
    assert node_pods(town) == {}
    namespace.patch("aw", "town", {"hibernated": False})
    wait_for_current_image(town)
    town.wait_module()

    assert (town.status["genesisHash"], town.module()["version"]) == (genesis_hash, module)
    assert town.harvest("after") == town.goods("before") == 1
    assert_in_order(town.url, traffic.committed, **town.credentials)
    town.verify_replay()
