"""Fixtures of the end-to-end tests: a cluster with the operator installed, and a world that most tests share.

Set E2E_CLUSTER=NAME to use the cluster of that name and leave it running, which saves minutes while working on a test.
With E2E_INSTALLED=1 in addition, the tests use its operator as it is, and build no images.
"""

from __future__ import annotations

import os
from collections.abc import Iterator

import pytest

from tests.e2e.counter import COUNTER, create_counter_configmap
from tests.e2e.kube import Cluster, Namespace, RunningWorld, world

DEFAULT_NAME = "aw-e2e"


@pytest.fixture(scope="session")
def cluster() -> Iterator[Cluster]:
    kept_name = os.environ.get("E2E_CLUSTER")
    started = Cluster(kept_name or DEFAULT_NAME)
    if kept_name is None:
        started.tool("down", "--purge")  # a killed run may have left its worlds behind
    try:
        if kept_name is None or not os.environ.get("E2E_INSTALLED"):
            started.start()
        yield started
    finally:
        started.disconnect()
        if kept_name is None:
            started.tool("down", "--purge")


@pytest.fixture
def namespace(cluster: Cluster, request: pytest.FixtureRequest) -> Iterator[Namespace]:
    """A namespace that is deleted after the test.

    It is named after the first 50 characters of the test's name. These must be unique, because deletion is
    asynchronous.
    """
    name = "t-" + request.node.name.split("[")[0].removeprefix("test_").replace("_", "-")[:50].strip("-")
    created = Namespace(cluster, name)
    created.create()
    yield created
    cluster.kubectl("delete", "namespace", name, "--wait=false")


@pytest.fixture(scope="session")
def aurora(cluster: Cluster) -> RunningWorld:
    """A shared world with four validators and a genesis module. Tests must leave it healthy, with four validators.

    The module's ConfigMap is deleted as soon as the world is initialized, to show that nothing needs it afterwards.
    """
    namespace = Namespace(cluster, "aurora")
    namespace.create()
    create_counter_configmap(namespace)
    validators = {"replicas": 4}
    if cluster.provider == "kind":
        # kind's control plane requests almost a core. With two cores, the README's World would not fit beside this one.
        validators["template"] = {"resources": {"requests": {"cpu": "10m"}}}
    namespace.apply(world("aurora", validators=validators, genesis={"modules": [COUNTER]}))
    running = RunningWorld(namespace, "aurora")
    running.wait("it is initialized", lambda: namespace.is_true("aw", "aurora", "Initialized"))
    namespace.kubectl("delete", "configmap", "counter")
    running.wait_ready()
    return running
