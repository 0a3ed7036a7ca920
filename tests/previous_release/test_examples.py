"""The examples of the previous release work with the current code, except those that breaks.toml lists."""

import shutil

import pytest

from tests.chart.api_server import api_server, install_definitions
from tests.chart.helm import Helm
from tests.chart.toolsets import find_toolsets, require
from tests.previous_release import command_lines, manifests, python_names
from tests.previous_release.sessions import SESSIONS
from tests.previous_release.terminal import open_terminal
from tests.previous_release.verdicts import judge, read_breaks

TOOLS = find_toolsets()[0]  # Found now, because the tests have another cache directory.


def check(examples, context=None):
    if faults := judge(examples, context, read_breaks()):
        pytest.fail("\n\n".join(faults), pytrace=False)


@pytest.mark.parametrize("name", SESSIONS)
def test_session_runs(name, tmp_path):
    for program in SESSIONS[name].needs:
        if not shutil.which(program):
            pytest.skip(f"{program} is not on the PATH; install it")
    with open_terminal(tmp_path, forks=SESSIONS[name].forks) as terminal:
        check(SESSIONS[name].steps, terminal)


def test_python_names_exist():
    check(python_names.list_examples())


def test_command_lines_parse():
    check(command_lines.list_examples())


def test_api_server_accepts_the_manifests(tmp_path):
    with api_server(require(TOOLS, "kube-apiserver", "etcd"), tmp_path) as api:
        install_definitions(api)
        check(manifests.list_resources(), api)


def test_chart_accepts_the_values():
    check(manifests.list_helm_values(), Helm(require(TOOLS, "helm").path("helm")))
