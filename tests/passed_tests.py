"""A pytest plugin that lets a second run leave out the tests that have passed in a first one.

`make test-all` uses it to continue after `make test`. Markers alone could not do that: a quick test that was skipped in
the first run, for example for lack of Node.js, would then never run at all.

To continue after a `make test` of your own, run `make test-all SKIP_PASSED=build/passed-tests.txt`.
"""

from __future__ import annotations

from pathlib import Path

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("passed tests")
    group.addoption("--record-passed", type=Path, metavar="FILE", help="write the ids of the passed tests to FILE")
    group.addoption("--skip-passed", type=Path, metavar="FILE", help="deselect the tests that FILE lists")


def pytest_configure(config: pytest.Config) -> None:
    # With pytest-xdist the controller receives the reports of all workers.
    if (path := config.getoption("--record-passed")) and not hasattr(config, "workerinput"):
        config.pluginmanager.register(Recorder(path))
    if path := config.getoption("--skip-passed"):
        config.pluginmanager.register(Deselector(path))


class Recorder:
    """Write the ids of the tests whose setup, call and teardown have all passed."""

    def __init__(self, path: Path):
        self._path = path
        self._passed: set[str] = set()
        path.parent.mkdir(parents=True, exist_ok=True)
        path.unlink(missing_ok=True)  # an interrupted run must not leave the results of an earlier one

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if not report.passed:
            self._passed.discard(report.nodeid)
        elif report.when == "call":
            self._passed.add(report.nodeid)

    def pytest_sessionfinish(self) -> None:
        self._path.write_text("".join(f"{test_id}\n" for test_id in sorted(self._passed)), encoding="utf-8")


class Deselector:
    """Deselect the tests that a ``Recorder`` has listed."""

    def __init__(self, path: Path):
        try:
            self._passed = set(path.read_text(encoding="utf-8").splitlines())
        except OSError as error:
            raise pytest.UsageError(f"--skip-passed: {error}; `make test` writes this file") from None

    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        passed = {item for item in items if item.nodeid in self._passed}
        config.hook.pytest_deselected(items=list(passed))
        items[:] = [item for item in items if item not in passed]

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        # All tests of a directory may have passed already.
        if session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
            session.exitstatus = pytest.ExitCode.OK
