"""Additional volumes and mounts in a pod template.

The fields are a subset of those in Kubernetes. The operator creates pods with its own permissions, so the subset omits
every source that reaches the machine or another pod's data, such as hostPath and persistentVolumeClaim. It also omits
subPath, because the kubelet never updates a file that is mounted that way.
"""

from __future__ import annotations

import re
from typing import Annotated, ClassVar

from agentworld_core.dataclass import dataclass
from agentworld_core.errors import InvalidField
from agentworld_core.manifests.fields import Rule, integer, items, matching, object_name, quantity, section, text

_volume_name = matching(
    "[a-z0-9]([-a-z0-9]*[a-z0-9])?", "is not a volume name", "use lower-case letters, digits and '-'", limit=57
)
_mount_path = matching(
    "(/[.]?[-_a-zA-Z0-9][-._a-zA-Z0-9]*)+/?", "is not an absolute path", "use a path without '..', such as /etc/company"
)
# These are the operator's mounts, their subdirectories and their parents. /var/run is a link to /run.
_RESERVED_PATHS = (
    "^/(data|tmp|etc/agentworld|(var/)?run/secrets/kubernetes[.]io)(/|$)|^/(etc|var|(var/)?run(/secrets)?)/?$"
)
_OVERLAPS = "overlaps /data, /tmp, /etc/agentworld or /var/run/secrets/kubernetes.io, which the operator mounts"
_ONE_SOURCE = "must set exactly one of configMap, secret, emptyDir and projected; other types are not allowed"


@dataclass(frozen=True, kw_only=True)
class KeyToPath:
    """An entry to mount, and its file name."""

    key: Annotated[str, text(253)]  #: Key of the entry.
    path: Annotated[str, text(253)]  #: Path of the file, relative to the mount.


_key_paths = items(section(KeyToPath), 32)


@dataclass(frozen=True, kw_only=True)
class EntriesVolume:
    """The settings that ConfigMap and Secret volumes share."""

    items: Annotated[tuple[KeyToPath, ...], _key_paths] = ()  #: Entries to mount. Defaults to all entries.
    default_mode: Annotated[int | None, integer(0, 0o777)] = None  #: Permission bits of the files.
    optional: bool | None = None  #: Start the pod even if the object or an entry does not exist.


@dataclass(frozen=True, kw_only=True)
class ConfigMapVolume(EntriesVolume):
    """A volume with the entries of a ConfigMap."""

    name: Annotated[str, object_name]  #: Name of the ConfigMap.


@dataclass(frozen=True, kw_only=True)
class SecretVolume(EntriesVolume):
    """A volume with the entries of a Secret."""

    secret_name: Annotated[str, object_name]  #: Name of the Secret.


@dataclass(frozen=True, kw_only=True)
class EmptyDirVolume:
    """A temporary directory."""

    size_limit: Annotated[str, quantity] = ""  #: Maximum size of the directory.


@dataclass(frozen=True, kw_only=True)
class TokenProjection:
    """A token of the pod's ServiceAccount."""

    audience: Annotated[str, text(253)]  #: Intended audience of the token, such as sts.amazonaws.com.
    path: Annotated[str, text(253)]  #: Path of the file, relative to the mount.
    expiration_seconds: Annotated[int | None, integer(600, 86_400)] = None  #: Lifetime of a token. Defaults to 3600.


@dataclass(frozen=True, kw_only=True)
class Projection:
    """A file of a projected volume."""

    service_account_token: TokenProjection  #: Token of the pod's ServiceAccount, which the kubelet renews.


@dataclass(frozen=True, kw_only=True)
class ProjectedVolume:
    """A volume with ServiceAccount tokens."""

    sources: Annotated[tuple[Projection, ...], items(section(Projection), 4)]  #: Tokens to mount.


@dataclass(frozen=True, kw_only=True)
class ExtraVolume:
    """An additional volume. Exactly one of configMap, secret, emptyDir and projected must be set."""

    RULES: ClassVar = (
        Rule(
            "[has(self.configMap), has(self.secret), has(self.emptyDir), has(self.projected)].filter(x, x).size() == 1",
            f"a volume {_ONE_SOURCE}",
        ),
    )

    name: Annotated[str, _volume_name]  #: Name of the volume. In the pod, it has the prefix extra-.
    config_map: ConfigMapVolume | None = None  #: ConfigMap whose entries become files.
    secret: SecretVolume | None = None  #: Secret whose entries become files.
    empty_dir: EmptyDirVolume | None = None  #: Temporary directory that is deleted with the pod.
    projected: ProjectedVolume | None = None  #: ServiceAccount tokens, for example for workload identity.

    def __post_init__(self) -> None:
        sources = [source for source in (self.config_map, self.secret, self.empty_dir, self.projected) if source]
        if len(sources) != 1:
            raise InvalidField(_ONE_SOURCE, remedy="use one volume for each source")


@dataclass(frozen=True, kw_only=True)
class ExtraMount:
    """A mount of an additional volume in the node's container."""

    name: Annotated[str, text(57)]  #: Name of an item of volumes.
    #: Directory at which the volume is mounted. It must not overlap a directory that the operator mounts.
    mount_path: Annotated[
        str, _mount_path, Rule(f"!self.matches(r'{_RESERVED_PATHS}')", f"{_OVERLAPS}: use another directory")
    ]
    read_only: bool | None = None  #: Mount the volume read-only.

    def __post_init__(self) -> None:
        if re.search(_RESERVED_PATHS, self.mount_path):
            raise InvalidField(_OVERLAPS, field="mountPath", value=self.mount_path, remedy="use another directory")
