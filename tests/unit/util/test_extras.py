"""The install command suggested for missing packages targets the environment of the running Python."""

import shlex
import sys
import tomllib
from pathlib import Path

import pytest

from agentworld_util.extras import libp2p_notice, need_extra

PYTHON = "/my tools/bin/python"
INSTALL = ["&&", PYTHON, "-m", "pip", "install"]


@pytest.fixture(autouse=True)
def python(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "executable", PYTHON)


def test_an_extra_is_installed_from_a_checkout_and_not_from_an_index():
    need_extra("node", "json")
    with pytest.raises(SystemExit) as end:
        need_extra("node", "json", "no_such_module")
    message, _, command = str(end.value).rpartition(": ")
    assert message.endswith("not installed (no_such_module); install them from a checkout of agent-world")
    assert shlex.split(command) == [PYTHON, "-m", "ensurepip", *INSTALL, ".[node]"]


def test_libp2p_advice_lists_its_dependencies_and_installs_it_with_no_deps(monkeypatch):
    assert libp2p_notice() == ""
    monkeypatch.setattr("agentworld_util.extras.find_spec", lambda name: None if name == "libp2p" else name)
    project = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text())
    _, *imported = project["project"]["optional-dependencies"]["libp2p"]
    (itself,) = project["dependency-groups"]["libp2p"]
    command = shlex.split(libp2p_notice().partition(": ")[2])
    assert command == [PYTHON, "-m", "ensurepip", *INSTALL, *imported, *INSTALL, "--no-deps", itself]
