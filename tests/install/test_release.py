"""One pip command installs a release's Python package."""

import os
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def test_requirements_of_a_release_install_its_wheel(tmp_path):
    release, target = tmp_path / "release", tmp_path / "target"
    subprocess.run([ROOT / "hack/packages", release], env=os.environ | {"VENV": sys.prefix}, check=True)
    # The dependencies are already installed, so we skip them.
    (release / "node.lock").write_text("--no-index\n")
    command = [sys.executable, "-m", "pip", "install", "--no-deps", "--requirement", release / "requirements.txt"]
    subprocess.run([*command, "--target", target], check=True)
    assert (target / "agentworld_node").exists()
