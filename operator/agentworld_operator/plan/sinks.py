"""Work out the credentials and network access that validators need for alert sinks and object stores.

A sink is a receiver of alerts, such as a webhook. The operator copies the needed entries of the user's Secrets into one
Secret that the validators mount, and derives a NetworkPolicy egress rule from each URL.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Mapping
from typing import Any
from urllib.parse import urlsplit

from agentworld_client.bucket.workload_identity import ENDPOINT_VARIABLES
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.ids import is_id
from agentworld_core.manifests.delivery_spec import SecretEntry
from agentworld_core.manifests.resources import World
from agentworld_core.manifests.trust_spec import CA_BUNDLE_FIELD, CaBundleEntry
from agentworld_core.manifests.world_spec import RestoreSpec
from agentworld_operator.resources import objects
from agentworld_operator.resources.objects import Object, metadata
from agentworld_util.ca_bundle import parse_ca_bundle

Reference = tuple[str, str, str]
"""The kind, namespace and name of an object that the user has created."""

UNREADABLE: Object = {}
"""The placeholder for an object that the operator may not read, such as a Service in another namespace."""

Rule = dict[str, Any]


@dataclass(frozen=True, kw_only=True)
class Sinks:
    """The Secret and the egress rules that a World's validators need for its alert sinks and object stores.

    ``secret`` is None if they need no credentials. ``missing`` has a message for each Secret entry that a sink lacks.
    ``bucket_problem`` is the same for the credentials of the World's bucket, for which nodes wait before they complain.
    """

    secret: Object | None = None
    missing: tuple[str, ...] = ()
    bucket_problem: str = ""
    egress: tuple[Rule, ...] = ()
    issuer_egress: tuple[Rule, ...] = ()
    """The rules with which all nodes reach the players' issuers. A key set on another host must have the same port."""
    bundle_problems: tuple[str, ...] = ()
    """The reason why ``spec.trust.caBundle`` cannot be used, if any."""


def referenced_objects(world: World, restored: RestoreSpec | None = None) -> list[Reference]:
    """Return the Secrets and CA bundle of a World's sinks and buckets, and the Services that their URLs may name."""
    namespace = world.metadata.namespace
    secrets = [("Secret", namespace, reference.name) for reference in _secret_entries(world, restored)]
    services = [service_of_url(url, namespace) for url in (*_urls(world, restored), *world.spec.gateway.issuer_urls)]
    bundles = [("ConfigMap", namespace, world.spec.trust.entry.name)] if world.spec.trust.entry else []
    return list(dict.fromkeys([*secrets, *bundles, *(reference for reference in services if reference is not None)]))


def plan_sinks(
    world: World, referenced: Mapping[Reference, Object | None], restored: RestoreSpec | None = None
) -> Sinks:
    """Build the Secret and the egress rules for a World's alert sinks and object stores.

    ``referenced`` has the current objects for ``referenced_objects``, with None for a missing one. ``restored`` is the
    bucket that the world was restored from, if that is not its own.
    """
    spec, namespace = world.spec.revocation.delivery, world.metadata.namespace
    store, data, missing, bucket_problem = world.spec.storage.object_store, {}, [], ""
    for entry in _secret_entries(world, restored):
        secret = referenced.get(("Secret", namespace, entry.name))
        value = ((secret or {}).get("data") or {}).get(entry.key)
        problem = f"Secret {entry.name} does not exist" if secret is None else f"Secret {entry.name} is incomplete"
        if value:
            data[entry.file_name] = value
        elif entry in spec.secrets:
            missing.append(f"{problem}: an alert sink needs its entry {entry.key}")
        elif store is not None and entry in store.secrets:
            bucket_problem = f"{problem}: the bucket needs its entries accessKeyId and secretAccessKey"
    bundle_problems = []
    if bundle_entry := world.spec.trust.entry:
        try:
            bundle = ca_bundle_of(bundle_entry, referenced.get(("ConfigMap", namespace, bundle_entry.name)))
            data[bundle_entry.file_name] = objects.to_base64(bundle.encode())
        except InvalidField as error:
            bundle_problems.append(str(error))
    meta = metadata(world.metadata, objects.sinks_secret(world.name), component="sinks")
    secret = {"apiVersion": "v1", "kind": "Secret", "metadata": meta, "type": "Opaque", "data": data}
    return Sinks(
        secret=secret if data else None,
        missing=tuple(missing),
        bucket_problem=bucket_problem,
        egress=_egress_rules(_urls(world, restored), namespace, referenced),
        issuer_egress=_egress_rules(world.spec.gateway.issuer_urls, namespace, referenced),
        bundle_problems=tuple(bundle_problems),
    )


def ca_bundle_of(entry: CaBundleEntry, config_map: Object | None) -> str:
    """Return the certificates in an entry of a ConfigMap. Raise InvalidField if it is missing or invalid."""
    if config_map is None:
        remedy = f"create it with the CA certificates in the entry {entry.key}"
        raise InvalidField(f"ConfigMap {entry.name} does not exist", field=CA_BUNDLE_FIELD, remedy=remedy)
    text = (config_map.get("data") or {}).get(entry.key, "")
    data = text.encode() or objects.data_of(config_map, "binaryData").get(entry.key, b"")
    return parse_ca_bundle(data, f"{CA_BUNDLE_FIELD} (entry {entry.key} of ConfigMap {entry.name})")


def service_of_url(url: str, namespace: str) -> Reference | None:
    """Return the Service that a URL may refer to if it is used in ``namespace``, or None."""
    return _service_of(_host_and_port(url)[0], namespace)


def translated_port(url: str, service: Object | None) -> int | str:
    """Return the port that a NetworkPolicy must allow for a URL. ``service`` is the Service that the URL names."""
    return _target_port(service or {}, _host_and_port(url)[1])


def _secret_entries(world: World, restored: RestoreSpec | None) -> tuple[SecretEntry, ...]:
    source_bucket = restored.from_ if restored else None
    return tuple(dict.fromkeys([*world.spec.secrets, *(source_bucket.secrets if source_bucket else ())]))


def _urls(world: World, restored: RestoreSpec | None) -> list[str]:
    stores = [world.spec.storage.object_store, restored.from_ if restored else None]
    urls = [*(web.url for web in world.spec.revocation.delivery.web_sinks), *(store.url for store in stores if store)]
    if any(store and store.uses_workload_identity for store in stores):
        variables = [item for item in world.spec.validators.template.env if item["name"] in ENDPOINT_VARIABLES]
        # The rule for an external name depends only on the port, so it also covers the regional endpoints.
        urls += [item["value"] for item in variables if item.get("value")] or ["https://sts.amazonaws.com"]
    return urls


def _egress_rules(
    urls: Iterable[str], namespace: str, referenced: Mapping[Reference, Object | None]
) -> tuple[Rule, ...]:
    rules: list[Rule] = []
    for url in urls:
        host, port = _host_and_port(url)
        if not port:
            continue
        service = _service_of(host, namespace)
        live = None if service is None else referenced.get(service)
        rules += [rule for rule in _rules_for_host(host, port, service, live) if rule not in rules]
    return tuple(rules)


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
        svc_index = parts.index("svc", 2)
        parts = parts[svc_index - 2 : svc_index]
    name, service_namespace = (*parts, namespace)[:2]
    return (
        ("Service", service_namespace, name) if len(parts) <= 2 and is_id(name) and is_id(service_namespace) else None
    )


def _rules_for_host(host: str, port: int, service: Reference | None, live: Object | None) -> list[Rule]:
    """Return the egress rules that let nodes reach a host. ``live`` is the Service that the host names, if it exists.

    A NetworkPolicy cannot match host names, so the rule for an external name opens its port to all addresses. Policies
    apply after address translation, so the rule for a Service must have its target port.
    """
    if service is None:
        return [_external_rule(host, [port])]
    # A name with one dot is either NAME.NAMESPACE or a domain. All other forms can only name a Service.
    as_domain = [_external_rule(host, [port])] if host.count(".") == 1 else []
    if live is None:
        return as_domain
    if live is UNREADABLE:
        return [{"to": [_namespace_peer(service[1])]}, *as_domain]
    spec, target = live.get("spec") or {}, _target_port(live, port)
    if alias := spec.get("externalName"):
        # The other Service has not been read, so its pods and its target port are unknown.
        other = _service_of(alias, service[1]) if ".svc" in alias else None
        return [_external_rule(host, [port]), *([{"to": [_namespace_peer(other[1])]}] if other else [])]
    if spec.get("selector"):
        pods = {**_namespace_peer(service[1]), "podSelector": {"matchLabels": spec["selector"]}}
        return [{"to": [pods], "ports": _tcp_ports([target])}]
    # The user maintains the endpoints of this Service. They may be anywhere, and normally have one of these ports.
    return [_external_rule(host, [port, target])]


def _target_port(service: Object, port: int) -> int | str:
    """Return the number or name of the port to which a Service translates a TCP port."""
    spec = service.get("spec") or {}
    if spec.get("clusterIP") == "None" or spec.get("externalName"):
        return port  # the name resolves directly to pods or to another host, so this Service translates nothing
    matching = (
        item for item in spec.get("ports") or [] if (item.get("port"), item.get("protocol", "TCP")) == (port, "TCP")
    )
    return next((item.get("targetPort", port) for item in matching), port)


def _external_rule(host: str, ports: Iterable[int | str]) -> Rule:
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return {"ports": _tcp_ports(ports)}
    return {"to": [{"ipBlock": {"cidr": f"{address}/{address.max_prefixlen}"}}], "ports": _tcp_ports(ports)}


def _namespace_peer(namespace: str) -> Object:
    return {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": namespace}}}


def _tcp_ports(ports: Iterable[int | str]) -> list[Object]:
    return [{"port": port, "protocol": "TCP"} for port in dict.fromkeys(ports)]
