"""The ``agentworld list`` command."""

from __future__ import annotations

from agentworld_cli.app import Answer, app, command
from agentworld_cli.local_worlds import local_worlds, project_of
from agentworld_cli.output import print_rows


@command(app, "list")
def list_worlds() -> Answer:
    """List the worlds that you have run on this machine, and whether each is running."""
    worlds = [(item, project_of(item.folder)) for item in local_worlds()]
    documents = [
        {
            "world": item.name,
            "running": item.running,
            "gateway": item.gateway,
            "data": str(item.folder),
            "project": project,
        }
        for item, project in worlds
    ]
    rows = [
        (item.name, "running" if item.running else "stopped", item.gateway, item.folder, project)
        for item, project in worlds
    ]
    headers = ["World", "State", "Gateway", "Data", "Project"]
    empty = "there are no worlds yet; create one with `agentworld up`"
    return Answer(documents, lambda: print_rows(headers, rows, empty=empty))
