"""An optimized build of the images' Python, from conda-forge, with the dependencies of a node.

The Python of the development environment is the oldest supported one, and may be built without optimizations.
"""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path

from tests.bench.report import ROOT

TIMEOUT_SECONDS = 900


def read_image_python_version() -> str:
    found = re.search(r"(?m)^ARG BASE=\S*python:(\d+\.\d+)", (ROOT / "Dockerfile").read_text(encoding="utf-8"))
    if not found:
        raise ValueError("the Dockerfile has no line `ARG BASE=python:VERSION`; update read_image_python_version")
    return found[1]


def prepare_python(version: str) -> Path:
    """Return an interpreter that imports this checkout. The first call installs it."""
    prefix = ROOT / f"build/peers/python-{version}"
    python = prefix / "bin/python"
    if not python.exists():
        if shutil.which("micromamba") is None:
            raise FileNotFoundError(f"Python {version} comes from conda-forge; install micromamba, and run this again")
        channel = ["--override-channels", "--channel", "conda-forge"]
        _run("micromamba", "create", "--yes", "--quiet", "--prefix", prefix, *channel, f"python={version}", "pip")
    install = [python, "-m", "pip", "install", "--quiet", "--no-deps", "--root-user-action=ignore"]
    _run(*install, "--require-hashes", "-r", "requirements/build.lock", "-r", "requirements/node.lock")
    _run(*install, "--no-build-isolation", "--editable", ".")
    return python


def _run(*command: str | Path) -> None:
    subprocess.run(command, cwd=ROOT, stdin=subprocess.DEVNULL, check=True, timeout=TIMEOUT_SECONDS)
