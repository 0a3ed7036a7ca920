"""Helm and a real API server for the tests of this directory, in each available version."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from localcluster.kubernetes_tools import Toolset
from tests.chart.api_server import ApiServer, api_server, install_definitions
from tests.chart.helm import Helm, Render
from tests.chart.toolsets import pytest_runtest_makereport, require, toolset_parameters  # noqa: F401 - a pytest hook


@pytest.fixture(scope="session", params=toolset_parameters())
def toolset(request: pytest.FixtureRequest) -> Toolset:
    return request.param


@pytest.fixture
def helm(toolset: Toolset) -> Helm:
    return Helm(require(toolset, "helm").path("helm"))


@pytest.fixture
def render(helm: Helm) -> Render:
    return helm.render


@pytest.fixture(scope="session")
def api(toolset: Toolset, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ApiServer]:
    """An API server with our CRDs, which starts once for each version.

    Its Services have only IPv6 addresses. The servers of tests/integration/kube have only IPv4.
    """
    require(toolset, "kube-apiserver", "etcd")
    options = ("--service-cluster-ip-range=fd97::/112", "--advertise-address=::1")
    with api_server(toolset, tmp_path_factory.mktemp("api-server"), *options) as server:
        install_definitions(server)
        yield server
