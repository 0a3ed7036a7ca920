"""A pytest plugin with which CI runs a third of the further parameter cases of slow tests, chosen by the commit.

The first case of every test function always runs, and so does every case that is not marked ``slow``. Only unit and
simulation tests rotate. Their cases are seeds and variants of one behavior, while a case elsewhere is often another
release, browser or version of Kubernetes.
"""

from __future__ import annotations

import zlib
from collections import Counter
from collections.abc import Generator

import pytest

SHARDS = 3
ROTATING = ("tests/unit/", "tests/simulation/")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.getgroup("rotation").addoption(
        "--rotate", metavar="COMMIT", help="of the further cases of slow tests, run only those for this commit hash"
    )


def shard_of(commit: str) -> int:
    """Return the shard for a commit hash. An abbreviation of seven or more digits gives the same one."""
    try:
        return int(commit[:7], 16) % SHARDS
    except ValueError:
        raise pytest.UsageError(f"--rotate needs a hash from `git rev-parse HEAD`, and got {commit!r}") from None


def find_omitted(items: list[pytest.Item], shard: int) -> set[pytest.Item]:
    """Return the cases that belong to other shards."""
    omitted, counts = set(), Counter[str]()
    for item in items:
        if not item.nodeid.startswith(ROTATING) or item.get_closest_marker("long"):
            continue
        # A test without and with the Rust extension counts as two functions, so that both always run.
        parameters = item.callspec.params if hasattr(item, "callspec") else {}
        function = item.nodeid.partition("[")[0] + parameters.get("with_and_without_native", "")
        position = counts[function]
        counts[function] += 1
        # The offset spreads the second cases of different functions over all shards.
        is_due = (position + zlib.crc32(function.encode())) % SHARDS == shard
        if position and item.get_closest_marker("slow") and not is_due:
            omitted.add(item)
    return omitted


# The wrapper sees all cases before -k, -m and --skip-passed remove any. A case's shard does not depend on them.
@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> Generator[None]:
    commit = config.getoption("--rotate")
    omitted = find_omitted(items, shard_of(commit)) if commit else set()
    yield
    if deselected := [item for item in items if item in omitted]:
        config.hook.pytest_deselected(items=deselected)
        items[:] = [item for item in items if item not in omitted]


def pytest_report_header(config: pytest.Config) -> str | None:
    commit = config.getoption("--rotate")
    return f"rotation: shard {shard_of(commit) + 1} of {SHARDS}, for commit {commit}" if commit else None
