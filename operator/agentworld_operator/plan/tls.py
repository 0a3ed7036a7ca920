"""Decide whether a World gets a generated certificate and for which names, and build the objects that hold it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from agentworld_control.access_certificate import authority_secret_name, bundle_config_name
from agentworld_control.access_tokens import CA_KEY, SecretData
from agentworld_core.access import ServerCertificate
from agentworld_core.manifests.resources import Metadata, World
from agentworld_core.planning.topology import FOLLOWERS, follower_spec
from agentworld_operator.plan.access import build_secret
from agentworld_operator.resources import objects
from agentworld_operator.resources.objects import ACCESS_COMPONENT, Object, metadata

AUTHORITY_COMPONENT = "ca"


def with_default_tls(raw_world: Object) -> Object:
    """Return a World's manifest with ``tls: {}`` if a Service would otherwise expose plain HTTP.

    The manifest may be invalid, because a mistake in another field must not turn TLS off. The numbers of replicas do
    not count, so that scaling never changes the scheme of an address.
    """
    spec = raw_world.get("spec") or {}
    gateway = spec.get("gateway") or {}
    services = [section.get("service") or {} for section in (gateway, spec.get("observers") or {})]
    is_exposed = any(
        service.get("type") in ("NodePort", "LoadBalancer") and not service.get("loadBalancerEndsTls")
        for service in services
    )
    if not is_exposed or gateway.get("tls") is not None:
        return raw_world
    return {**raw_world, "spec": {**spec, "gateway": {**gateway, "tls": {}}}}


def gateway_url(world: World, port: int) -> str:
    """Return the URL of a port of the gateways' Service, for clients in any namespace."""
    scheme = "http" if world.spec.gateway.tls is None else "https"
    return f"{scheme}://{objects.follower_name(world.name, 'gateway')}.{world.metadata.namespace}.svc:{port}"


def certificate_names(world: World, services: Mapping[str, Object]) -> tuple[str, ...]:
    """Return the names and addresses of a World's client Services and routes. ``services`` has the existing ones."""
    gateway, namespace = world.spec.gateway, world.metadata.namespace
    names = [gateway.ingress.host] if gateway.ingress else []
    names += gateway.http_route.hostnames if gateway.http_route else ()
    for kind in FOLLOWERS:
        name = objects.follower_name(world.name, kind)
        names += [name, f"{name}.{namespace}", f"{name}.{namespace}.svc", f"{name}.{namespace}.svc.cluster.local"]
        names += _addresses_of(services.get(name, {}))
    return tuple(names)


def _addresses_of(service: Mapping[str, Any]) -> list[str]:
    balancers = ((service.get("status") or {}).get("loadBalancer") or {}).get("ingress") or []
    external = [entry[key] for entry in balancers for key in ("ip", "hostname") if entry.get(key)]
    return [*((service.get("spec") or {}).get("clusterIPs") or ()), *external]


def node_port_addresses(world: World, pods: Iterable[Object]) -> tuple[str, ...] | None:
    """Return the addresses of the Kubernetes nodes that run these pods, or None if the World has no NodePort."""
    if all(follower_spec(world, kind).service.type != "NodePort" for kind in FOLLOWERS):
        return None
    statuses = [pod.get("status") or {} for pod in pods]
    addresses = [status.get("hostIP") for status in statuses]
    addresses += [entry.get("ip") for status in statuses for entry in status.get("hostIPs") or ()]
    return tuple(filter(None, addresses))


def authority_secret(world: Metadata, data: SecretData) -> Object:
    """Build the Secret with the keys of the generated CA. No pod mounts it."""
    return build_secret(metadata(world, authority_secret_name(world.name), component=AUTHORITY_COMPONENT), data)


def bundle_config_map(world: Metadata, bundle: bytes) -> Object:
    """Build the ConfigMap with the certificates of the generated CA, for clients and proxies."""
    meta = metadata(world, bundle_config_name(world.name), component=AUTHORITY_COMPONENT)
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": meta, "data": {CA_KEY: bundle.decode()}}


def ingress_secret_name(world_name: str) -> str:
    """Return the name of the Secret from which an Ingress serves the generated certificate."""
    return f"{world_name}-ingress-certificate"


def ingress_secret(world: Metadata, certificate: ServerCertificate) -> Object:
    """Build the Secret from which an Ingress serves the generated certificate."""
    meta = metadata(world, ingress_secret_name(world.name), component=ACCESS_COMPONENT)
    data = {"tls.crt": certificate.chain.encode(), "tls.key": certificate.private_key.encode()}
    return {**build_secret(meta, data), "type": "kubernetes.io/tls"}
