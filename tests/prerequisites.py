"""Markers that skip a test when this machine lacks something. Each reason says how to enable the test."""

from __future__ import annotations

import shutil
import sys

import pytest

needs_nodejs = pytest.mark.skipif(
    shutil.which("node") is None,
    reason="Node.js 26 or newer is not on the PATH; install it",
)


def needs_linux(feature: str) -> pytest.MarkDecorator:
    """Return a marker for a test that uses a feature of Linux."""
    return pytest.mark.skipif(sys.platform != "linux", reason=f"uses {feature}; run `make test` on Linux")
