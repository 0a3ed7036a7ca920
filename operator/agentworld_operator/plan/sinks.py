"""Work out the credentials and network access that validators need for alert sinks and object stores.

A sink is a receiver of alerts, such as a webhook. The operator copies the needed entries of the user's Secrets into one
Secret that the validators mount, and derives a NetworkPolicy egress rule from each URL.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Mapping
from typing import Any
from urllib.parse import urlsplit

from agentworld_core.dataclass import dataclass
from agentworld_core.ids import is_id
from agentworld_core.manifests.delivery_spec import SecretEntry
from agentworld_core.manifests.resources import World
from agentworld_core.manifests.world_spec import RestoreSpec
from agentworld_operator.resources import objects
from agentworld_operator.resources.objects import Object, metadata

Reference = tuple[str, str, str]
"""The kind, namespace and name of an object that the user has created."""

UNREADABLE: Object = {}
"""The placeholder for an object that the operator may not read, such as a Service in another namespace."""

Rule = dict[str, Any]


@dataclass(frozen=True, kw_only=True)
class Sinks:
    """The Secret and the egress rules that a World's validators need for its alert sinks and object stores.

    ``secret`` is None if they need no credentials. ``missing`` has a message for each Secret entry that a sink lacks.
    Missing credentials for an object store are not listed, because the nodes report them.
    """

    secret: Object | None = None
    missing: tuple[str, ...] = ()
    egress: tuple[Rule, ...] = ()


def referenced_objects(world: World, restored: RestoreSpec | None = None) -> list[Reference]:
    """Return the Secrets that a World's sinks and object stores refer to, and the Services that their URLs may name."""
    namespace = world.metadata.namespace
    named = [("Secret", namespace, item.name) for item in _secret_entries(world, restored)]
    services = [_service_of(_host_and_port(url)[0], namespace) for url in _urls(world, restored)]
    return list(dict.fromkeys([*named, *(item for item in services if item is not None)]))


def plan_sinks(world: World, named: Mapping[Reference, Object | None], restored: RestoreSpec | None = None) -> Sinks:
    """Build the Secret and the egress rules for a World's alert sinks and object stores.

    ``referenced`` has the current objects for ``referenced_objects``, with None for a missing one. ``restored`` is the
    bucket that the world was restored from, if that is not its own.
    """
    spec, namespace = world.spec.revocation.delivery, world.metadata.namespace
    data, missing, egress = {}, [], list[Rule]()
    for item in _secret_entries(world, restored):
        secret = named.get(("Secret", namespace, item.name))
        value = ((secret or {}).get("data") or {}).get(item.key)
        if value:
            data[item.file_name] = value
        elif item in spec.secrets:
            says = f"there is no Secret {item.name}" if secret is None else f"Secret {item.name} is incomplete"
            missing.append(f"{says}: a sink of alerts needs its entry {item.key}")
    for url in _urls(world, restored):
        host, port = _host_and_port(url)
        rule = _egress_rule(host, port, _service_of(host, namespace), named)
        if rule is not None and rule not in egress:
            egress.append(rule)
    meta = metadata(world.metadata, objects.sinks_secret(world.name), component="sinks")
    secret = {"apiVersion": "v1", "kind": "Secret", "metadata": meta, "type": "Opaque", "data": data}
    return Sinks(secret=secret if data else None, missing=tuple(missing), egress=tuple(egress))


def _secret_entries(world: World, restored: RestoreSpec | None) -> tuple[SecretEntry, ...]:
    past = restored.from_ if restored else None
    return tuple(dict.fromkeys([*world.spec.secrets, *(past.secrets if past else ())]))


def _urls(world: World, restored: RestoreSpec | None) -> list[str]:
    stores = [world.spec.storage.object_store, restored.from_ if restored else None]
    return [*(web.url for web in world.spec.revocation.delivery.web_sinks), *(store.url for store in stores if store)]


def _host_and_port(url: str) -> tuple[str, int]:
    """Return the host and port of a URL, or ``("", 0)`` if the URL is invalid."""
    try:
        parts = urlsplit(url)
        port = parts.port or (443 if parts.scheme == "https" else 80)
    except ValueError:
        return "", 0
    return (parts.hostname, port) if parts.hostname else ("", 0)


def _service_of(host: str, namespace: str) -> Reference | None:
    """Return the Service that a host name may refer to, or None.

    The forms are ``name``, ``name.namespace`` and ``name.namespace.svc`` with any suffix.
    """
    parts = host.split(".")
    if "svc" in parts[2:]:
        # Take the two labels before "svc". For a headless Service, they may be preceded by the name of a pod.
        at = parts.index("svc", 2)
        parts = parts[at - 2 : at]
    name, place = (*parts, namespace)[:2]
    return ("Service", place, name) if len(parts) <= 2 and is_id(name) and is_id(place) else None


def _egress_rule(
    host: str, port: int, service: Reference | None, named: Mapping[Reference, Object | None]
) -> Rule | None:
    """Return the egress rule that lets validators reach a host, or None if its URL is invalid or its Service is
    missing.

    A NetworkPolicy cannot match host names, so the rule for an external name opens its port to all addresses.
    """
    ports = [{"port": port, "protocol": "TCP"}]
    live = None if service is None else named.get(service)
    if not port or (service is not None and live is None and host.count(".") != 1):
        return None  # only a Service can have such a name, and that Service does not exist yet
    if service is not None and live is not None:
        place = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": service[1]}}}
        spec = live.get("spec") or {}
        if live is UNREADABLE:
            return {"to": [place]}
        if spec.get("selector"):
            # Policies apply after a Service's address has been translated, so the rule must name its pods and target
            # port.
            behind = [item.get("targetPort", port) for item in spec.get("ports") or [] if item.get("port") == port]
            if behind and spec.get("clusterIP") != "None":
                ports = [{"port": behind[0], "protocol": "TCP"}]
            return {"to": [{**place, "podSelector": {"matchLabels": spec["selector"]}}], "ports": ports}
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return {"ports": ports}
    return {"to": [{"ipBlock": {"cidr": f"{address}/{address.max_prefixlen}"}}], "ports": ports}
