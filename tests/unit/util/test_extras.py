"""The install command suggested for missing packages uses the same source and environment as the installation."""

from __future__ import annotations

import json
import shlex
import sys
import tomllib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from syrupy.assertion import SnapshotAssertion

from agentworld_util.extras import libp2p_notice, need_extra

Advice = Callable[..., str]


@pytest.fixture
def advice(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Advice:
    """Return a function that gives the install advice in a fake environment, for a given direct_url.json."""
    environment = tmp_path / "venvs" / "agent-world"
    (environment / "bin").mkdir(parents=True)
    pip = environment / "bin" / "pip"
    pip.write_text("#!/bin/sh\n")
    pip.chmod(0o755)
    monkeypatch.setattr(sys, "prefix", str(environment))
    monkeypatch.setattr(sys, "executable", str(environment / "bin" / "python"))
    monkeypatch.setenv("PATH", str(pip.parent))

    def say(source: Any = None) -> str:
        package = environment / "agent_world-1.0.dist-info"
        package.mkdir()
        (package / "METADATA").write_text("Metadata-Version: 2.1\nName: agent-world\nVersion: 1.0\n")
        if source is not None:
            (package / "direct_url.json").write_text(json.dumps(source))
        monkeypatch.syspath_prepend(environment)
        with pytest.raises(SystemExit) as end:
            need_extra("node", "no_such_module")
        assert "no_such_module" in str(end.value)
        return str(end.value)

    return say


@pytest.mark.parametrize(
    ("source", "command"),
    [
        ({"url": "file:///src/agent-world", "dir_info": {}}, '"agent-world[node] @ file:///src/agent-world"'),
        ({"url": "file:///my%20src", "dir_info": {"editable": True}}, '--editable "/my src[node]"'),
        (
            {"url": "https://host/a.git", "vcs_info": {"vcs": "git", "requested_revision": "v1", "commit_id": "ab12"}},
            '"agent-world[node] @ git+https://host/a.git@ab12"',
        ),
        (
            {"url": "https://host/a.git", "vcs_info": {"vcs": "git", "commit_id": "ab12"}, "subdirectory": "worlds"},
            '"agent-world[node] @ git+https://host/a.git@ab12#subdirectory=worlds"',
        ),
        (
            {"url": "file:///agent_world-1.0-py3-none-any.whl", "archive_info": {}},
            '"agent-world[node] @ file:///agent_world-1.0-py3-none-any.whl"',
        ),
    ],
)
def test_extra_is_installed_from_the_original_source(source: Any, command: str, advice: Advice) -> None:
    assert advice(source).endswith(f": pip install {command}")


def test_advice_without_a_recorded_source_uses_a_checkout_and_not_an_index(
    advice: Advice, text_snapshot: SnapshotAssertion
) -> None:
    message = advice()
    assert message.endswith(': pip install ".[node]"')
    assert message == text_snapshot


def test_libp2p_advice_lists_its_dependencies_and_installs_it_with_no_deps(
    advice: Advice, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert libp2p_notice() == ""
    monkeypatch.setattr("agentworld_util.extras.find_spec", lambda name: None if name == "libp2p" else name)
    project = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text())["project"]
    _, itself, *imported = (text.partition(" ;")[0] for text in project["optional-dependencies"]["libp2p"])
    command = shlex.split(libp2p_notice().partition(": ")[2])
    assert command == ["pip", "install", *imported, "&&", "pip", "install", "--no-deps", itself]


def test_pipx_environment_gets_a_pipx_command(advice: Advice) -> None:
    Path(sys.prefix, "pipx_metadata.json").write_text("{}")
    assert advice().endswith(': pipx runpip agent-world install ".[node]"')


def test_python_m_pip_is_used_if_the_environments_pip_is_not_on_the_path(
    advice: Advice, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    assert advice().endswith(f': {sys.prefix}/bin/python -m pip install ".[node]"')


@pytest.mark.slow
def test_uv_environment_without_pip_gets_a_uv_command(advice: Advice, monkeypatch: pytest.MonkeyPatch) -> None:
    Path(sys.prefix, "bin", "pip").rename(Path(sys.prefix, "bin", "uv"))
    monkeypatch.setattr("agentworld_util.extras.find_spec", lambda name: None)
    assert advice().endswith(f': uv pip install --python {sys.prefix}/bin/python ".[node]"')
