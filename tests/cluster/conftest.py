"""Helpers for testing the development cluster tool in hack/cluster."""

from __future__ import annotations

import os
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import pytest

from localcluster.local import Local
from localcluster.settings import DEFAULT_NAME, folders

REPOSITORY = Path(__file__).resolve().parents[2]
TOOL = REPOSITORY / "hack" / "cluster" / "cluster"


@dataclass(frozen=True)
class Tool:
    """The ``cluster`` command, bound to a cluster name and to extra environment variables."""

    name: str
    environment: dict[str, str]

    def start(self, *words: str) -> subprocess.Popen[str]:
        # The python3 on the PATH may be a version manager's shim, which takes longer to start than most commands run.
        command = [sys.executable, "-S", str(TOOL), "--name", self.name, *words]
        pipe = subprocess.PIPE
        return subprocess.Popen(command, env={**os.environ, **self.environment}, stdout=pipe, stderr=pipe, text=True)

    def try_run(self, *words: str) -> subprocess.CompletedProcess[str]:
        with self.start(*words) as process:
            output, errors = process.communicate()
        return subprocess.CompletedProcess(process.args, process.returncode, output, errors)

    def run(self, *words: str) -> str:
        """Run the command and return its standard output. If it fails, fail the test with all of its output."""
        done = self.try_run(*words)
        assert done.returncode == 0, f"{words}: {done.returncode}\n{done.stdout}\n{done.stderr}"
        return done.stdout


@pytest.fixture(scope="session")
def local_provider() -> None:
    """Skip the tests of the local provider on a machine that can only run kind."""
    if problems := Local(folders(DEFAULT_NAME)).missing_prerequisites():
        pytest.skip(f"{problems[0].partition(';')[0]}; run `make cluster` as root on Linux, with Go installed")
