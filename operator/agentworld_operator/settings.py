"""The operator's settings, which are read from environment variables."""

from __future__ import annotations

import json
import os
import platform
from collections.abc import Mapping
from typing import Any

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.ids import is_id
from agentworld_operator.plan.defaults import DEFAULTS_VARIABLE, NO_DEFAULTS, WorldDefaults, parse_defaults
from agentworld_operator.plan.identity_grants import GRANTS_VARIABLE, IdentityGrant, parse_grants
from agentworld_operator.plan.pod_base import USER_ID, Image
from agentworld_operator.plan.services import API_SERVER_PORTS
from agentworld_operator.resources.objects import digest_of, is_name

DEFAULT_IMAGE = Image(reference="agent-world/node:latest")
LOG_LEVELS = ("debug", "info", "warning", "error")


@dataclass(frozen=True, kw_only=True)
class Settings:
    """The operator's settings.

    ``namespaces`` are the namespaces to watch; an empty tuple means all. ``own_name`` identifies this operator in
    leader election; if it is empty, the host name and process ID are used. ``node_readers`` are the NetworkPolicyPeers
    that may read the validators' metrics.
    """

    namespaces: tuple[str, ...] = ()
    own_namespace: str = "default"
    own_name: str = ""
    lease_name: str = ""
    image: Image = DEFAULT_IMAGE
    world_defaults: WorldDefaults = NO_DEFAULTS
    api_server_ports: tuple[int, ...] = API_SERVER_PORTS
    api_server_to: tuple[Mapping[str, Any], ...] = ()
    """The addresses of the API server, as NetworkPolicyPeers. An empty tuple means any address."""
    object_store_ports: tuple[int, ...] | None = None
    """The ports on which the operator's own NetworkPolicy lets it reach buckets, or None if it has no policy."""
    object_store_to: tuple[Mapping[str, Any], ...] = ()
    """The addresses to which that policy limits these ports, as NetworkPolicyPeers. An empty tuple means any."""
    node_readers: tuple[Mapping[str, Any], ...] = ()
    identity_grants: tuple[IdentityGrant, ...] = ()
    log_level: str = "info"
    http_port: int = 8080
    workers: int = 4
    poll_seconds: float = 3.0
    """The interval at which the nodes of a World are polled during the first minute after a change."""
    quiet_poll_seconds: float = 20.0
    """The interval at which the nodes of any other World are polled."""
    relist_seconds: float = 180.0
    """The interval at which the custom resources are listed. Each World is reconciled after one or two of these."""
    detach_seconds: float = 2.0
    """If all workers are busy for this long, the oldest reconcile continues in the background and frees its worker."""
    reconcile_timeout_seconds: float = 150.0
    """A reconcile is cancelled after this time. The next one continues where it stopped."""

    @property
    def identity(self) -> str:
        """The name of this process as the holder of a Lease."""
        return f"{self.own_namespace}/{self.own_name or f'{platform.node()}-{os.getpid()}'}"

    @property
    def election_lease(self) -> str:
        """The name of the Lease for which the replicas of this installation compete."""
        return self.lease_name or f"{digest_of([installation_of(self.identity), sorted(self.namespaces)])}.operator"


def installation_of(identity: str) -> str:
    """Return the Deployment part of an operator's identity, by removing the two suffixes of its pod name."""
    return identity.rsplit("-", 2)[0]


def settings_from(environment: Mapping[str, str]) -> Settings:
    """Parse the settings from environment variables. Raise InvalidField, naming the variable, for an invalid value."""
    namespaces = _split(environment, "WATCH_NAMESPACES")
    for namespace in namespaces:
        if not is_id(namespace):
            raise InvalidField(
                "is not a valid namespace name",
                field="WATCH_NAMESPACES",
                value=namespace,
                remedy="use a comma-separated list of namespaces, or leave it empty to watch all namespaces",
            )
    level = environment.get("LOG_LEVEL", "info").lower() or "info"
    if level not in LOG_LEVELS:
        raise InvalidField(
            "is not a valid log level", field="LOG_LEVEL", value=level, remedy=f"use one of {', '.join(LOG_LEVELS)}"
        )
    lease_name = environment.get("LEASE_NAME", "")
    if lease_name and not is_name(lease_name):
        remedy = "use lowercase letters, digits, hyphens and dots"
        raise InvalidField("is not a valid name for a Lease", field="LEASE_NAME", value=lease_name, remedy=remedy)
    return Settings(
        namespaces=tuple(dict.fromkeys(namespaces)),
        own_namespace=environment.get("POD_NAMESPACE", "") or "default",
        own_name=environment.get("POD_NAME", ""),
        lease_name=lease_name,
        image=Image(
            reference=environment.get("NODE_IMAGE", "") or DEFAULT_IMAGE.reference,
            pull_policy=environment.get("NODE_IMAGE_PULL_POLICY", "") or DEFAULT_IMAGE.pull_policy,
            user_id=_node_user_id(environment),
            # The API server accepts any name here, so a malformed one must not keep the operator from starting.
            pull_secrets=tuple(dict.fromkeys(_split(environment, "NODE_IMAGE_PULL_SECRETS"))),
        ),
        world_defaults=parse_defaults(environment.get(DEFAULTS_VARIABLE, "")),
        api_server_ports=_parse_ports(environment, "API_SERVER_PORTS") or Settings.api_server_ports,
        api_server_to=_parse_peers(environment, "API_SERVER_TO"),
        object_store_ports=(
            _parse_ports(environment, "OBJECT_STORE_PORTS") if "OBJECT_STORE_PORTS" in environment else None
        ),
        object_store_to=_parse_peers(environment, "OBJECT_STORE_TO"),
        node_readers=_parse_peers(environment, "NODE_READERS"),
        identity_grants=parse_grants(environment.get(GRANTS_VARIABLE, "")),
        log_level=level,
        http_port=_parse_int(environment, "HTTP_PORT", Settings.http_port, minimum=0, maximum=65_535),
        workers=_parse_int(environment, "WORKERS", Settings.workers, minimum=1, maximum=64),
    )


def _node_user_id(environment: Mapping[str, str]) -> int | None:
    """Return the user ID that nodes run as, or None if the cluster should choose it."""
    if environment.get("NODE_USER_ID") == "any":
        return None
    return _parse_int(environment, "NODE_USER_ID", USER_ID, minimum=1, maximum=2**31 - 1)


def _split(environment: Mapping[str, str], name: str) -> tuple[str, ...]:
    """Return the non-empty items of the comma-separated variable ``name``."""
    return tuple(part.strip() for part in environment.get(name, "").split(",") if part.strip())


def _parse_ports(environment: Mapping[str, str], name: str) -> tuple[int, ...]:
    """Parse the variable ``name`` as comma-separated TCP ports. Return an empty tuple if it is unset."""
    texts = _split(environment, name)
    if not all(text.isdecimal() and 0 < int(text) <= 65_535 for text in texts):
        raise InvalidField(
            "is not a valid list of ports",
            field=name,
            value=environment[name],
            remedy="use comma-separated port numbers, such as 443,6443",
        )
    return tuple(int(text) for text in texts)


def _parse_peers(environment: Mapping[str, str], name: str) -> tuple[Mapping[str, Any], ...]:
    """Parse the variable ``name`` as a JSON list of NetworkPolicyPeers. Return an empty tuple if it is unset."""
    text = environment.get(name, "") or "[]"
    try:
        peers = json.loads(text)
    except ValueError:
        peers = None
    if not isinstance(peers, list) or not all(isinstance(peer, dict) for peer in peers):
        raise InvalidField(
            "is not a JSON list of peers",
            field=name,
            value=text,
            remedy='use NetworkPolicyPeers, such as [{"podSelector": {}}]',
        )
    return tuple(peers)


def _parse_int(environment: Mapping[str, str], name: str, default: int, *, minimum: int, maximum: int) -> int:
    """Parse the variable ``name`` as an integer within inclusive bounds. Return ``default`` if it is unset."""
    text = environment.get(name, "")
    if not text:
        return default
    if not text.isdecimal() or not minimum <= int(text) <= maximum:
        raise InvalidField(
            "is out of range", field=name, value=text, remedy=f"use an integer from {minimum} to {maximum}"
        )
    return int(text)
