"""Build the pods, Deployments and volume claims of a World's nodes.

A validator is a bare pod with its own claim, which the operator replaces itself. Gateways and observers (the followers)
keep no persistent data and run in Deployments. ``pod_base`` adds the parts that all pods have in common.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from agentworld_core.access import ACCESS_FILE
from agentworld_core.manifests.fields import as_manifest
from agentworld_core.manifests.pod_template import PodTemplate, VolumeSpec
from agentworld_core.manifests.pod_volumes import ExtraMount, ExtraVolume
from agentworld_core.manifests.resources import Metadata
from agentworld_core.planning.node_config import PEERS_FILE, SETTINGS_FILE
from agentworld_core.planning.rollout import RESTARTED_AT
from agentworld_core.planning.topology import NodePlan, Topology, follower_spec
from agentworld_operator.plan import files
from agentworld_operator.plan.helper_pods import as_helper, choose_template
from agentworld_operator.plan.pod_base import TMP_VOLUME, Image, build_pod
from agentworld_operator.plan.pod_inputs import variable_revisions
from agentworld_operator.plan.pod_state import (
    DATA_VOLUME,
    IDENTITY_CONTAINER,
    INTERNAL_PORT_NAME,
    NODE_CONTAINER,
    main_container,
    requests_of,
)
from agentworld_operator.resources import objects
from agentworld_operator.resources.given_metadata import GivenMetadata
from agentworld_operator.resources.objects import (
    NODE_ID,
    REQUESTED_RESOURCES,
    REQUESTED_STORAGE,
    TEMPLATE_HASH,
    Object,
    digest_of,
    metadata,
    selector,
)

DRAIN_SECONDS = 5
"""How long a terminating follower keeps serving, until every machine has removed it from the Service's endpoints."""

EXTRA_VOLUME_PREFIX = "extra-"
"""The prefix of a template's volumes. It keeps a template from replacing or mounting one of the operator's volumes."""


def validator_pod(topology: Topology, node: NodePlan, image: Image, *, claim: str) -> Object:
    """Build the pod of a validator. ``claim`` is the name of its PersistentVolumeClaim."""
    world = topology.world.metadata
    template = topology.validator(node.name).spec
    meta = metadata(world, node.name, component="validator", validator=node.name)
    meta["annotations"] |= {TEMPLATE_HASH: template_hash(topology, node, image), NODE_ID: node.node_id}
    requests = sorted(requests_of(template.resources).items())
    meta["annotations"][REQUESTED_RESOURCES] = ",".join(f"{name}={amount}" for name, amount in requests)
    volumes = [
        {"name": DATA_VOLUME, "persistentVolumeClaim": {"claimName": claim}},
        *_config_volumes(world.name, f"{node.name}.json"),
        _secret_volume("keys", objects.key_dir_secret(node.name)),
        _identity_volume(topology, node),
        # This volume is present even if no sink needs a Secret yet, because volumes cannot be added to a running pod.
        _secret_volume("sinks", objects.sinks_secret(world.name), optional=True),
        _TOKEN_VOLUME,
        TMP_VOLUME,
        _access_volume(topology),
        *_with_prefix(template.volumes),
    ]
    mounts = [
        *_common_mounts(),
        {"name": "keys", "mountPath": files.KEYS_DIR, "readOnly": True},
        {"name": "identity", "mountPath": files.IDENTITY_DIR, "readOnly": True},
        {"name": "sinks", "mountPath": files.SINKS_DIR, "readOnly": True},
        {"name": "api-access", "mountPath": _TOKEN_DIR, "readOnly": True},
    ]
    spec: dict[str, Any] = {
        "hostname": node.name,
        "subdomain": objects.peers_service(world.name),
        "serviceAccountName": node.name,
        "restartPolicy": "Always",
        "containers": [_node_container(topology, template, f"{node.name}.json", mounts)],
        "volumes": volumes,
    }
    return build_pod(topology.world, template, image=image, metadata=meta, spec=spec)


def _identity_volume(topology: Topology, node: NodePlan) -> dict[str, Any]:
    identity = topology.validator(node.name).spec.identity.secret_ref
    return _secret_volume(
        "identity",
        identity.name if identity else objects.identity_secret(node.name),
        {"key": identity.key if identity else files.IDENTITY_FILE, "path": files.IDENTITY_FILE},
    )


def volume_claim(topology: Topology, node: NodePlan, *, name: str) -> Object:
    """Build the PersistentVolumeClaim for a validator's data directory."""
    template = topology.validator(node.name).spec
    spec: dict[str, Any] = {
        "accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": template.storage.size}},
    }
    if template.storage.storage_class_name:
        spec["storageClassName"] = template.storage.storage_class_name
    meta = metadata(topology.world.metadata, name, component="validator", validator=node.name)
    meta["annotations"][REQUESTED_STORAGE] = f"{template.storage.storage_class_name}/{template.storage.size}"
    claim = {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": meta, "spec": spec}
    return claim_metadata(template.storage).stamp(claim)


def claim_metadata(storage: VolumeSpec) -> GivenMetadata:
    """Return the labels and annotations that a template gives to a volume claim."""
    return GivenMetadata(labels=storage.labels, annotations=storage.annotations, overwrites=True)


def follower_deployment(topology: Topology, kind: str, image: Image) -> Object:
    """Build the Deployment of the gateways or of the observers.

    Their pods hold no key of the world. An init container generates a new network identity for each pod.
    """
    world = topology.world
    name, spec = objects.follower_name(world.name, kind), follower_spec(world, kind)
    template, file = spec.template, f"{files.follower_id(topology, kind)}.json"
    container = _node_container(topology, template, file, _common_mounts())
    container["env"].append({"name": "AGENTWORLD_DRAIN_SECONDS", "value": str(DRAIN_SECONDS)})
    make_identity = ["keys", "generate", "--force", f"{files.DATA_DIR}/{files.IDENTITY_FILE}"]
    identity = _container(template, IDENTITY_CONTAINER, make_identity)
    identity["volumeMounts"] = [mount for mount in _common_mounts() if mount["name"] in (DATA_VOLUME, "tmp")]
    pod_spec: dict[str, Any] = {
        "initContainers": [identity],
        "containers": [container],
        "volumes": [
            {"name": DATA_VOLUME, "emptyDir": {}},
            *_config_volumes(world.name, file),
            TMP_VOLUME,
            _access_volume(topology),
            *_with_prefix(template.volumes),
        ],
    }
    # Own the deprecated alias too. Otherwise the API server would restore a removed name from it.
    pod_spec["serviceAccountName"] = pod_spec["serviceAccount"] = files.follower_id(topology, kind)
    meta = metadata(world.metadata, name, component=kind)
    config = "".join(files.config_file(files.follower_config(topology, node)) for node in topology.followers(kind)[:1])
    restarted = {key: value for key, value in world.metadata.annotations.items() if key == RESTARTED_AT}
    # A pod reads these inputs only when it starts, and they are not part of its spec.
    inputs = [*variable_revisions(topology, template), *sorted(template.service_account_annotations.items())]
    if inputs:
        restarted["agentworld.dev/inputs-hash"] = digest_of(inputs)
    pod_meta = {
        "labels": dict(meta["labels"]),
        "annotations": {"agentworld.dev/config-hash": digest_of(config), **restarted},
    }
    pod = build_pod(world, template, image=image, metadata=pod_meta, spec=pod_spec)
    pod_template = {"metadata": pod["metadata"], "spec": pod["spec"]}
    # The first part of this hash covers the user's spec and the image. The second covers the whole pod template.
    hash_annotation = {TEMPLATE_HASH: f"{follower_hash(topology, kind, image)}.{digest_of(pod_template)}"}
    return {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {**meta, "annotations": {**meta["annotations"], **hash_annotation}},
        "spec": {
            "replicas": 0 if world.spec.hibernated else spec.replicas,
            "revisionHistoryLimit": 3,
            # Replace one pod at a time, and start its successor first, so that clients are always served.
            "strategy": {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}},
            "selector": {"matchLabels": selector(world.name, kind)},
            "template": pod_template,
        },
    }


def genesis_pod(topology: Topology, image: Image) -> Object:
    """Build the temporary observer pod that fetches the genesis of a shared world from ``spec.join.peers``.

    It has the network identity of the first validator, which is not running yet, so that the other parties can admit
    its peer id. It also enforces the access policy, because it follows the world for as long as it runs.
    """
    world, join = topology.world, topology.world.spec.join
    name, (template, _) = objects.genesis_pod(world.name), choose_template(world)
    assert join is not None
    args = ["observe", f"--world={world.spec.world_id}", f"--genesis-hash={join.genesis_hash}", "--host=0.0.0.0"]
    args += [f"--port={files.HTTP_PORT}", *(f"--peer={peer}" for peer in join.peers)]
    container = _container(template, NODE_CONTAINER, args)
    container["terminationMessagePolicy"] = "FallbackToLogsOnError"
    # The observer answers only once it has the genesis, so the pod counts as not started until then.
    container["ports"] = [{"name": "http", "containerPort": files.HTTP_PORT, "protocol": "TCP"}]
    container["startupProbe"] = _probe("/livez", period=2, failures=150)
    container["volumeMounts"] = [mount for mount in _common_mounts() if mount["name"] == "tmp"]
    volumes: list[dict[str, Any]] = [TMP_VOLUME, _access_volume(topology)]
    _add_access_file(topology, container)
    if topology.members:
        container["args"].append(f"--identity-file={files.IDENTITY_DIR}/{files.IDENTITY_FILE}")
        container["volumeMounts"].append({"name": "identity", "mountPath": files.IDENTITY_DIR, "readOnly": True})
        volumes.append(_identity_volume(topology, topology.members[0]))
    spec = {"hostname": "genesis", "serviceAccountName": name, "containers": [container], "volumes": volumes}
    meta = metadata(world.metadata, name, component="genesis")
    pod = as_helper(build_pod(world, template, image=image, metadata=meta, spec=spec))
    pod["metadata"]["annotations"][TEMPLATE_HASH] = digest_of(pod)
    return pod


def template_hash(topology: Topology, node: NodePlan, image: Image) -> str:
    """Return the hash that tells whether a validator's pod is outdated.

    It covers the image, the pod template, the node's configuration and restart requests. It omits the rest of the
    pod, so that a new operator which builds pods differently does not restart every validator.
    """
    validator = topology.validator(node.name)
    config = files.config_file(files.validator_config(topology, node))
    return _hash(topology, image, validator.spec, config, validator.metadata)


def follower_hash(topology: Topology, kind: str, image: Image) -> str:
    """Return the hash that tells whether the pods of the gateways or observers (``kind``) are outdated.

    It covers the image, the pod template, the nodes' configuration and restart requests.
    """
    template = follower_spec(topology.world, kind).template
    configs = [files.config_file(files.follower_config(topology, node)) for node in topology.followers(kind)[:1]]
    return _hash(topology, image, template, "".join(configs))


def _hash(topology: Topology, image: Image, template: PodTemplate, config: str, *other_metadata: Metadata) -> str:
    image_spec, all_annotations = (
        topology.world.spec.image,
        [item.annotations for item in (topology.world.metadata, *other_metadata)],
    )
    restarts = [annotations[RESTARTED_AT] for annotations in all_annotations if RESTARTED_AT in annotations]
    return digest_of(
        [
            image_spec.reference(image.reference),
            image_spec.pull_policy,
            [secret.name for secret in image_spec.pull_secrets],
            as_manifest(template, PodTemplate),
            config,
            *restarts,
            *variable_revisions(topology, template),
            "protected",  # The hashes on running pods include this word. Nodes reload the access file itself.
        ]
    )


def image_of(template: Mapping[str, Any]) -> str:
    """Return the node's image in a pod or pod template. Admission may have changed it; see ``plan.requested``."""
    return str(main_container(template).get("image", ""))


def _node_container(
    topology: Topology, template: PodTemplate, config: str, mounts: list[dict[str, Any]]
) -> dict[str, Any]:
    args = ["node", "--config", f"{files.CONFIG_DIR}/{config}"]
    ports = {"p2p": topology.world.spec.network.port, "http": files.HTTP_PORT}
    container = {
        **_container(template, NODE_CONTAINER, args),
        "ports": [{"name": name, "containerPort": port, "protocol": "TCP"} for name, port in ports.items()],
        # This puts the end of the log into the pod's status, from which the operator reports why a node crashed.
        "terminationMessagePolicy": "FallbackToLogsOnError",
        # Python's imports are slow on a busy machine. Once a node is loading its data, it answers /livez, however long
        # the loading takes.
        "startupProbe": _probe("/livez", period=2, failures=150),
        "livenessProbe": _probe("/livez", period=10, failures=6),
        "readinessProbe": _probe("/readyz", period=3, failures=3),
        "volumeMounts": [*mounts, *_with_prefix(template.volume_mounts)],
    }
    _add_access_file(topology, container)
    return container


def _add_access_file(topology: Topology, container: dict[str, Any]) -> None:
    """Add the access file and the internal port to the container of a node."""
    access_file, port = f"{files.ACCESS_DIR}/{ACCESS_FILE}", topology.world.spec.network.internal_port
    container["args"] += ["--access-file", access_file, "--internal-port", str(port)]
    container["ports"].append({"name": INTERNAL_PORT_NAME, "containerPort": port, "protocol": "TCP"})
    container["volumeMounts"].append({"name": "access", "mountPath": files.ACCESS_DIR, "readOnly": True})


def _with_prefix(items: Iterable[ExtraVolume | ExtraMount]) -> list[dict[str, Any]]:
    return [{**as_manifest(item), "name": EXTRA_VOLUME_PREFIX + item.name} for item in items]


def _container(template: PodTemplate, name: str, args: list[str]) -> dict[str, Any]:
    return {"name": name, "args": args, "env": list(template.env)}


def _common_mounts() -> list[dict[str, Any]]:
    return [
        {"name": DATA_VOLUME, "mountPath": files.DATA_DIR},
        {"name": "config", "mountPath": files.CONFIG_DIR, "readOnly": True},
        {"name": "genesis", "mountPath": files.GENESIS_DIR, "readOnly": True},
        {"name": "place", "mountPath": files.PLACE_DIR, "readOnly": True},
        {"name": "tmp", "mountPath": "/tmp"},  # noqa: S108
    ]


def _config_volumes(world: str, config: str) -> list[dict[str, Any]]:
    """Return the volumes for the genesis and for the node's configuration file, peers file, settings and place."""
    items = [{"key": key, "path": key} for key in (config, PEERS_FILE, SETTINGS_FILE)]
    return [
        {"name": "config", "configMap": {"name": objects.node_config(world), "items": items, "defaultMode": 0o444}},
        {"name": "genesis", "configMap": {"name": objects.genesis_config(world), "defaultMode": 0o444}},
        _PLACE_VOLUME,
    ]


def _access_volume(topology: Topology) -> dict[str, Any]:
    return _secret_volume("access", objects.access_secret(topology.world.name))


def _secret_volume(
    volume: str, secret: str, item: Mapping[str, str] | None = None, *, optional: bool = False
) -> dict[str, Any]:
    source: dict[str, Any] = {"secretName": secret, "defaultMode": 0o440}
    if optional:
        source["optional"] = True
    if item:
        source["items"] = [dict(item)]
    return {"name": volume, "secret": source}


def _probe(path: str, *, period: int, failures: int) -> dict[str, Any]:
    return {
        "httpGet": {"path": path, "port": INTERNAL_PORT_NAME, "scheme": "HTTPS"},
        "periodSeconds": period,
        "timeoutSeconds": 5,
        "failureThreshold": failures,
    }


_PLACE_TOKEN = {"path": files.TOKEN_FILE, "audience": "agentworld.dev/place", "expirationSeconds": 86_400}
_PLACE_VOLUME = {
    "name": "place",
    "projected": {"defaultMode": 0o440, "sources": [{"serviceAccountToken": _PLACE_TOKEN}]},
}
"""The volume from which a node learns the UID of its ServiceAccount. No server accepts the audience of this token."""

_TOKEN_DIR = "/var/run/secrets/kubernetes.io/serviceaccount"  # noqa: S105 - a path, not a password
_NAMESPACE = {"path": "namespace", "fieldRef": {"apiVersion": "v1", "fieldPath": "metadata.namespace"}}
_TOKEN_VOLUME = {
    "name": "api-access",
    "projected": {
        "defaultMode": 0o440,
        "sources": [
            {"serviceAccountToken": {"path": "token", "expirationSeconds": 3600}},
            {"configMap": {"name": "kube-root-ca.crt", "items": [{"key": "ca.crt", "path": "ca.crt"}]}},
            {"downwardAPI": {"items": [_NAMESPACE]}},
        ],
    },
}
"""The volume with a short-lived token of the pod's ServiceAccount, which validators need to renew their Leases."""
