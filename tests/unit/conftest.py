"""What unit tests of several packages share."""

import asyncio
import fcntl
import os
import socket
from collections.abc import Iterator

import pytest

from tests.unit.virtual import VirtualLoop


# These patches end with each module, because the same process may continue with tests from other directories.
@pytest.fixture(scope="module", autouse=True)
def no_waiting_for_the_disk() -> Iterator[None]:
    """What must be durable is tested on disks that crash (``CrashDisk``); the one of this machine shows nothing."""
    with pytest.MonkeyPatch.context() as patch:
        for name in ("fsync", "fdatasync"):
            patch.setattr(os, name, lambda _descriptor: None, raising=False)
        patch.delattr(fcntl, "F_FULLFSYNC", raising=False)
        yield


@pytest.fixture(scope="module", autouse=True)
def no_modules_of_ones_own(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Compiled modules are kept in the cache of the user. Tests of clusters need theirs, which holds the binaries."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_CACHE_HOME", str(tmp_path_factory.getbasetemp() / "cache"))
        yield


@pytest.fixture
def silent_address() -> Iterator[str]:
    """``host:port`` of a socket of this test that never listens, so that every connection to it is refused."""
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{silent.getsockname()[1]}"


def pytest_asyncio_loop_factories(item: pytest.Item) -> dict[str, type[asyncio.AbstractEventLoop]]:
    """In nearly all tests, waiting costs no time and a busy machine makes nothing late."""
    return {"loop": asyncio.SelectorEventLoop if item.get_closest_marker("real_time") else VirtualLoop}
