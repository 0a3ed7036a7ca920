"""Start the nodes of a local world, and a supervisor in the background, without importing the product again."""

from __future__ import annotations

import os
import shlex
from collections.abc import Sequence

from agentworld_node.util.parent import PARENT_VARIABLE
from agentworld_util.forks import ForkedProcess, ForkServer

ENTRY_POINT = "agentworld_node"

NODE_MODULES = (
    "uvloop",
    "agentworld_cli.foreground",
    "agentworld_node.node",
    "agentworld_node.place",
    "agentworld_node.api.port_record",
    "agentworld_node.api.server",
    "agentworld_node.api.startup_server",
    "agentworld_node.snapshots.recovery",
    "agentworld_sandbox",
)
"""The modules that every node imports. None may start a thread, draw a random value or inspect the streams."""

FORK_SERVER = ForkServer(NODE_MODULES)
"""The server of this process. The commands ``up`` and ``dev`` create it before they read a manifest or a key."""


def launch_node(node_id: str, arguments: Sequence[str], *, output: int) -> ForkedProcess:
    """Start ``agentworld`` with the arguments of a node, and its output on the descriptor ``output``.

    In its own session, the node does not receive Ctrl-C; only the supervisor does. If the supervisor is killed, the
    fork server exits, and the node stops when it notices that its parent is gone.
    """
    with open(os.devnull, "rb") as no_input:
        return FORK_SERVER.start(
            ENTRY_POINT,
            arguments,
            # The ID comes first, because the title is cut to the size of the original arguments and environment.
            title=f"agentworld {node_id}: {shlex.join(arguments)}",
            streams=(no_input.fileno(), output, output),
            environment=os.environ,
            new_session=True,
            parent_variable=PARENT_VARIABLE,
        )


def launch_supervisor(arguments: Sequence[str], *, standard_input: int, output: int) -> ForkedProcess:
    """Start ``agentworld`` with the arguments of a supervisor, in a session of its own. It outlives this process."""
    return FORK_SERVER.start(
        ENTRY_POINT,
        arguments,
        title=shlex.join(["agentworld", *arguments]),
        streams=(standard_input, output, output),
        environment=os.environ,
        new_session=True,
    )
