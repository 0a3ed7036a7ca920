"""The source of earlier releases, from the git history."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tests.archives import extract

PREVIOUS_RELEASE = "9143ebe9"
"""The commit of 0.7.0."""
PREVIOUS_PROTOCOL_VERSION = 8


def extract_release(commit: str, directory: Path, *paths: str) -> None:
    """Extract the files of a commit, or only these paths. Skip the test if the history lacks that commit."""
    command = ["git", "archive", commit, *paths]
    packed = subprocess.run(command, cwd=Path(__file__).parents[1], capture_output=True, check=False)
    if packed.returncode:
        pytest.skip(f"this copy of the repository lacks commit {commit}; run `git fetch --unshallow`")
    extract(packed.stdout, directory)
