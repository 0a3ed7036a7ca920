"""Give a command without ``--gateway`` the gateway of the project in the current directory."""

from __future__ import annotations

from typing import Any

from agentworld_cli.local_worlds import project_world
from agentworld_client.projects import choose_gateway

OTHER_SOURCES = {
    "audit verify": ("file",),
    "directory restore": (),  # it copies from its source to the gateway
    "fork": ("source", "bucket"),
    "types": ("files",),
}
"""The parameters with which a command does not use its gateway. The default is ``source`` and ``node``."""


def use_project_gateway(context: Any) -> str:
    """Replace the default gateway in a command's parsed options, and return a notice for the user, or ""."""
    option = "gateways" if "gateways" in context.params else "gateway"
    if not context.params[option] or context.get_parameter_source(option).name != "DEFAULT":
        return ""
    command = context.command_path.removeprefix(context.find_root().command_path).strip()
    if any(context.params.get(name) for name in OTHER_SOURCES.get(command, ("source", "node"))):
        return ""
    if command == "debug" and (world := project_world()) and not world.running:
        return ""  # it reads the data directory of a stopped world
    url, notice = choose_gateway()
    context.params[option] = [url] if option == "gateways" else url
    return notice
