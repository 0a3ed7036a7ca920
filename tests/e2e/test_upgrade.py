"""Upgrade the chart from earlier releases, while a World is under load."""

from __future__ import annotations

import json
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest

from localcluster.pki import create_ca
from localcluster.settings import folders
from tests.e2e.kube import (
    IMAGES,
    REGISTRY,
    SYSTEM,
    TIMEOUT_SECONDS,
    VERSION,
    Cluster,
    Namespace,
    mirrored,
    own_container,
    world,
)
from tests.e2e.plugin import run_plugin
from tests.e2e.test_faults import checked_traffic, wait_for_commit
from tests.e2e.test_restore import PORT
from tests.e2e.test_roll import uids, wait_rolled
from tests.e2e.town import BackedUpTown, Town
from tests.e2e.traffic import Traffic, assert_in_order
from tests.integration.buckets import serving
from tests.releases import extract_release

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

WORLD = "gitops/world.yaml"


@pytest.fixture
def release(tmp_path: Path, commit: str) -> Path:
    """A checkout of a release, whose images build without the optional Rust extension to save minutes."""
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
        if cluster.provider == "local":  # operators up to 0.4.0 refuse its default CA
            create_ca(folders(old.name).pki, has_key_usage=True)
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


@pytest.mark.parametrize("commit", ["25bdcd97"])
def test_chart_upgrade_loses_no_action_and_enables_world_modules(old_cluster: Cluster, tmp_path: Path) -> None:
    namespace = Namespace(old_cluster, "upgrade")
    namespace.create()
    namespace.apply(world("town", validators={"replicas": 4}))
    town = Town(namespace, tmp_path / "repository")
    town.wait_ready()
    genesis_hash, old_pods = town.status["genesisHash"], uids(town)

    with checked_traffic(town) as traffic:
        old_cluster.install()
        seconds = wait_rolled(town, old_pods)
        town.wait_ready()
    print(f"rolled out in {seconds:.0f} s, with {len(traffic.committed)} acknowledged actions")
    assert traffic.refused == []
    assert town.status["genesisHash"] == genesis_hash
    images = {own_container(namespace.get("pod", name))["image"] for name in town.validators()}
    assert images == {mirrored(IMAGES["node"])}

    with town.under_load():
        town.edit(WORLD, "replicas: 1", "replicas: 4")
        town.wait_module()
        assert town.harvest("first") == 1
    town.verify_replay()


@pytest.fixture
def protected_town(old_cluster: Cluster, commit: str, tmp_path: Path) -> Iterator[BackedUpTown]:
    """A town of the release with four validators, TLS, tokens, players and a backup. Its agents keep the old image."""
    namespace, host = Namespace(old_cluster, "upgrade"), old_cluster.host_address()
    namespace.create()
    with serving(tmp_path / "store", PORT, host=host):
        town = BackedUpTown(namespace, tmp_path / "repository", endpoint=f"http://{host}:{PORT}")
        town.commit(WORLD, "replicas: 1", "replicas: 4")
        town.commit("gitops/kustomization.yaml", f"newTag: {VERSION}", f"newTag: {commit}")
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


@pytest.mark.parametrize(("commit", "protocol"), [("d09390d0", 6), ("bb75b01a", 7)])
def test_protected_town_loses_nothing_in_upgrades_of_software_and_protocol_and_restores_afterward(
    protected_town: BackedUpTown, release: Path, protocol: int, tmp_path: Path
) -> None:
    town, namespace = protected_town, protected_town.namespace
    genesis_hash, old_pods, module = town.status["genesisHash"], uids(town), town.module()["version"]
    assert town.read("value", "rules") == {"number": protocol}
    ticket = print_ticket(town, release, tmp_path)

    with town.under_load() as traffic, Traffic(town.url, **{**town.credentials, "token": ticket}) as player:
        wait_for_commit(town, player)
        namespace.cluster.install()
        seconds = wait_rolled(town, old_pods)
        town.wait_ready()
        town.edit(WORLD, "spec:\n", "spec:\n  governance: {rules: 7}\n")
        town.wait("the world has version 7", lambda: town.read("value", "rules") == {"number": 7})
        wait_for_commit(town, player)
        assert town.harvest("upgraded") == 1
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
    assert town.read("value", "rules") == {"number": 7}
    assert town.goods("upgraded") == town.harvest("restored") == 1
    town.verify_replay()
    for sender in (traffic, player):
        assert_in_order(town.url, sender.committed, **town.credentials)
