"""One pip command installs a release's Python packages, even on platforms that its Rust extension does not support."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from agentworld_core import native

ROOT = Path(__file__).resolve().parents[2]


@pytest.fixture(scope="module")
def release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("release")
    environment = os.environ | {"VENV": sys.prefix}
    subprocess.run([ROOT / "hack" / "packages", folder], env=environment, check=True)
    # The dependencies are already installed, so we skip them.
    (folder / "node.lock").write_text("--no-index\n")
    return folder


@pytest.mark.parametrize("for_this_machine", [True, False])
def test_rust_extension_is_installed_only_on_a_matching_platform(
    release: Path, tmp_path: Path, for_this_machine: bool
) -> None:
    choice = [] if for_this_machine else ["--platform", "another", "--only-binary", ":all:"]
    command = [sys.executable, "-m", "pip", "install", "--no-deps", "--requirement", release / "requirements.txt"]
    subprocess.run([*command, "--target", tmp_path, *choice], check=True)
    assert (tmp_path / "agentworld_node").exists()
    assert (tmp_path / "agentworld_native").exists() == (for_this_machine and native.library is not None)
