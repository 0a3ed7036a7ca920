"""The choice of how a command reaches a world on this machine: as its owner, or as a client.

A user who can read the world directory already controls the world. Commands therefore need no token, and send their
requests to the nodes' internal ports. They still show and accept the client address, so that their output stays useful
to other clients.

With a token, a command is an ordinary client of its gateway instead. The token goes to no other address, so the command
reaches any other local node as the owner. In a world without the default token, ``--gateway`` also makes an ordinary
client, so that the owner can try the roles that the World has defined.
"""

from __future__ import annotations

import contextlib
import functools
import time
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from agentworld_cli.local_worlds import candidate_dirs, local_worlds
from agentworld_cli.options import DEFAULT_GATEWAY, gateway_of
from agentworld_client.access.credential_lookup import has_token_variable
from agentworld_client.access.credentials import Endpoint, internal_credentials, set_endpoint_finder
from agentworld_client.access.links import split_link
from agentworld_client.access.own_worlds import node_dir_for_port
from agentworld_client.access.projects import is_running
from agentworld_client.access.token_scope import environment_gateway, is_gateway
from agentworld_core.access import ACCESS_FILE, AccessPolicy
from agentworld_core.manifests.access_spec import INTERNAL_PORT
from agentworld_core.text_input import parse_json
from agentworld_supervisor.endpoints import find_endpoint, read_default_token
from agentworld_util.os_errors import system_refused

LOOKUP_SECONDS = 0.25
"""How long the result of a lookup is reused. A node needs longer than this to restart on another port."""
POD_ACCESS_FILE = Path("/etc/agentworld/access", ACCESS_FILE)
"""The file in which the pod of a node mounts the access policy."""
POD_SETTINGS_FILE = Path("/etc/agentworld/config/settings.json")


class _OwnNode(NamedTuple):
    endpoint: Endpoint
    default_token: str


def choose_access(context: Any) -> None:
    """Decide from a command's parsed options and the environment whether it acts as the owner of local worlds."""
    option = "gateways" if "gateways" in context.params else "gateway"
    source = getattr(context.get_parameter_source(option), "name", "")
    if not has_token_variable():
        given = context.params[option]
        if given:
            is_list = option == "gateways"
            context.params[option] = [*map(_without_own_token, given)] if is_list else _without_own_token(given)
        is_owner = source != "COMMANDLINE" or bool(context.params.get("node"))
        set_endpoint_finder(find_owner_endpoint if is_owner else find_default_endpoint)
        return
    is_default = source == "DEFAULT" and context.params[option] in (DEFAULT_GATEWAY, [DEFAULT_GATEWAY])
    if is_default and (url := _default_gateway_with_tls()):
        context.params[option] = [url] if option == "gateways" else url
    gateway = gateway_of(context.params)
    finder = functools.partial(_find_other_endpoint, f"{gateway},{environment_gateway()}")
    set_endpoint_finder(finder if gateway else None)


def _find_other_endpoint(gateways: str, url: str) -> Endpoint | None:
    return None if is_gateway(url, gateways) else find_owner_endpoint(url)


def _without_own_token(link: str) -> str:
    """Return the address in the link that ``up`` has printed, so that both give a command the same rights."""
    url, token = split_link(link)
    node = _find_own_node(url) if token else None
    return url.rstrip("/") if node is not None and token == node.default_token else link


def find_owner_endpoint(url: str) -> Endpoint | None:
    """Return the internal port of the local node whose client port is at ``url``, or None if there is no such node."""
    node = _find_own_node(url)
    return find_pod_endpoint(url) if node is None else node.endpoint


def find_default_endpoint(url: str) -> Endpoint | None:
    """Return the internal port of the local node at ``url`` if its world has the default token, or else None."""
    node = _find_own_node(url)
    return node.endpoint if node is not None and node.default_token else None


def _find_own_node(url: str) -> _OwnNode | None:
    with contextlib.suppress(ValueError):  # a client reports a malformed address when it connects
        parts = urlsplit(url)
        # Nodes listen only on 127.0.0.1. The same port of another loopback address may be forwarded to another world.
        if parts.hostname in ("127.0.0.1", "localhost") and parts.port:
            return _find_node_on_port(parts.port, int(time.monotonic() / LOOKUP_SECONDS))
    return None


@functools.lru_cache(maxsize=64)
def _find_node_on_port(port: int, _interval: int) -> _OwnNode | None:
    for world_dir in candidate_dirs():
        if (node_dir := node_dir_for_port(port, world_dir)) and is_running(world_dir):
            endpoint = find_endpoint(world_dir, node_dir.name, client_port=port)
            if endpoint.credentials.token:
                return _OwnNode(endpoint, read_default_token(world_dir))
    return None


def _default_gateway_with_tls() -> str:
    """Return the https:// form of the default gateway if a running local world serves it, or else an empty string."""
    url = DEFAULT_GATEWAY.replace("http:", "https:")
    return url if any(world.running and world.gateway == url for world in local_worlds()) else ""


def find_pod_endpoint(url: str) -> Endpoint | None:
    """Return the node's internal port in place of the default gateway, or None outside the pod of a node."""
    if url != DEFAULT_GATEWAY:
        return None
    try:
        data = POD_ACCESS_FILE.read_bytes()
    except FileNotFoundError, NotADirectoryError, PermissionError:
        return None  # a user who may not read the file is an ordinary client
    except OSError as error:
        raise system_refused(error, "cannot read the node's access file") from error
    policy = AccessPolicy.from_dict(parse_json(data, field=str(POD_ACCESS_FILE)))
    return Endpoint(f"https://127.0.0.1:{_read_pod_internal_port()}", internal_credentials(policy.key))


def _read_pod_internal_port() -> int:
    try:
        data = POD_SETTINGS_FILE.read_bytes()
    except FileNotFoundError:
        return INTERNAL_PORT  # the pod that fetches a genesis has no settings
    except OSError as error:
        raise system_refused(error, "cannot read the node's settings") from error
    # This module is slow to import, and most commands run outside a pod.
    from agentworld_core.planning.node_config import NodeSettings

    return NodeSettings.from_dict(parse_json(data, field=str(POD_SETTINGS_FILE))).network.internal_port
