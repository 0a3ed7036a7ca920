"""Sinks of alerts, and the object store: what validators need for them, from Secrets and Services of the World."""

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
"""Kind, namespace and name of an object that a person has made."""

UNREADABLE: Object = {}
"""Stands for a Service in a namespace that the operator may not read."""

Rule = dict[str, Any]


@dataclass(frozen=True, kw_only=True)
class Sinks:
    """What follows from sinks and object store of a World: the Secret of validators, and where they may connect.

    ``missing`` are sentences about Secrets of sinks; what the object store lacks, nodes say themselves.
    """

    secret: Object | None = None
    missing: tuple[str, ...] = ()
    egress: tuple[Rule, ...] = ()


def referenced_objects(world: World, restored: RestoreSpec | None = None) -> list[Reference]:
    """Returns the objects that the sinks and the object stores of a World name, or may name."""
    namespace = world.metadata.namespace
    named = [("Secret", namespace, item.name) for item in _secret_entries(world, restored)]
    services = [_service_of(_host_and_port(url)[0], namespace) for url in _urls(world, restored)]
    return list(dict.fromkeys([*named, *(item for item in services if item is not None)]))


def plan_sinks(world: World, named: Mapping[Reference, Object | None], restored: RestoreSpec | None = None) -> Sinks:
    """Returns what follows from a World and the objects that it names; None for one that is not there.

    ``restored`` is the bucket from which it came back, where that is not its own.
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
    """Returns host and port of a URL; port 0 for one that is none."""
    try:
        parts = urlsplit(url)
        port = parts.port or (443 if parts.scheme == "https" else 80)
    except ValueError:
        return "", 0
    return (parts.hostname, port) if parts.hostname else ("", 0)


def _service_of(host: str, namespace: str) -> Reference | None:
    """Returns the Service that a host name may stand for: ``name``, ``name.namespace`` or ``name.namespace.svc…``."""
    parts = host.split(".")
    if "svc" in parts[2:]:
        # Before the name of a headless Service may stand that of one of its pods.
        at = parts.index("svc", 2)
        parts = parts[at - 2 : at]
    name, place = (*parts, namespace)[:2]
    return ("Service", place, name) if len(parts) <= 2 and is_id(name) and is_id(place) else None


def _egress_rule(
    host: str, port: int, service: Reference | None, named: Mapping[Reference, Object | None]
) -> Rule | None:
    """Returns the rule that lets validators reach a sink, None for a URL that leads nowhere."""
    ports = [{"port": port, "protocol": "TCP"}]
    live = None if service is None else named.get(service)
    if not port or (service is not None and live is None and host.count(".") != 1):
        return None  # Only a Service may be called so, and there is none yet.
    if service is not None and live is not None:
        place = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": service[1]}}}
        spec = live.get("spec") or {}
        if live is UNREADABLE:
            return {"to": [place]}
        if spec.get("selector"):
            # Rules count after the address of the Service was translated: they name its pods and their ports.
            behind = [item.get("targetPort", port) for item in spec.get("ports") or [] if item.get("port") == port]
            if behind and spec.get("clusterIP") != "None":
                ports = [{"port": behind[0], "protocol": "TCP"}]
            return {"to": [{**place, "podSelector": {"matchLabels": spec["selector"]}}], "ports": ports}
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return {"ports": ports}
    return {"to": [{"ipBlock": {"cidr": f"{address}/{address.max_prefixlen}"}}], "ports": ports}
