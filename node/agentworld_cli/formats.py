"""Output formats, and plain-text and JSON output.

Every command imports this module. Tables are in ``output``, which is slower to import because it needs rich.
"""

from __future__ import annotations

import json
import sys
from enum import StrEnum
from typing import Any

from agentworld_core.terminal import visible


class Output(StrEnum):
    """The values of the ``--output`` option."""

    table = "table"
    json = "json"


def print_json(value: Any) -> None:
    """Print a value as one line of JSON on standard output."""
    print_line(json.dumps(value, separators=(",", ":"), default=str))


def print_line(line: str) -> None:
    """Print a line on standard output with control characters escaped, and flush it."""
    sys.stdout.write(visible(line) + "\n")
    sys.stdout.flush()
