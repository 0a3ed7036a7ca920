"""The outermost error handler of the command line, which prints any exception as one line."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable

from agentworld_cli.formats import Output
from agentworld_core.errors import AgentWorldError


def guarded(run: Callable[[], object]) -> None:
    """Call ``run``; if it raises an exception, print it as one line and exit with code 1.

    If AGENTWORLD_DEBUG is set, the exception propagates with its traceback.
    """
    try:
        try:
            run()
        finally:
            _flush_output()
    except BrokenPipeError:
        sys.exit(1)  # The process that reads our output has exited.
    except Exception as error:
        if os.environ.get("AGENTWORLD_DEBUG"):
            raise
        from agentworld_cli.output import print_error
        from agentworld_util.os_errors import system_refused

        unexpected = AgentWorldError(
            f"unexpected {type(error).__name__}: {error}", remedy="set AGENTWORLD_DEBUG=1 to see the traceback"
        )
        if isinstance(error, OSError):
            cwd_is_missing = isinstance(error, FileNotFoundError) and error.filename is None
            unexpected = system_refused(error, "the current directory may have been deleted" if cwd_is_missing else "")

        print_error(unexpected, Output.table)
        sys.exit(1)


def _flush_output() -> None:
    """Write the buffered output, or discard it and raise OSError.

    Output that stayed in the buffer would fail again at exit, where Python prints a traceback and exits with 120.
    """
    try:
        sys.stdout.flush()
    except OSError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        raise
