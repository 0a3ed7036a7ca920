"""The fields of a World that expose its gateways on Kubernetes: an Ingress, an HTTPRoute, and the admitted clients."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Annotated, Any, ClassVar

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.manifests.delivery_spec import SecretName
from agentworld_core.manifests.fields import (
    Rule,
    integer,
    items,
    matching,
    object_annotations,
    passthrough,
    section,
    unique_strings,
)
from agentworld_core.manifests.kubernetes import LabelSelector

_OCTET = "(25[0-5]|2[0-4][0-9]|1[0-9]{2}|[1-9]?[0-9])"
_IPV4_RANGE = f"({_OCTET}[.]){{3}}{_OCTET}/(3[0-2]|[12]?[0-9])"
_IPV6_RANGE = "([0-9a-fA-F]{0,4}:){2,7}[0-9a-fA-F]{0,4}/(12[0-8]|1[01][0-9]|[1-9]?[0-9])"
# This is a pattern, because the oldest supported API server does not have the CEL function isCIDR.
address_range = matching(
    f"({_IPV4_RANGE}|{_IPV6_RANGE})",
    "is not an address range",
    "use CIDR notation, such as 203.0.113.0/24, 203.0.113.7/32 or 2001:db8::/32",
    limit=43,
)
"""Check for a range of IP addresses in CIDR notation."""

_DNS_LABEL = "[a-z0-9]([-a-z0-9]*[a-z0-9])?"
_DNS_NAME = f"{_DNS_LABEL}([.]{_DNS_LABEL})*"
_public_host = matching(
    f"([*][.])?{_DNS_NAME}",
    "is not a DNS name",
    "use a lower-case name such as world.example.com, without a scheme, a port or a path",
)
_kubernetes_name = matching(_DNS_NAME, "is not a Kubernetes name", "use lower-case letters, digits, '-' and '.'")

_PEER_REMEDY = "set either ipBlock, or at least one of namespaceSelector and podSelector"


@dataclass(frozen=True, kw_only=True)
class IpBlock:
    """A range of client addresses."""

    cidr: Annotated[str, address_range]  #: Range of addresses in CIDR notation, such as 203.0.113.0/24.
    #: Ranges within cidr that are excluded.
    except_: Annotated[tuple[str, ...], unique_strings(address_range, 16)] = ()


@dataclass(frozen=True, kw_only=True)
class NetworkPolicyPeer:
    """A set of clients, written as in the `from` list of a NetworkPolicy."""

    RULES: ClassVar = (
        Rule(
            "has(self.ipBlock) != (has(self.namespaceSelector) || has(self.podSelector))",
            f"a peer must select either addresses or pods: {_PEER_REMEDY}",
        ),
    )

    #: Selects namespaces by label. Without podSelector, all their pods are admitted. {} selects all namespaces.
    namespace_selector: LabelSelector | None = None
    #: Selects pods by label. Without namespaceSelector, only the World's namespace is searched. {} selects all pods.
    pod_selector: LabelSelector | None = None
    ip_block: IpBlock | None = None  #: Selects clients outside the cluster by their address.

    def __post_init__(self) -> None:
        selects_pods = self.namespace_selector is not None or self.pod_selector is not None
        if selects_pods == (self.ip_block is not None):
            raise InvalidField("must select either addresses or pods", remedy=_PEER_REMEDY)


NetworkPolicyPeers = tuple[Mapping[str, Any], ...]
# The peers stay unparsed, because an empty selector means "all" and must not be dropped as a default.
network_policy_peers = items(passthrough(NetworkPolicyPeer), 32)


@dataclass(frozen=True, kw_only=True)
class IngressTlsSpec:
    """The certificate with which the Ingress controller serves HTTPS."""

    #: Secret of the type kubernetes.io/tls with a certificate for host. If omitted, the Ingress controller uses its
    #: default certificate.
    secret_ref: SecretName | None = None


@dataclass(frozen=True, kw_only=True)
class IngressSpec:
    """The settings of the Ingress that routes a host name to the gateways."""

    host: Annotated[str, _public_host]  #: DNS name under which clients reach the world, such as world.example.com.
    #: Name of the IngressClass. If omitted, the cluster's default class is used.
    class_name: Annotated[str, _kubernetes_name] = ""
    #: Annotations to add to the Ingress. They override the operator's annotations for ingress-nginx, which set the
    #: backend protocol, the read timeout and the maximum request size.
    annotations: Annotated[Mapping[str, str], object_annotations()] = dataclasses.field(default_factory=dict)
    #: Serve HTTPS at the Ingress. Defaults to the certificate of spec.gateway.tls. If both are omitted, the Ingress
    #: serves plain HTTP. Set it if an annotation asks cert-manager for a certificate, which would otherwise overwrite
    #: the certificate of the gateways.
    tls: IngressTlsSpec | None = None


@dataclass(frozen=True, kw_only=True)
class ParentReference:
    """A Gateway of the Kubernetes Gateway API, or one of its listeners."""

    name: Annotated[str, _kubernetes_name]  #: Name of the Gateway.
    #: Namespace of the Gateway. Defaults to the namespace of the World.
    namespace: Annotated[str, _kubernetes_name] = ""
    #: Name of the listener, such as https. If omitted, the route attaches to all listeners, including plain HTTP ones.
    section_name: Annotated[str, _kubernetes_name] = ""
    port: Annotated[int | None, integer(1, 65_535)] = None  #: Port of the listeners to attach to.


@dataclass(frozen=True, kw_only=True)
class HttpRouteSpec:
    """The settings of the HTTPRoute that attaches the gateways to a Gateway of the Kubernetes Gateway API."""

    #: Gateways that the route attaches to. Their listeners must allow routes from the namespace of the World.
    parent_refs: Annotated[tuple[ParentReference, ...], items(section(ParentReference), 16, minItems=1)]
    #: DNS names under which clients reach the world. If omitted, the route serves all names of its listeners.
    hostnames: Annotated[tuple[str, ...], unique_strings(_public_host, 16)] = ()
    #: Annotations to add to the HTTPRoute.
    annotations: Annotated[Mapping[str, str], object_annotations()] = dataclasses.field(default_factory=dict)
    #: Turn off the Gateway's request timeout, which would cut event streams. Set it to false if the Gateway does not
    #: support timeouts in an HTTPRoute.
    disable_timeout: bool = True

    def __post_init__(self) -> None:
        if not self.parent_refs:
            raise InvalidField("must not be empty", field="parentRefs", remedy="add the name of a Gateway")
