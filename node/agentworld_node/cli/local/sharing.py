"""Requests to the supervisor to share a local world, for ``share`` and the ``--share`` option."""

from __future__ import annotations

import os
from pathlib import Path

from agentworld_node.cli.app import Answer
from agentworld_node.cli.output import console
from agentworld_node.cli.world_view import print_links
from agentworld_node.supervisor.client import ControlClient
from agentworld_node.supervisor.lockfile import running_supervisor
from agentworld_node.supervisor.share_links import ShareRequest

AT_VARIABLE = "AGENTWORLD_SHARE_AT"

RENEW_LINKS = "which the earlier link to play shows; to revoke it and get new links, run `agentworld share --renew`"
"""The end of a notice about secrets in a world that was shared without any."""


def default_share_request() -> ShareRequest:
    """Return the request that ``--share`` sends, which takes the address from AGENTWORLD_SHARE_AT."""
    return ShareRequest(at=os.environ.get(AT_VARIABLE, ""))


async def share_world(world_dir: Path, request: ShareRequest | None = None) -> Answer:
    """Send a share request to a running world's supervisor, and return the links as a command result."""
    supervisor = ControlClient(running_supervisor(world_dir))
    links = await supervisor.share(request or default_share_request())
    if not links:
        return Answer({"shared": links}, lambda: console.print("the world is not shared"))
    has_secrets = (await supervisor.world()).may_have_secrets
    return Answer({"shared": links}, lambda: print_links(links, has_secrets=has_secrets))
