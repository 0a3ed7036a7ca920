"""The choice of how a command reaches a protected world on this machine: as its owner, or as a client.

A user who can read the world directory already controls the world. Commands therefore need no token, and send their
requests to the nodes' internal ports. They still show and accept the client address, so that their output stays useful
to other clients. With a token in the environment or with ``--gateway``, a command is an ordinary client of its gateway
instead. The token goes to no other address, so the command reaches any other local node as the owner.
"""

from __future__ import annotations

import functools
import time
from pathlib import Path
from typing import Any

from agentworld_cli.local_worlds import candidate_dirs, local_worlds, loopback_port, node_dir_for_port
from agentworld_cli.options import DEFAULT_GATEWAY, gateway_of
from agentworld_client.access.credential_lookup import has_token_variable
from agentworld_client.access.credentials import Endpoint, internal_credentials, set_endpoint_finder
from agentworld_client.access.token_scope import environment_gateway, is_gateway
from agentworld_core.access import ACCESS_FILE, AccessPolicy
from agentworld_core.manifests.access_spec import INTERNAL_PORT
from agentworld_core.text_input import parse_json
from agentworld_supervisor.endpoints import INTERNAL_KEY_FILE, find_endpoint
from agentworld_util.os_errors import system_refused

LOOKUP_SECONDS = 0.25
"""How long the result of a lookup is reused. A node needs longer than this to restart with or without protection."""
POD_ACCESS_FILE = Path("/etc/agentworld/access", ACCESS_FILE)
"""The file in which the pod of a protected node mounts the access policy."""


def choose_access(context: Any) -> None:
    """Decide from a command's parsed options and the environment whether it acts as the owner of local worlds."""
    option = "gateways" if "gateways" in context.params else "gateway"
    source = getattr(context.get_parameter_source(option), "name", "")
    if not has_token_variable():
        is_owner = source != "COMMANDLINE" or bool(context.params.get("node"))
        set_endpoint_finder(find_owner_endpoint if is_owner else None)
        return
    is_default = source == "DEFAULT" and context.params[option] in (DEFAULT_GATEWAY, [DEFAULT_GATEWAY])
    if is_default and (url := _default_gateway_with_tls()):
        context.params[option] = [url] if option == "gateways" else url
    gateway = gateway_of(context.params)
    finder = functools.partial(_find_other_endpoint, f"{gateway},{environment_gateway()}")
    set_endpoint_finder(finder if gateway else None)


def _find_other_endpoint(gateways: str, url: str) -> Endpoint | None:
    return None if is_gateway(url, gateways) else find_owner_endpoint(url)


def find_owner_endpoint(url: str) -> Endpoint | None:
    """Return the internal port of the local node whose client port is at ``url``, or None unless it is protected."""
    port = loopback_port(url)
    if port is None:
        return None
    return _find_protected_node(port, int(time.monotonic() / LOOKUP_SECONDS)) or find_pod_endpoint(url)


@functools.lru_cache(maxsize=64)
def _find_protected_node(port: int, _interval: int) -> Endpoint | None:
    for world_dir in candidate_dirs():
        node_dir = node_dir_for_port(port, world_dir) if (world_dir / INTERNAL_KEY_FILE).exists() else None
        if node_dir is None:
            continue
        from agentworld_supervisor.lockfile import is_running  # slow to import, and most worlds are open

        endpoint = find_endpoint(world_dir, node_dir.name, client_port=port)
        if endpoint.credentials.token and is_running(world_dir):
            return endpoint
    return None


def _default_gateway_with_tls() -> str:
    """Return the https:// form of the default gateway if a running local world serves it, or else an empty string."""
    url = DEFAULT_GATEWAY.replace("http:", "https:")
    return url if any(world.running and world.gateway == url for world in local_worlds()) else ""


def find_pod_endpoint(url: str) -> Endpoint | None:
    """Return the node's internal port in place of the default gateway, or None outside the pod of a protected node."""
    if url != DEFAULT_GATEWAY:
        return None
    try:
        data = POD_ACCESS_FILE.read_bytes()
    except (FileNotFoundError, NotADirectoryError, PermissionError):
        return None  # a user who may not read the file is an ordinary client
    except OSError as error:
        raise system_refused(error, "cannot read the node's access file") from error
    policy = AccessPolicy.from_dict(parse_json(data, field=str(POD_ACCESS_FILE)))
    return Endpoint(f"https://127.0.0.1:{INTERNAL_PORT}", internal_credentials(policy.key))
