"""Print the help of a subcommand without importing it, which takes up to a second.

hack/generate-docs records how each command writes its help, as a list of calls of click's formatter. Replaying these
calls gives the same text as the command itself, wrapped for the current terminal.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

HELP_OPTIONS = ("-h", "--help")
MAX_WIDTH = 120
CONTEXT_SETTINGS: dict[str, Any] = {"help_option_names": [*HELP_OPTIONS], "max_content_width": MAX_WIDTH}
RECORDINGS = Path(__file__).with_suffix(".json")


def find_help(program: str, words: Sequence[str]) -> str | None:
    """Return the help that a command line asks for, or None unless it has only command names and a help option."""
    if not words or words[-1] not in HELP_OPTIONS:
        return None
    calls = json.loads(RECORDINGS.read_bytes()).get(" ".join([program, *words[:-1]]))
    if calls is None:
        return None
    import typer  # `--version` does not need it
    from typer.core import TyperCommand

    formatter = typer.Context(TyperCommand(program), **CONTEXT_SETTINGS).make_formatter()
    for method, *arguments in calls:
        if method == "write_dl":
            formatter.write_dl([tuple(row) for row in arguments[0]])  # JSON has no tuples
        else:
            getattr(formatter, method)(*arguments)
    return formatter.getvalue().rstrip("\n")
