"""The ``agentworld list`` command."""

from __future__ import annotations

from agentworld_node.cli.app import Answer, app, command
from agentworld_node.cli.local_worlds import local_worlds
from agentworld_node.cli.output import print_rows


@command(app, "list")
def list_worlds() -> Answer:
    """List the worlds that you have run on this machine, and whether each is running."""
    worlds = local_worlds()
    rows = [(item.name, "running" if item.running else "stopped", item.gateway, item.folder) for item in worlds]
    return Answer(
        [
            {"world": item.name, "running": item.running, "gateway": item.gateway, "data": str(item.folder)}
            for item in worlds
        ],
        lambda: print_rows(
            ["World", "State", "Gateway", "Data"],
            rows,
            empty="there are no worlds yet; create one with `agentworld up`",
        ),
    )
