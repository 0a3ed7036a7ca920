"""Measure work by counting executed lines of Python, which gives the same result on a slow or busy machine."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any


def count_lines(function: Callable[[], object]) -> int:
    """Call a function and return how many lines of Python this thread executed meanwhile."""
    lines = 0

    def trace(_frame: Any, event: str, _argument: Any) -> Any:
        nonlocal lines
        if event == "line":
            lines += 1
        return trace

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        function()
    finally:
        sys.settrace(previous)
    return lines
