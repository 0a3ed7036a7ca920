"""Configuration for all tests: markers and timeouts by directory, and reproducible randomness.

This file starts no servers or processes. The fixtures for each kind of test are in the `conftest.py` of its directory.
"""

from __future__ import annotations

import gc
import os
import random
import signal
from collections.abc import Callable, Iterator
from pathlib import Path

import hypothesis
import pytest

from agentworld_client.access.credentials import set_endpoint_finder

pytest_plugins = [
    "tests.times",  # first, because the next two import it
    "tests.long",
    "tests.passed_tests",
    "tests.text_snapshots",
]

TESTS = Path(__file__).parent

NEED_THE_USERS_CACHE = ("tests/cluster/", "tests/e2e/", "tests/install/", "tests/integration/test_bench.py")
"""These tests find the local cluster, or the caches of pip and Go, in the user's cache directory."""

# Settings of the developer's shell or of a CI service that change what commands do or print. They are removed before
# the tests are imported, because Typer and Rich read some of them at import time.
for _name in (
    *("AGENTWORLD_DATA", "AGENTWORLD_DEBUG", "AGENTWORLD_GATEWAY", "AGENTWORLD_SHARE_AT"),
    *("AGENTWORLD_CA_FILE", "AGENTWORLD_TOKEN", "AGENTWORLD_TOKEN_FILE"),
    *("COLUMNS", "FORCE_COLOR", "GITHUB_ACTIONS", "PY_COLORS", "PYTHONUNBUFFERED"),
    "KUBERNETES_SERVICE_HOST",  # In a pod, the operator would connect to the real API server instead of a test server.
):
    os.environ.pop(_name, None)

# A script's background job starts with SIGINT ignored. The processes that tests interrupt would inherit that.
if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# The timeout of a test in seconds, by directory. It ends a hang with a traceback and is not a performance check.
TIME_LIMITS = {
    "install": 1800,
    "integration": 1800,
    "compat": 900,
    "previous_release": 900,
    "simulation": 1200,
    "chart": 900,
    "cluster": 1800,
    "e2e": 3600,
}

hypothesis.settings.register_profile("local", deadline=None, print_blob=True)
# In CI and in `make test`, every run draws the same examples, so that a new failure is always caused by the change.
hypothesis.settings.register_profile("ci", deadline=None, print_blob=True, derandomize=True, database=None)
hypothesis.settings.load_profile("ci" if os.environ.get("CI") else "local")


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("simulation")
    group.addoption("--sim-seeds", type=int, default=20, metavar="N", help="simulate seeds 0 to N-1 (default: 20)")
    group.addoption("--sim-seed", type=int, default=None, metavar="SEED", help="simulate this seed only")
    group = parser.getgroup("determinism")
    group.addoption("--histories", type=int, metavar="N", help="compare seeds 0 to N-1")


@pytest.fixture(scope="session", autouse=True)
def no_worlds_of_ones_own(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Use a temporary data directory, so that commands do not find the developer's own worlds."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_DATA_HOME", str(tmp_path_factory.mktemp("share")))
        yield


@pytest.fixture(scope="module", autouse=True)
def no_modules_of_ones_own(request: pytest.FixtureRequest) -> Iterator[None]:
    """Keep compiled modules in build/cache, where all workers and stages find them, and out of the user's cache."""
    with pytest.MonkeyPatch.context() as patch:
        if not request.node.nodeid.startswith(NEED_THE_USERS_CACHE):
            patch.setenv("XDG_CACHE_HOME", str(TESTS.parent / "build/cache"))
        yield


@pytest.fixture(autouse=True)
def no_owner_access_left() -> Iterator[None]:
    """A command that runs in the test's process makes all its clients act as the owner of local worlds. Undo that."""
    yield
    set_endpoint_finder(None)


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Run each test that takes `sim_seed` once per seed. The seed becomes part of the test id."""
    if "sim_seed" in metafunc.fixturenames:
        only = metafunc.config.getoption("--sim-seed")
        metafunc.parametrize("sim_seed", range(metafunc.config.getoption("--sim-seeds")) if only is None else [only])


@pytest.fixture
def new_seed(request: pytest.FixtureRequest) -> int:
    """Draw another seed in every run, for a test that names its seed when it fails."""
    assert request.node.get_closest_marker("long"), "CI must not find an older fault by chance; mark the test as long"
    return random.SystemRandom().getrandbits(32)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """For `make test`, do not import the files that cannot have a quick test."""
    is_test_file = collection_path.match("test_*.py") and TESTS in collection_path.parents
    is_for_quick_tests = is_test_file and config.option.markexpr.startswith("quick and ")
    return True if is_for_quick_tests and b"mark.quick" not in collection_path.read_bytes() else None


gc.disable()


def pytest_collection_finish() -> None:
    """Freeze the objects created during collection and enable the garbage collector again.

    These objects live until the end of the run, so scanning them repeatedly would only waste time.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(10_000)
    gc.enable()


@pytest.hookimpl(tryfirst=True)  # before pytest selects by marker
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    kinds = {path: path.relative_to(TESTS).parts[0] for path in {item.path for item in items} if TESTS in path.parents}
    for item in items:
        kind = kinds.get(item.path, "")
        if item.get_closest_marker("long"):
            item.add_marker("slow")  # so that `make test` leaves out the long tests of a quick file
        if kind in TIME_LIMITS:
            item.add_marker(kind)
            if item.get_closest_marker("timeout") is None:
                item.add_marker(pytest.mark.timeout(TIME_LIMITS[kind]))


@pytest.fixture(params=["shortened", pytest.param("default", marks=pytest.mark.long)])
def shorten(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """Replace a delay like ``monkeypatch.setattr``. In `make long`, the test runs again with the default."""
    return monkeypatch.setattr if request.param == "shortened" else lambda *_: None
