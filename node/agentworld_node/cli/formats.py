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
    """The forms of output."""

    table = "table"
    json = "json"


def print_json(value: Any) -> None:
    """Prints one JSON document on one line of standard output."""
    print_line(json.dumps(value, separators=(",", ":"), default=str))


def print_line(line: str) -> None:
    """Prints a line on standard output at once."""
    sys.stdout.write(visible(line) + "\n")
    sys.stdout.flush()
