"""The ``spec.trust`` section of a World: additional certificate authorities (CAs) for outgoing TLS connections."""

from __future__ import annotations

from typing import Annotated, ClassVar

from agentworld_core.dataclass import dataclass
from agentworld_core.manifests.delivery_spec import SecretEntry
from agentworld_core.manifests.fields import entry_name, object_name

CA_BUNDLE_FIELD = "spec.trust.caBundle"
MAX_CA_BUNDLE_BYTES = 512 * 1024
CA_BUNDLE_FILE = "ca-bundle.pem"
"""The bundle's name in a node's secrets directory. All other names in that directory contain an underscore."""


@dataclass(frozen=True, kw_only=True)
class CaBundleEntry(SecretEntry):
    """A reference to the ConfigMap entry with the CA bundle. It reaches the nodes in the same way as Secret entries."""

    KIND: ClassVar[str] = "ConfigMap"

    name: Annotated[str, object_name]  #: Name of the ConfigMap, in the namespace of the World.
    key: Annotated[str, entry_name] = "ca.crt"  #: Key of the entry that holds the certificates.

    @property
    def file_name(self) -> str:
        """The name of the file from which a node reads the bundle."""
        return CA_BUNDLE_FILE


@dataclass(frozen=True, kw_only=True)
class CaBundleSource:
    """The location of a CA bundle."""

    config_map_key_ref: CaBundleEntry  #: ConfigMap entry with one or more certificates in PEM format.


@dataclass(frozen=True, kw_only=True)
class TrustSpec:
    """The CAs that a World trusts in addition to the system's."""

    #: CA certificates that are trusted in addition to the system's. A change takes effect without a restart.
    ca_bundle: CaBundleSource | None = None

    @property
    def entry(self) -> CaBundleEntry | None:
        """The ConfigMap entry with the CA bundle, or None if there is no bundle."""
        return self.ca_bundle.config_map_key_ref if self.ca_bundle else None
