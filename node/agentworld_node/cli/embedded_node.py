"""Process setup for ``observe`` and ``show``, which run a node inside the CLI process."""

from __future__ import annotations

import asyncio
import signal

from agentworld_client.util.os_errors import LoopErrorHandler, raise_open_file_limit
from agentworld_node.cli.foreground import configure_logging
from agentworld_node.cli.options import NODE_DATA

OPTION_BY_FIELD = {"genesis_file": "--genesis-file", "http_port": "--port", "data_folder": NODE_DATA[0]}
"""What the fields of a node's configuration are called here."""


def prepare_node_process() -> None:
    configure_logging("warning")
    raise_open_file_limit()
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(LoopErrorHandler().handle)
    if (task := asyncio.current_task()) is not None:
        # Not by way of SIGINT, which shells let background jobs ignore.
        loop.add_signal_handler(signal.SIGTERM, task.cancel)
