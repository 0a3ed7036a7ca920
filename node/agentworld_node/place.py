"""Keep a pod that a backup tool has restored from running with the settings of its original.

Such a pod starts before the operator has seen it, with all keys and with the original's instance ID. Its names may all
be the same in a second cluster, but its ServiceAccount has a new UID. The node finds that UID in a mounted token, so
an ordinary restart needs neither the operator nor the API server. The token's signature does not matter here.
"""

from __future__ import annotations

import asyncio
import base64
import json
import logging
import signal
from pathlib import Path

from agentworld_core.errors import InvalidField
from agentworld_core.planning.node_config import NodeConfig, Place
from agentworld_node.config_files import watch_settings
from agentworld_node.storage.startup_progress import StartupProgress

log = logging.getLogger(__name__)

POLL_SECONDS = 1.0
WAITING = (
    "waiting for the operator, because this pod is a copy and still has the settings of its original; see the"
    " conditions of the World"
)


async def wait_for_own_settings(config: NodeConfig, progress: StartupProgress) -> bool:
    """Wait until the node's settings are meant for the place where it runs. Return False after a SIGTERM.

    There is no timeout, because the adoption of a restored World may wait for an administrator.
    """
    settings, next_task = watch_settings(config), progress.description
    settings.reload()
    if _is_here(settings.content.place):
        return True
    loop, stopping = asyncio.get_running_loop(), asyncio.Event()
    loop.add_signal_handler(signal.SIGTERM, stopping.set)  # the first process of a container ignores it by default
    log.warning(WAITING)
    while not stopping.is_set() and not _is_here(settings.content.place):
        progress.report(WAITING)
        await asyncio.sleep(POLL_SECONDS)
        settings.reload()
    loop.remove_signal_handler(signal.SIGTERM)
    progress.report(next_task)
    return not stopping.is_set()


def _is_here(place: Place) -> bool:
    if not place.token_file:
        return True
    try:
        payload = Path(place.token_file).read_text().split(".")[1]
        claims = json.loads(base64.urlsafe_b64decode(f"{payload}=="))
        return claims["kubernetes.io"]["serviceaccount"]["uid"] in place.accounts
    except (OSError, ValueError, LookupError, TypeError) as error:
        message = f"cannot be read as a ServiceAccount token: {error}"
        raise InvalidField(
            message, field="place.tokenFile", value=place.token_file, remedy="restart the pod"
        ) from error
