"""Process setup for ``observe`` and ``show``, which run a node inside the CLI process."""

from __future__ import annotations

import asyncio
import signal

from agentworld_cli.foreground import configure_logging
from agentworld_cli.options import NODE_DATA
from agentworld_util.os_errors import LoopErrorHandler, raise_open_file_limit

OPTION_BY_FIELD = {"genesis_file": "--genesis-file", "http_port": "--port", "data_folder": NODE_DATA}
"""The command-line option for each node configuration field, so that errors name the option that the user typed."""


def prepare_node_process() -> None:
    """Set up logging, the open-file limit and the event loop for a node, and cancel the current task on SIGTERM."""
    configure_logging("warning")
    raise_open_file_limit()
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(LoopErrorHandler().handle)
    if (task := asyncio.current_task()) is not None:
        # Cancel the task directly instead of raising SIGINT, which shells set to be ignored in background jobs.
        loop.add_signal_handler(signal.SIGTERM, task.cancel)
