"""The data that releases have stored. The tests of this directory open it with the current code.

``make-release`` records a release. Commit 9143ebe9 has the scripts that have recorded the data up to 0.6.0.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from tests.archives import extract
from tests.integration.worlds import output_of

RELEASE = Path(__file__).parent / "release-1"
"""The files of commit 3de7398, which wrote data directory format 1."""
RELEASE_2 = Path(__file__).parent / "release-2"
"""The files of commit 25bdcd97, which wrote data directory format 2."""
RELEASE_3 = Path(__file__).parent / "release-3"
"""The files of commit 2b9dc5dc, version 0.2.0, which added protocol version 4, WorldModules and tokens."""
RELEASE_4 = Path(__file__).parent / "release-4"
"""The files of commit 83aa0d45, version 0.3.0, which added protocol version 5, AgentKeys and tickets."""
RELEASE_5 = Path(__file__).parent / "release-5"
"""The files of commit d09390d0, version 0.4.0, which added protocol version 6, bucket segments and studies."""
RELEASE_6 = Path(__file__).parent / "release-6"
"""The files of commit bb75b01a, version 0.5.0, which added protocol version 7, owners and sparse snapshots."""
RELEASE_7 = Path(__file__).parent / "release-7"
"""The files of commit 5276d2dc, version 0.6.0, which added the index of events and rows, and Secrets of patches."""
RELEASE_8 = Path(__file__).parent / "release-8"
"""The files of commit 9143ebe9, version 0.7.0, which added protocol version 8 and generated credentials by default."""
RELEASES = (RELEASE, RELEASE_2, RELEASE_3, RELEASE_4, RELEASE_5, RELEASE_6, RELEASE_7, RELEASE_8)


def since(oldest: Path) -> list[Any]:
    """Return a test parameter for each release from this one on."""
    return [pytest.param(directory, id=directory.name) for directory in RELEASES[RELEASES.index(oldest) :]]


@dataclass(frozen=True)
class ReleasedWorld:
    """A released version's world, running on the current code in the world directory ``folder``."""

    folder: Path
    gateway: str


@pytest.fixture(scope="session", params=RELEASES, ids=lambda directory: directory.name)
def release(request: pytest.FixtureRequest) -> Path:
    """Return the directory with the files of each release in turn."""
    return request.param


@pytest.fixture(scope="session")
def stopped(release: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The data directory of `agentworld up` as the release left it. Tests must not modify it."""
    place = tmp_path_factory.mktemp("stopped")
    extract(release / "world.tar.xz", place)
    return place / "world"


@pytest.fixture(scope="session")
def relic(stopped: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ReleasedWorld]:
    """Start a copy of the release's world with the current code."""
    folder = Path(shutil.copytree(stopped, tmp_path_factory.mktemp("relic") / "world", symlinks=True))
    with started(folder) as gateway:
        yield ReleasedWorld(folder, gateway)


def run_command(*words: object) -> str:
    """Run ``agentworld`` in a process of its own, assert that it succeeds, and return its output."""
    with ThreadPoolExecutor(1) as pool:  # the caller's thread may already run an event loop
        return pool.submit(asyncio.run, output_of(*map(str, words))).result()


@contextlib.contextmanager
def started(folder: Path, *options: str | Path) -> Iterator[str]:
    """Run the world in a world directory until the context exits, and yield the URL of its gateway."""
    try:
        run_command("up", "--data", folder, "--port", "0", "--detach", *options)
        yield json.loads((folder / "supervisor.json").read_text())["gateway"]
    finally:
        # An unpacked world is a copy, and its bucket may not be served.
        run_command("down", "--data", folder, "--skip-takeover")
