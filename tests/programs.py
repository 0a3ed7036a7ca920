"""Programs such as Prometheus and Traefik, for the slow tests that run them.

Unless a program is on the PATH, the first test that needs it installs it into the cache directory, without root.
Prometheus and Traefik come from conda-forge, and promtool from the distribution's package, with `apt-get download`.
"""

from __future__ import annotations

import os
import subprocess

import pytest

from localcluster import kubernetes_tools

# With a small heap, a Go program spends much of its time collecting garbage.
GO_SETTINGS = {"GOGC": "400"}


def require_program(name: str) -> str:
    """Return the path of a program, which is installed on its first use.

    On a machine that cannot install it, the test is skipped, except in CI. A failed installation fails the test.
    """
    try:
        return str(kubernetes_tools.provide(name))
    except kubernetes_tools.NoInstallerError as error:
        if os.environ.get("CI"):
            raise
        pytest.skip(str(error))


def promtool(*words: str) -> None:
    """Run promtool and assert that it succeeds."""
    command = [require_program("promtool"), *words]
    result = subprocess.run(command, env=os.environ | GO_SETTINGS, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
