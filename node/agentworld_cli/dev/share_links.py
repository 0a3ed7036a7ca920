"""Print the share links of a world once ``dev`` knows whether its rules have secrets."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace

from agentworld_cli.dev.session import POLL_SECONDS, WatchedFile
from agentworld_cli.local.sharing import RENEW_LINKS
from agentworld_cli.local_worlds import world_state_for_gateway
from agentworld_cli.output import console
from agentworld_cli.world_view import print_links


async def watch_share_links(gateway: str, sources: Sequence[WatchedFile], *, should_print: bool) -> None:
    """Print the links after the first builds, and warn if a save adds secrets to a shared world, until cancelled."""
    had_secrets = None
    while True:
        await asyncio.sleep(POLL_SECONDS)
        has_secrets = any(source.may_have_secrets for source in sources)
        if has_secrets == had_secrets or not all(source.was_tried for source in sources):
            continue
        state = await world_state_for_gateway(gateway)
        if state is None:
            continue
        if had_secrets is None and should_print:
            print_links(replace(state, may_have_secrets=has_secrets or state.may_have_secrets))
        elif state.shared and has_secrets and had_secrets is False:
            console.print(f"the rules now have secrets, {RENEW_LINKS}", style="yellow", markup=False)
        had_secrets = has_secrets
