"""The pytest plugin that runs among the previous release's tests. It selects a part, and applies the allowed failures.

It can import nothing from our ``tests``, because that name belongs to the release's package there.
"""

from __future__ import annotations

import importlib
import importlib.util
import sys
import tomllib
from collections.abc import Generator
from pathlib import Path

import pytest

MOVED = {
    "agentworld_node.cli": "agentworld_cli",
    "agentworld_node.supervisor": "agentworld_supervisor",
    "agentworld_node.ledger.kept_snapshots": "agentworld_node.snapshots.kept",
    "agentworld_node.sync.snapshot_builder": "agentworld_node.snapshots.replay",
    "agentworld_node.backup.snapshot_rebuild": "agentworld_node.snapshots.replay",
    "agentworld_node.sync.snapshot_finder": "agentworld_node.snapshots.finder",
    "agentworld_node.backup.snapshot_upload": "agentworld_node.snapshots.upload",
    "agentworld_node.sync.past_states": "agentworld_node.snapshots.past_states",
    "agentworld_node.sync.snapshot_recovery": "agentworld_node.snapshots.recovery",
}
"""Private modules and packages that the tests of a release import under an old name."""
ALLOWED = pytest.StashKey[dict[str, str]]()


class MovedModules:
    """An import hook that returns the same module for an old name, so that patches of it take effect."""

    def find_spec(self, name, path, target=None):
        for old, new in MOVED.items():
            if name == old or name.startswith(f"{old}."):
                return importlib.util.spec_from_loader(name, self, origin=new + name[len(old) :], is_package=True)
        return None

    def create_module(self, spec):
        return None

    def exec_module(self, module):
        sys.modules[module.__name__] = importlib.import_module(module.__spec__.origin)


sys.meta_path.insert(0, MovedModules())


def pytest_sessionstart() -> None:
    """Give the private functions that have moved their old places back."""
    from agentworld_cli.commands import down
    from agentworld_node.node import Node
    from agentworld_sandbox import dialect, rewrites
    from agentworld_supervisor.final_backup import describe_missing

    down._incomplete_backup_warning = describe_missing
    dialect.adapt, dialect.parse_adapted = rewrites.adapt, rewrites.parse_adapted
    Node.not_ready = lambda node: node.health.not_ready()
    Node.availability = property(lambda node: node.health.availability)


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("previous release")
    group.addoption("--allowed-failures", type=Path, metavar="FILE")
    group.addoption("--part", default="all", help="ci for the quick tests and --whole-in-ci, or rest for the others")
    group.addoption("--whole-in-ci", action="append", default=[], metavar="PATH")
    group.addoption("--all-public-files", action="store_true", help="each allowed failure must name a collected test")


def read_allowed_failures(path: Path) -> dict[str, str]:
    """Return the reason for each test that must fail."""
    try:
        entries = tomllib.loads(path.read_text(encoding="utf-8"))
    except tomllib.TOMLDecodeError as error:
        raise pytest.UsageError(f"{path}: {error}; follow the example at its top") from None
    allowed = {}
    for test, entry in entries.items():
        match list(entry.items()) if isinstance(entry, dict) else None:
            case [("corrected" | "private" as kind, str(reason))] if reason.strip():
                allowed[test] = f"{kind}: {reason}"
            case _:
                raise pytest.UsageError(f"{path}: {test} needs exactly one text, either `corrected` or `private`")
    return allowed


def pytest_configure(config: pytest.Config) -> None:
    path = config.getoption("--allowed-failures")
    config.stash[ALLOWED] = read_allowed_failures(path) if path else {}


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, pytest.CollectReport, object]:
    """Apply an entry that names a file, which must then fail to import."""
    report = yield
    reason = collector.config.stash[ALLOWED].get(collector.nodeid)
    if reason and isinstance(collector, pytest.Module):
        if report.failed:
            report.outcome, report.longrepr = "skipped", (str(collector.path), 1, f"cannot be imported; {reason}")
        else:
            report.outcome, report.longrepr = "failed", "the file can be imported; remove it from the allowed failures"
    return report


def is_in_ci(item: pytest.Item) -> bool:
    is_whole = item.nodeid.startswith(tuple(item.config.getoption("--whole-in-ci")))
    return is_whole or item.get_closest_marker("quick") is not None


# The wrapper sees all tests before -k and -m remove any, and selects after the release has added its default markers.
@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> Generator[None]:
    allowed = config.stash[ALLOWED]
    unused = allowed.keys() - set(config.args)
    for item in items:
        for name in {item.nodeid, item.nodeid.partition("[")[0]} & allowed.keys():
            item.add_marker(pytest.mark.xfail(reason=allowed[name], strict=True))
            if not item.get_closest_marker("long"):
                unused.discard(name)
    if unused and config.getoption("--all-public-files"):
        # An exception would end a worker of pytest-xdist, which would not show the message.
        message = f"the allowed failure {min(unused)} names no test that runs; correct or remove it"
        config.hook.pytest_collectreport(report=pytest.CollectReport(min(unused), "failed", message, []))
    yield
    if (part := config.getoption("--part")) != "all":
        config.hook.pytest_deselected(items=[item for item in items if is_in_ci(item) != (part == "ci")])
        items[:] = [item for item in items if is_in_ci(item) == (part == "ci")]
