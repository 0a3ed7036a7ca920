"""The way in which a command that runs in the pod of a protected node, through ``kubectl exec``, reaches that node."""

from __future__ import annotations

from pathlib import Path

from agentworld_cli.options import DEFAULT_GATEWAY
from agentworld_client.access.credentials import Endpoint, internal_credentials
from agentworld_core.access import ACCESS_FILE, AccessPolicy
from agentworld_core.manifests.access_spec import INTERNAL_PORT
from agentworld_core.text_input import parse_json
from agentworld_util.os_errors import system_refused

POD_ACCESS_FILE = Path("/etc/agentworld/access", ACCESS_FILE)
"""The file in which the pod of a protected node mounts the access policy."""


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
