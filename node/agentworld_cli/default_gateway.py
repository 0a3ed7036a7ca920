"""Give a command without ``--gateway`` the gateway of the project in the current directory."""

from __future__ import annotations

from typing import Any

from agentworld_client.access.projects import choose_gateway


def use_project_gateway(context: Any) -> str:
    """Replace the default gateway in a command's parsed options, and return a notice for the user, or ""."""
    option = "gateways" if "gateways" in context.params else "gateway"
    if not context.params[option] or context.get_parameter_source(option).name != "DEFAULT":
        return ""
    skips_gateway = context.obj  # the command has declared it with ``app.command``
    if skips_gateway(context.params):
        return ""
    url, notice = choose_gateway()
    context.params[option] = [url] if option == "gateways" else url
    return notice
