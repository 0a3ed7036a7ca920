"""Upgrade the chart from a release without WorldModules, while a World is under load."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.archives import extract
from tests.e2e.kube import (
    IMAGES,
    REGISTRY,
    REPOSITORY,
    SYSTEM,
    VERSION,
    Cluster,
    Namespace,
    mirrored,
    own_container,
    world,
)
from tests.e2e.test_faults import checked_traffic
from tests.e2e.test_roll import uids, wait_rolled
from tests.e2e.town import Town

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

RELEASE = "25bdcd97"


@pytest.fixture
def release(tmp_path: Path) -> Path:
    """A checkout of the release, whose images build without the optional Rust extension to save minutes."""
    packed = subprocess.run(["git", "archive", RELEASE], cwd=REPOSITORY, capture_output=True, check=False)
    if packed.returncode:
        pytest.skip(f"this copy of the repository lacks commit {RELEASE}; run `git fetch --unshallow`")
    extract(packed.stdout, tmp_path / "release")
    dockerfile = tmp_path / "release/Dockerfile"
    dockerfile.write_bytes(dockerfile.read_bytes().replace(b"ARG NATIVE=yes", b"ARG NATIVE="))
    return dockerfile.parent


@pytest.fixture
def old_cluster(cluster: Cluster, release: Path) -> Iterator[Cluster]:
    """A second cluster with the release's chart, which would downgrade the Worlds of other tests on the shared one."""
    old = Cluster(f"{cluster.name}-old")
    subprocess.run([release / "hack/cluster/cluster", "image", "--tag", RELEASE, *IMAGES], check=True)
    old.tool("down", "--purge")
    try:
        old.tool("up")
        old.load_mirrored(*IMAGES.values(), *(image.replace(VERSION, RELEASE) for image in IMAGES.values()))
        old.make_untidy()
        values = f"global.imageRegistry={REGISTRY},image.tag={RELEASE},node.image.tag={RELEASE}"
        chart = str(release / "charts/agent-world")
        old.tool("helm", "install", "agent-world", chart, "-n", SYSTEM, "--create-namespace", "--set", values)
        old.wait_operator()
        yield old
    finally:
        old.tool("down", "--purge")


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
        town.edit("gitops/world.yaml", "replicas: 1", "replicas: 4")
        town.wait_module()
        assert town.harvest("first") == 1
    town.verify_replay()
