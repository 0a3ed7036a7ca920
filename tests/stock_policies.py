"""The rules of common admission policies, as predicates on a pod.

They restate the stock policies of two libraries, with the parameters that administrators usually choose. Each rule
names the directories of its sources:

- Gatekeeper: https://github.com/open-policy-agent/gatekeeper-library, below ``src``
- Kyverno: https://github.com/kyverno/policies

The policies of both libraries that only implement the Pod Security Standards are left to the API server, which has that
check built in. Policies that need a site's own values, such as its registries, are left out.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

Pod = dict[str, Any]

_SAFE_VOLUMES = {
    "configMap",
    "csi",
    "downwardAPI",
    "emptyDir",
    "ephemeral",
    "persistentVolumeClaim",
    "projected",
    "secret",
}


def _containers(pod: Pod) -> list[dict[str, Any]]:
    return [*pod["spec"].get("initContainers", ()), *pod["spec"]["containers"]]


def has_probes(pod: Pod) -> bool:
    """Gatekeeper general/requiredprobes; Kyverno best-practices/require-probes. Init containers cannot have any."""
    return all(
        item.get(probe, {}).keys() & {"exec", "httpGet", "tcpSocket"}
        for item in pod["spec"]["containers"]
        for probe in ("livenessProbe", "readinessProbe")
    )


def has_different_probes(pod: Pod) -> bool:
    """Kyverno other/ensure-probes-different."""
    return all(item.get("livenessProbe") != item.get("readinessProbe") for item in pod["spec"]["containers"])


def has_requests_and_limits(pod: Pod) -> bool:
    """Gatekeeper general/containerresources; Kyverno best-practices/require-pod-requests-limits."""
    return all(
        item.get("resources", {}).get(bound, {}).keys() >= {"cpu", "memory"}
        for item in _containers(pod)
        for bound in ("requests", "limits")
    )


def has_read_only_root(pod: Pod) -> bool:
    """Kyverno best-practices/require-ro-rootfs."""
    return all(item.get("securityContext", {}).get("readOnlyRootFilesystem") for item in _containers(pod))


def drops_all_capabilities(pod: Pod) -> bool:
    """Kyverno best-practices/require-drop-all."""
    return all(item.get("securityContext", {}).get("capabilities") == {"drop": ["ALL"]} for item in _containers(pod))


def has_fixed_image_tags(pod: Pod) -> bool:
    """Gatekeeper general/disallowedtags, with the tag latest."""
    names = [item["image"].rpartition("/")[2] for item in _containers(pod)]
    return all(":" in name and not name.endswith(":latest") for name in names)


def has_no_host_volumes(pod: Pod) -> bool:
    """Kyverno pod-security/restricted/restrict-volume-types."""
    return all(volume.keys() - {"name"} <= _SAFE_VOLUMES for volume in pod["spec"].get("volumes", ()))


def has_no_automounted_token(pod: Pod) -> bool:
    """Gatekeeper general/automount-serviceaccount-token. Without the field, admission adds the mount that it denies."""
    return pod["spec"].get("automountServiceAccountToken") is False


def has_name_label(pod: Pod) -> bool:
    """Gatekeeper general/requiredlabels; Kyverno best-practices/require-labels."""
    return bool(pod.get("metadata", {}).get("labels", {}).get("app.kubernetes.io/name"))


def limits_ephemeral_storage(pod: Pod) -> bool:
    """Gatekeeper general/ephemeralstoragelimit. It is not in ``RULES``, because the administrator chooses the limit."""
    return all("ephemeral-storage" in item["resources"]["limits"] for item in _containers(pod))


RULES: tuple[Callable[[Pod], bool], ...] = (
    has_probes,
    has_different_probes,
    has_requests_and_limits,
    has_read_only_root,
    drops_all_capabilities,
    has_fixed_image_tags,
    has_no_host_volumes,
    has_no_automounted_token,
    has_name_label,
)


def broken_rules(pod: Pod) -> list[str]:
    """Return the names of the rules that deny a pod or a pod template."""
    return [rule.__name__ for rule in RULES if not rule(pod)]
