"""Build the Ingress and the HTTPRoute through which clients outside the cluster reach a World's gateways."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from agentworld_core.manifests.exposure_spec import HttpRouteSpec, IngressSpec
from agentworld_core.manifests.fields import as_manifest
from agentworld_core.manifests.resources import World
from agentworld_operator.plan.tls import ingress_secret_name
from agentworld_operator.resources import objects
from agentworld_operator.resources.objects import Object

ROUTE_FIELDS = {"Ingress": "spec.gateway.ingress", "HTTPRoute": "spec.gateway.httpRoute"}
"""The field of a World that asks for each kind of route."""

_NGINX = "nginx.ingress.kubernetes.io"
# By default, ingress-nginx closes a connection after 60 s of silence, and rejects requests above 1 MiB.
_NGINX_LIMITS = {f"{_NGINX}/proxy-read-timeout": "3600", f"{_NGINX}/proxy-body-size": "4m"}


def asks_for_route(raw_world: Mapping[str, Any], kind: str) -> bool:
    """Return whether the manifest of a World asks for an object of this kind as its route."""
    gateway = (raw_world.get("spec") or {}).get("gateway") or {}
    return kind in ROUTE_FIELDS and ROUTE_FIELDS[kind].rpartition(".")[2] in gateway


def build_routes(world: World) -> dict[str, Object]:
    """Return the routes that a World asks for, by kind."""
    gateway, routes = world.spec.gateway, {}
    if gateway.ingress is not None:
        routes["Ingress"] = _build_ingress(world, gateway.ingress)
    if gateway.http_route is not None:
        routes["HTTPRoute"] = _build_http_route(world, gateway.http_route)
    return routes


def serves_generated_certificate(world: World) -> bool:
    """Return whether a World has an Ingress that serves the generated certificate of the gateways."""
    ingress, tls = world.spec.gateway.ingress, world.spec.gateway.tls
    return ingress is not None and ingress.tls is None and tls is not None and tls.secret_ref is None


def _build_ingress(world: World, ingress: IngressSpec) -> Object:
    gateway = world.spec.gateway
    backend = {"service": {"name": _gateway_name(world), "port": {"number": gateway.service.port}}}
    paths = [{"path": "/", "pathType": "Prefix", "backend": backend}]
    spec: Object = {"rules": [{"host": ingress.host, "http": {"paths": paths}}]}
    if ingress.class_name:
        spec["ingressClassName"] = ingress.class_name
    # If the gateways use TLS, the Ingress must too. Otherwise it would carry their tokens in plain HTTP.
    if tls := ingress.tls or gateway.tls:
        secret = {"secretName": tls.secret_ref.name} if tls.secret_ref else {}
        if serves_generated_certificate(world):
            secret = {"secretName": ingress_secret_name(world.name)}
        spec["tls"] = [{"hosts": [ingress.host], **secret}]
    # ingress-nginx ignores the appProtocol of the Service.
    protocol = {f"{_NGINX}/backend-protocol": "HTTPS"} if gateway.tls else {}
    meta = _build_metadata(world, {**_NGINX_LIMITS, **protocol, **ingress.annotations})
    return {"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": meta, "spec": spec}


def _build_http_route(world: World, route: HttpRouteSpec) -> Object:
    rule: Object = {
        "matches": [{"path": {"type": "PathPrefix", "value": "/"}}],
        "backendRefs": [{"name": _gateway_name(world), "port": world.spec.gateway.service.port}],
    }
    if route.disable_timeout:
        # The timeout covers the whole response, so it would end every event stream.
        rule["timeouts"] = {"request": "0s"}
    spec: Object = {"parentRefs": [as_manifest(parent) for parent in route.parent_refs], "rules": [rule]}
    if route.hostnames:
        spec["hostnames"] = list(route.hostnames)
    meta = _build_metadata(world, route.annotations)
    return {"apiVersion": "gateway.networking.k8s.io/v1", "kind": "HTTPRoute", "metadata": meta, "spec": spec}


def _build_metadata(world: World, annotations: Mapping[str, str]) -> Object:
    meta = objects.metadata(world.metadata, _gateway_name(world), component="gateway")
    return {**meta, "annotations": {**annotations, **meta["annotations"]}}


def _gateway_name(world: World) -> str:
    return objects.follower_name(world.name, "gateway")


def hosts_of(route: Mapping[str, Any]) -> set[str]:
    """Return the host names of an Ingress or an HTTPRoute."""
    spec = route["spec"]
    return {*(spec.get("hostnames") or ()), *(rule["host"] for rule in spec.get("rules") or () if "host" in rule)}


def find_gateway_refusals(route: Mapping[str, Any]) -> list[str]:
    """Return a message for each Gateway that has refused the current version of a stored HTTPRoute."""
    return [
        f"Gateway {parent['parentRef']['name']} does not serve HTTPRoute {objects.name_of(route)}:"
        f" {condition['reason']} ({condition['message'][:200]}). Correct {ROUTE_FIELDS['HTTPRoute']} or the Gateway"
        for parent in (route.get("status") or {}).get("parents") or []
        for condition in parent.get("conditions") or []
        if condition["type"] in ("Accepted", "ResolvedRefs")
        and condition["status"] == "False"
        and condition.get("observedGeneration") == route["metadata"].get("generation")
    ]
