"""Build and read the Secrets of a World's access policy, and derive the warning ExposedUnprotected."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from agentworld_control import conditions as reasons
from agentworld_control.conditions import Condition, true
from agentworld_control.tickets import TICKET_KEY_ENTRY, TicketKey, ticket_secret_name
from agentworld_core.access import ACCESS_FILE, AccessPolicy, InternalKey
from agentworld_core.errors import InvalidField
from agentworld_core.manifests.resources import Metadata
from agentworld_core.manifests.world_spec import WorldSpec
from agentworld_operator.decoding import decode_json
from agentworld_operator.resources import objects
from agentworld_operator.resources.objects import (
    ACCESS_COMPONENT,
    COMPONENT_LABEL,
    Object,
    data_of,
    label,
    metadata,
    to_base64,
)
from agentworld_util.text import listing

TOKEN_COMPONENT = "token"  # noqa: S105 - a label value, not a secret
TOKEN_LABEL = "agentworld.dev/token"  # noqa: S105 - a label, not a secret
"""The label of a generated token Secret, with the name of its token."""
INTERNAL_KEY_ENTRY = "key"


def access_secret(world: Metadata, policy: AccessPolicy) -> Object:
    """Build the Secret with the access file, which all node pods mount."""
    meta = metadata(world, objects.access_secret(world.name), component=ACCESS_COMPONENT)
    return build_secret(meta, {ACCESS_FILE: policy.to_json().encode()})


def internal_secret(world: Metadata, key: str) -> Object:
    """Build the Secret with the key of the nodes' internal port."""
    meta = metadata(world, objects.internal_secret(world.name), component=ACCESS_COMPONENT)
    return build_secret(meta, {INTERNAL_KEY_ENTRY: key.encode()})


def ticket_secret(world: Metadata, key: TicketKey) -> Object:
    """Build the Secret with the key that signs tickets. No pod mounts it."""
    meta = metadata(world, ticket_secret_name(world.name), component=ACCESS_COMPONENT)
    return build_secret(meta, {TICKET_KEY_ENTRY: key.secret.encode()})


def token_secret(world: Metadata, name: str, *, token: str, data: Mapping[str, bytes]) -> Object:
    """Build the Secret of a generated token."""
    meta = metadata(world, name, component=TOKEN_COMPONENT)
    meta["labels"][TOKEN_LABEL] = token
    return build_secret(meta, data)


def build_secret(meta: Object, data: Mapping[str, bytes]) -> Object:
    """Build a Secret from its metadata and its decoded entries."""
    entries = {key: to_base64(value) for key, value in data.items()}
    return {"apiVersion": "v1", "kind": "Secret", "metadata": meta, "type": "Opaque", "data": entries}


def select_access_secrets(owned_secrets: Mapping[str, Object]) -> dict[str, Object]:
    """Return the Secrets with the access file, the internal key, the ticket key and an Ingress's certificate, by name.

    The label decides, because a Secret of ``spec.agentKeySecrets`` may have one of their names.
    """
    return {name: item for name, item in owned_secrets.items() if label(item, COMPONENT_LABEL) == ACCESS_COMPONENT}


def read_policy(world: str, owned_secrets: Mapping[str, Object]) -> AccessPolicy | None:
    """Return the policy that was last written, or None if its Secret is missing or damaged and must be rebuilt."""
    secret = select_access_secrets(owned_secrets).get(objects.access_secret(world), {})
    try:
        document = decode_json(data_of(secret).get(ACCESS_FILE, b""))
        return AccessPolicy.from_dict(document) if isinstance(document, dict) else None
    except ValueError, InvalidField:
        return None


def read_internal_key(world: str, owned_secrets: Mapping[str, Object]) -> str:
    """Return the internal key from its Secret, or else from the policy. Return an empty string if both are lost."""
    secret = select_access_secrets(owned_secrets).get(objects.internal_secret(world), {})
    if key := InternalKey.parse(data_of(secret).get(INTERNAL_KEY_ENTRY, b"")):
        return key.secret
    policy = read_policy(world, owned_secrets)
    return "" if policy is None else policy.internal_key


def read_ticket_key(world: str, owned_secrets: Mapping[str, Object]) -> TicketKey | None:
    """Return the ticket key, or None if its Secret is missing or damaged."""
    return TicketKey.parse(read_ticket_entries(world, owned_secrets).get(TICKET_KEY_ENTRY, b""))


def read_ticket_entries(world: str, owned_secrets: Mapping[str, Object]) -> Mapping[str, bytes]:
    """Return the entries of the Secret with the ticket key, which also holds the revocations of player tokens."""
    return data_of(select_access_secrets(owned_secrets).get(ticket_secret_name(world), {}))


def exposure_findings(spec: WorldSpec, *, open_pods: Sequence[str]) -> Iterator[Condition]:
    """Yield ExposedUnprotected for each way around the tokens of an exposed World, the gravest first.

    ``open_pods`` names the pods that were created without an access file.
    """
    gateway, kind = spec.gateway, reasons.EXPOSED_UNPROTECTED
    service = ["spec.gateway.service"] if gateway.replicas and gateway.service.type != "ClusterIP" else []
    ingress = ["spec.gateway.ingress"] if gateway.replicas and gateway.ingress else []
    route = ["spec.gateway.httpRoute"] if gateway.replicas and gateway.http_route else []
    peer_services = []
    if spec.observers.replicas and spec.observers.service.type != "ClusterIP":
        peer_services.append("spec.observers.service")
    if spec.join is not None and spec.join.service.type != "ClusterIP":
        peer_services.append("spec.join.service")
    needs_token = gateway.access.anonymous != "Submit"
    if needs_token and open_pods and (fields := [*service, *ingress, *route, *peer_services]):
        message = (
            f"the world is exposed by {listing(fields)}, and everyone can read it and submit actions at"
            f" {listing(open_pods)}. Let these pods restart; see the condition Progressing"
        )
        yield true(kind, reasons.NO_ACCESS_CONTROL, message)
    if needs_token and peer_services and spec.network.peers != "Members":
        message = (
            f"the peer port is exposed by {listing(peer_services)}, and any node can read the world and submit actions"
            " there without a token. Set spec.network.peers to Members"
        )
        yield true(kind, reasons.NO_ACCESS_CONTROL, message)
    plain_ingress = [] if gateway.ingress and gateway.ingress.tls else ingress
    if gateway.tls is None and (fields := [*plain_ingress, *route]):
        message = (
            f"the world is exposed by {listing(fields)} without TLS, so tokens can be read on the network unless a"
            " proxy in front of it encrypts them. Set spec.gateway.tls"
        )
        yield true(kind, reasons.NO_TLS, message)
