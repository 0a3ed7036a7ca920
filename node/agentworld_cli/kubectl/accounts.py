"""The logs in which ``kubectl agentworld accounts`` looks for accounts."""

from __future__ import annotations

from collections.abc import Iterator

from agentworld_cli.kubectl.runner import Kubectl
from agentworld_cli.output import errors
from agentworld_core.errors import AgentWorldError


def read_node_logs(kubectl: Kubectl, selector: str) -> Iterator[str]:
    """Yield the log lines of the selected pods, also from before their last restart. Warn of each unreadable log."""
    for pod in kubectl.read("pods", selector)["items"]:
        name, containers = pod["metadata"]["name"], pod.get("status", {}).get("containerStatuses", ())
        has_restarted = any(row["name"] == "node" and row.get("restartCount") for row in containers)
        for previous in ("true", "false") if has_restarted else ("false",):
            options = ("--container=node", f"--previous={previous}", "--request-timeout=60s")
            try:
                yield from kubectl.run("logs", f"pod/{name}", *options).splitlines()
            except AgentWorldError as error:
                errors.print(f"warning: the accounts in a log of {name} are missing: {error}", markup=False)
