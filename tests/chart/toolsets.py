"""Run a test once for each available version of kube-apiserver, etcd and helm."""

from __future__ import annotations

from functools import cache
from typing import Any

import pytest

from localcluster import kubernetes_tools
from localcluster.kubernetes_tools import Toolset

find_toolsets = cache(kubernetes_tools.find_toolsets)


def toolset_parameters(*first_marks: pytest.MarkDecorator) -> list[Any]:
    """Return one fixture parameter per toolset. The first has the given marks, and the second is slow."""
    first, *others = find_toolsets()
    return [
        pytest.param(first, id=first.label, marks=first_marks),
        *(pytest.param(toolset, id=toolset.label, marks=pytest.mark.slow) for toolset in others),
    ]


def require(toolset: Toolset, *names: str) -> Toolset:
    """Return the toolset, or skip the test if one of these programs is missing."""
    if missing := [name for name in names if name in toolset.missing]:
        pytest.skip(kubernetes_tools.describe_missing(missing))
    return toolset
