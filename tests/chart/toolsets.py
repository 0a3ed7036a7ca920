"""Run a test once for each available version of kube-apiserver, etcd and helm."""

from __future__ import annotations

from collections.abc import Generator
from functools import cache
from typing import Any

import pytest

from localcluster import kubernetes_tools
from localcluster.kubernetes_tools import Toolset

find_toolsets = cache(kubernetes_tools.find_toolsets)


def toolset_parameters() -> list[Any]:
    """Return one fixture parameter per toolset. All but the first are long."""
    first, *others = find_toolsets()
    return [
        pytest.param(first, id=first.label),
        *(pytest.param(toolset, id=toolset.label, marks=pytest.mark.long) for toolset in others),
    ]


def require(toolset: Toolset, *names: str) -> Toolset:
    """Return the toolset, or skip the test if one of these programs is missing."""
    if missing := [name for name in names if name in toolset.missing]:
        pytest.skip(kubernetes_tools.describe_missing(missing))
    return toolset


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Give all skips of ``require`` one location, or the final summary would repeat the reason for every test.

    A conftest.py activates this hook by importing it.
    """
    report = yield
    if isinstance(report.longrepr, tuple) and "make kubernetes-tools" in report.longrepr[2]:
        report.longrepr = (__file__, require.__code__.co_firstlineno, report.longrepr[2])
    return report
