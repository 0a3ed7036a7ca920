"""A pytest plugin that leaves out the tests that have passed in an earlier run: ``--skip-passed=RECORD``.

`make test-all` uses it to continue after `make test`. Markers alone could not do that: a quick test that was skipped in
the first run, for example for lack of Node.js, would then never run at all.

To continue after a `make test` of your own, run `make test-all SKIP_PASSED=build/test-times/test.tsv`.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.times import read_runs


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.getgroup("test times").addoption(
        "--skip-passed", type=Path, metavar="FILE", help="deselect the tests that have passed in this record of times"
    )


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    record = config.getoption("--skip-passed")
    # If `make test` could not even start, no test has passed.
    if record and record.exists():
        passed = {test_id for test_id, run in read_runs(record).items() if run.has_passed}
        config.hook.pytest_deselected(items=[item for item in items if item.nodeid in passed])
        items[:] = [item for item in items if item.nodeid not in passed]


def pytest_sessionfinish(session: pytest.Session) -> None:
    # All tests of a directory may have passed already.
    if session.config.getoption("--skip-passed") and session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
        session.exitstatus = pytest.ExitCode.OK
