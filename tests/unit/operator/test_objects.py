"""Tests that the Kubernetes objects planned for a World are valid, restricted, least-privileged and complete."""

import dataclasses
from collections.abc import Iterator
from typing import Any

import pytest
from kubernetes_validate import validate

from agentworld_core.membership.directory import key_entry
from agentworld_core.planning.genesis import build_genesis
from agentworld_core.planning.rollout import RESTARTED_AT
from agentworld_core.planning.topology import Topology, plan_world
from agentworld_core.signing import Ed25519Signer
from agentworld_operator.plan import files, services
from agentworld_operator.plan.canary import canary_pod
from agentworld_operator.plan.pod_state import is_restarting, read_pod_state
from agentworld_operator.plan.pods import (
    Image,
    follower_deployment,
    follower_hash,
    template_hash,
    validator_pod,
    volume_claim,
)
from agentworld_operator.plan.sinks import plan_sinks
from agentworld_operator.resources.objects import labels, selector
from agentworld_util.clock import parse_time
from tests.unit.core.manifests.samples import validator, world

IMAGE = Image(reference="node:1")
SIGNER = Ed25519Signer(b"s" * 32)
KUBERNETES = "1.33"

PAGER = {"url": "http://am.monitoring", "secretRef": {"name": "pager"}}
SINKS = plan_sinks(
    world(revocation={"delivery": {"sinks": [{"alertmanager": PAGER}, {"webhook": {"url": "http://192.0.2.7"}}]}}),
    {
        ("Secret", "default", "pager"): {"data": {"token": "eA=="}},
        ("Service", "monitoring", "am"): {
            "spec": {"selector": {"app": "am"}, "ports": [{"port": 80, "targetPort": "web"}]}
        },
    },
)


def topology(replicas: int = 4, **spec: Any) -> Topology:
    return plan_world(world(validators={"replicas": replicas, **spec.pop("template", {})}, **spec), [], [])


def canary(*, keeps_volume: bool = True, **template: Any) -> dict[str, Any]:
    """Return the canary pod for a change to the template of a running validator."""
    plans = [topology(), topology(template={"template": template})]
    before, after = (validator_pod(plan, plan.members[0], IMAGE, claim="aurora-0") for plan in plans)
    return canary_pod(plans[1].world.metadata, after, before, keeps_volume=keeps_volume, now_ms=1)


def pods(image: Image = IMAGE) -> Iterator[tuple[str, dict[str, Any]]]:
    plan = topology()
    yield "validator", validator_pod(plan, plan.members[0], image, claim="aurora-0")["spec"]
    for kind in ("gateway", "observer"):
        yield kind, follower_deployment(plan, kind, image)["spec"]["template"]["spec"]


def everything() -> list[dict[str, Any]]:
    plan = topology(observers={"replicas": 2, "service": {"type": "NodePort"}})
    node = plan.members[0]
    return [
        validator_pod(plan, node, IMAGE, claim="aurora-0"),
        canary(),
        volume_claim(plan, node, name="aurora-0"),
        *(follower_deployment(plan, kind, IMAGE) for kind in ("gateway", "observer")),
        services.peers_service(plan),
        *(services.follower_service(plan, kind) for kind in ("gateway", "observer")),
        services.disruption_budget(plan) or {},
        *services.network_policies(plan, "operators", sinks=SINKS.egress),
        SINKS.secret or {},
        *services.node_access(plan, node),
        *services.leases(plan, last_term=3),
        files.node_config_map(plan, {"aurora-0": "12D3"}, {}),
        files.genesis_config_map(plan.world.metadata, b"genesis"),
        files.documents_config_map(plan.world.metadata, "aurora-membership", {"directory.cbor": b"d"}),
        files.identity_secret(plan.world.metadata, "aurora-0", SIGNER),
        files.key_secret(plan.world.metadata, "aurora-0", 1, SIGNER),
        files.key_dir_secret(plan.world.metadata, "aurora-0", {1: SIGNER}, SIGNER.key_id),
    ]


@pytest.mark.parametrize("obj", everything(), ids=lambda obj: f"{obj['kind']}-{obj['metadata']['name']}")
def test_every_object_is_valid_against_the_kubernetes_schema(obj):
    validate(obj, KUBERNETES, strict=True)


@pytest.mark.parametrize(("name", "spec"), list(pods()))
def test_pods_meet_the_restricted_pod_security_standard(name, spec):
    assert not {"hostNetwork", "hostPID", "hostIPC", "hostUsers"} & spec.keys(), name
    allowed = {"configMap", "secret", "projected", "emptyDir", "persistentVolumeClaim"}
    assert all(len((volume.keys() - {"name"}) & allowed) == 1 for volume in spec["volumes"])
    pod = spec["securityContext"]
    assert pod["runAsNonRoot"] is True
    assert pod["runAsUser"] == pod["runAsGroup"] == pod["fsGroup"] == 10001
    assert pod["seccompProfile"] == {"type": "RuntimeDefault"}
    for container in [*spec.get("initContainers", []), *spec["containers"]]:
        context = container["securityContext"]
        assert context["allowPrivilegeEscalation"] is False
        assert context["privileged"] is False
        assert context["readOnlyRootFilesystem"] is True
        assert context["runAsNonRoot"] is True
        assert context["capabilities"] == {"drop": ["ALL"]}
        assert all("hostPort" not in port for port in container.get("ports", []))
        assert {"requests", "limits"} <= container["resources"].keys()
        assert container["imagePullPolicy"] == "IfNotPresent"


def test_pods_set_no_user_id_if_the_cluster_assigns_one():
    for name, spec in pods(Image(reference="node:1", user_id=None)):
        contexts = [spec["securityContext"], *(container["securityContext"] for container in spec["containers"])]
        assert not {"runAsUser", "runAsGroup", "fsGroup"} & {field for context in contexts for field in context}, name
        assert all(context["runAsNonRoot"] is True for context in contexts), name


@pytest.mark.parametrize(("name", "spec"), list(pods()))
def test_pods_have_probes_and_a_grace_period_and_only_validators_get_a_token(name, spec):
    assert spec["automountServiceAccountToken"] is False
    assert spec["enableServiceLinks"] is False
    assert spec["terminationGracePeriodSeconds"] >= 15
    container = spec["containers"][0]
    assert container["livenessProbe"]["httpGet"]["path"] == "/livez"
    assert container["readinessProbe"]["httpGet"]["path"] == "/readyz"
    assert container["startupProbe"]["periodSeconds"] * container["startupProbe"]["failureThreshold"] >= 120
    assert ("api-access" in [volume["name"] for volume in spec["volumes"]]) == (name == "validator")


@pytest.mark.parametrize(("name", "spec"), list(pods()))
def test_every_mount_has_a_volume_and_only_data_and_tmp_are_writable(name, spec):
    volumes = [volume["name"] for volume in spec["volumes"]]
    assert len(volumes) == len(dict.fromkeys(volumes)), name
    for mount in spec["containers"][0]["volumeMounts"]:
        assert mount["name"] in volumes
        assert mount.get("readOnly", False) == (mount["mountPath"] not in ("/data", "/tmp"))


def test_private_keys_appear_only_in_secrets():
    pem = SIGNER.pem().decode().splitlines()[1]
    for obj in everything():
        if obj["kind"] != "Secret":
            assert pem not in str(obj)


def test_node_role_grants_access_only_to_its_leases():
    plan = topology()
    _, role, binding = services.node_access(plan, plan.members[2])
    assert role["rules"] == [
        {
            "apiGroups": ["coordination.k8s.io"],
            "resources": ["leases"],
            "resourceNames": ["aurora-sequencer", "aurora-reconcile", "aurora-replay-aurora-2"],
            "verbs": ["get", "watch", "update", "patch"],
        }
    ]
    assert binding["subjects"][0]["name"] == "aurora-2"


def test_leader_lease_continues_from_the_last_term():
    assert services.leases(topology(), last_term=0)[0]["spec"] == {}
    assert services.leases(topology(), last_term=7)[0]["spec"] == {"leaseTransitions": 6}


def test_template_is_applied_to_the_pod_and_claim_and_keeps_the_operators_labels():
    template = {
        "template": {
            "nodeSelector": {"disk": "fast"},
            "tolerations": [{"key": "dedicated", "operator": "Exists"}],
            "affinity": {"nodeAffinity": {}},
            "topologySpreadConstraints": [{"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule"}],
            "priorityClassName": "high",
            "podLabels": {"team": "a"},
            "podAnnotations": {"note": "b"},
            "resources": {"requests": {"cpu": "1"}},
            "env": [{"name": "HTTPS_PROXY", "value": "http://proxy.example:3128"}],
            "storage": {"size": "7Gi", "storageClassName": "fast", "labels": {"cost": "x"}, "annotations": {"n": "1"}},
        }
    }
    plan = topology(template=template)
    node = plan.members[0]
    pod = validator_pod(plan, node, IMAGE, claim="c")
    assert pod["metadata"]["labels"].items() >= {"team": "a", **labels("aurora", "validator", "aurora-0")}.items()
    assert pod["metadata"]["annotations"]["note"] == "b"
    spec = pod["spec"]
    assert (spec["nodeSelector"], spec["priorityClassName"]) == ({"disk": "fast"}, "high")
    assert spec["topologySpreadConstraints"][0]["topologyKey"] == "zone"
    assert spec["tolerations"][0]["key"] == "dedicated"
    assert spec["affinity"] == {"nodeAffinity": {}}
    assert spec["containers"][0]["resources"] == {"requests": {"cpu": "1"}}
    assert spec["containers"][0]["env"][-1] == {"name": "HTTPS_PROXY", "value": "http://proxy.example:3128"}
    meta = volume_claim(plan, node, name="c")["metadata"]
    assert (meta["labels"]["cost"], meta["annotations"]["n"]) == ("x", "1")
    claim = volume_claim(plan, node, name="c")["spec"]
    assert (claim["resources"]["requests"]["storage"], claim["storageClassName"]) == ("7Gi", "fast")


@pytest.mark.parametrize(("kind", "field"), [("gateway", "gateway"), ("observer", "observers")])
def test_gateway_and_observer_templates_apply_to_all_their_containers(kind, field):
    template = {
        "resources": {"limits": {"cpu": "250m"}},
        "nodeSelector": {"disk": "fast"},
        "tolerations": [{"key": "dedicated", "operator": "Exists"}],
        "affinity": {"nodeAffinity": {}},
        "topologySpreadConstraints": [{"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule"}],
        "priorityClassName": "high",
        "podLabels": {"team": "a"},
        "podAnnotations": {"note": "b"},
    }
    pod = follower_deployment(topology(**{field: {"template": template}}), kind, IMAGE)["spec"]["template"]
    assert pod["metadata"]["labels"].items() >= {"team": "a", **labels("aurora", kind)}.items()
    assert pod["metadata"]["annotations"]["note"] == "b"
    spec = pod["spec"]
    assert spec.pop("tolerations")[:1] == template.pop("tolerations")
    assert {name: spec[name] for name in template if name in spec} == {
        name: value for name, value in template.items() if name not in ("resources", "podLabels", "podAnnotations")
    }
    for container in (*spec["initContainers"], *spec["containers"]):
        assert container["resources"] == {"limits": {"cpu": "250m"}}


@pytest.mark.parametrize(
    ("said", "added"),
    [
        ([], ["not-ready", "unreachable"]),
        ([{"key": "dedicated", "operator": "Exists"}], ["not-ready", "unreachable"]),
        ([{"key": "node.kubernetes.io/unreachable", "operator": "Exists", "tolerationSeconds": 600}], ["not-ready"]),
        ([{"operator": "Exists"}], []),
        ([{"operator": "Exists", "effect": "NoSchedule"}], ["not-ready", "unreachable"]),
    ],
)
def test_gateway_is_evicted_quickly_from_a_dead_machine_unless_overridden(said, added):
    template = {"template": {"tolerations": said}}
    plan = topology(gateway=template, template=template)
    found = follower_deployment(plan, "gateway", IMAGE)["spec"]["template"]["spec"].get("tolerations", [])
    assert found[: len(said)] == said
    assert [(item["key"], item["tolerationSeconds"]) for item in found[len(said) :]] == [
        (f"node.kubernetes.io/{taint}", 5) for taint in added
    ]
    assert validator_pod(plan, plan.members[0], IMAGE, claim="c")["spec"].get("tolerations", []) == said


@pytest.mark.parametrize(
    ("own", "says"),
    [({}, "false"), ({"podLabels": {"sidecar.istio.io/inject": "true"}}, "true")],
    ids=["unsaid", "said"],
)
def test_pods_opt_out_of_service_meshes_unless_overridden(own, says):
    plan = topology(gateway={"template": own}, template={"template": own})
    follower = follower_deployment(plan, "gateway", IMAGE)["spec"]["template"]
    for pod in (follower, validator_pod(plan, plan.members[0], IMAGE, claim="c")):
        assert pod["metadata"]["labels"]["sidecar.istio.io/inject"] == says
        assert pod["metadata"]["labels"]["istio.io/dataplane-mode"] == "none"
        assert pod["metadata"]["annotations"]["linkerd.io/inject"] == "disabled"


def test_gateways_and_observers_are_safe_to_evict_but_validators_are_not():
    """The cluster autoscaler keeps any machine that runs a pod with an emptyDir, unless the pod has this annotation."""
    name, plan = "cluster-autoscaler.kubernetes.io/safe-to-evict", topology()
    for kind in ("gateway", "observer"):
        follower = follower_deployment(plan, kind, IMAGE)["spec"]["template"]
        assert follower["metadata"]["annotations"][name] == "true"
    assert name not in validator_pod(plan, plan.members[0], IMAGE, claim="c")["metadata"]["annotations"]
    kept = topology(gateway={"template": {"podAnnotations": {name: "false"}}})
    assert follower_deployment(kept, "gateway", IMAGE)["spec"]["template"]["metadata"]["annotations"][name] == "false"


@pytest.mark.parametrize("kind", ["gateway", "observer"])
def test_default_follower_limits_are_one_cpu_and_2gi_per_container(kind):
    spec = follower_deployment(topology(), kind, IMAGE)["spec"]["template"]["spec"]
    for container in (*spec["initContainers"], *spec["containers"]):
        assert container["resources"]["limits"] == {"cpu": "1", "memory": "2Gi"}


def test_template_hash_changes_with_image_and_config_but_not_with_replicas():
    plan, node = topology(), topology().members[0]
    same = template_hash(plan, node, IMAGE)
    assert template_hash(topology(5), node, IMAGE) == same
    assert template_hash(plan, node, Image(reference="node:2")) != same
    assert template_hash(topology(image={"tag": "9"}), node, IMAGE) != same
    assert template_hash(topology(sequencer={"leaseDuration": "20s"}), node, IMAGE) != same


TEMPLATE = {
    "resources": {"requests": {"cpu": "1"}, "limits": {"memory": "2Gi"}},
    "nodeSelector": {"disk": "fast"},
    "tolerations": [{"key": "dedicated", "operator": "Exists"}],
    "topologySpreadConstraints": [{"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule"}],
    "priorityClassName": "high",
    "podLabels": {"team": "a"},
    "podAnnotations": {"note": "b"},
    "storage": {"size": "20Gi"},
}
CHANGED = {
    "image": {"repository": "registry/node", "tag": "9", "pullPolicy": "Always", "pullSecrets": [{"name": "pull"}]},
    "network": {"port": 4100},
    "sequencer": {"leaseDuration": "20s"},
    "mempool": {"maxActions": 5000, "maxPerActor": 9, "expiry": "1m"},
    "storage": {"retainSnapshots": 3},
    "gateway": {"rateLimit": {"requestsPerSecond": 5}},
}


@pytest.mark.parametrize(
    ("spec", "own", "released"),
    [
        ({}, {}, "046242b393a1b069"),
        ({}, TEMPLATE, "417e4c9820de7e5e"),
        ({}, {"roles": ["storage", "observer"]}, "539fecf6aede17b6"),
        ({}, {"roles": ["executor", "sequencer"]}, "331da8d89ca94133"),
        (CHANGED, {}, "7a13768bb07c4a22"),
        (CHANGED, TEMPLATE, "82bd0801b2da3cc5"),
    ],
)
def test_validator_template_hash_is_unchanged_since_the_release(spec, own, released):
    """``released`` is the hash that operator 0.7.0 writes on pods. A different hash would mark them as outdated."""
    plan = plan_world(world(**spec), [validator("own", **own)], [])
    node = next(node for node in plan.nodes if node.name == "own")
    assert template_hash(plan, node, IMAGE) == released


@pytest.mark.parametrize(
    ("spec", "released"),
    [
        ({}, "a5da8aaeb22a1c51"),
        (CHANGED, "c49847fd411656f5"),
        ({"gateway": {"template": {key: TEMPLATE[key] for key in TEMPLATE if key != "storage"}}}, "1bcb6e79963dc155"),
    ],
)
def test_gateway_template_hash_is_unchanged_since_the_release(spec, released):
    """``released`` is the hash that operator 0.7.0 writes on Deployments."""
    assert follower_hash(plan_world(world(**spec), [], []), "gateway", IMAGE) == released


def test_restarted_at_annotation_changes_the_hash_of_all_pods_or_of_one_validator():
    asked = {"annotations": {RESTARTED_AT: "2026-12-21"}}
    plan, one = topology(), plan_world(world(), [validator("own", asked), validator("other")], [])
    metadata = dataclasses.replace(plan.world.metadata, **asked)
    every = plan_world(dataclasses.replace(plan.world, metadata=metadata), [], [])
    changed = [template_hash(every, node, IMAGE) != template_hash(plan, node, IMAGE) for node in plan.members]
    assert (all(changed), follower_hash(every, "gateway", IMAGE) != follower_hash(plan, "gateway", IMAGE)) == (
        True,
        True,
    )
    without = plan_world(world(), [validator("own"), validator("other")], [])
    hashes = [{node.name: template_hash(p, node, IMAGE) for node in p.members} for p in (one, without)]
    assert [name for name in hashes[0] if hashes[0][name] != hashes[1][name]] == ["own"]


@pytest.mark.parametrize(
    ("replicas", "by_hand", "stay"),
    [(1, 0, None), (3, 0, None), (4, 0, 3), (7, 0, 5), (1, 3, 3), (4, 3, 5), (3, 4, 5), (0, 4, 3)],
)
def test_disruption_budget_keeps_a_quorum_of_all_validators(replicas, by_hand, stay):
    mine = [validator(f"hand-{number}") for number in range(by_hand)]
    made = services.disruption_budget(plan_world(world(validators={"replicas": replicas}), mine, []))
    assert (made["spec"]["minAvailable"] if made else None) == stay
    assert made is None or "maxUnavailable" not in made["spec"], "Kubernetes would not count those made by hand"


def test_disruption_budget_does_not_let_a_ready_non_member_stand_in_for_a_member():
    plan = topology(5)
    members = [node for node in plan.members if node.name != "aurora-4"]
    smaller = topology(4)
    keys = dict.fromkeys([*smaller.governance_keys, *(node.key for node in members)], key_entry(SIGNER.public_key, 1))
    genesis = build_genesis(smaller, {node.name: "12D3" for node in members}, keys, created_at_ms=1)
    directory = genesis.directory
    joining = services.disruption_budget(plan, directory, ["aurora-0", "aurora-1", "aurora-2", "aurora-3"])
    ready = services.disruption_budget(plan, directory, [node.name for node in plan.members])
    assert [made["spec"]["minAvailable"] for made in (joining, ready) if made] == [3, 4]


def test_network_policies_admit_peers_operator_and_clients_and_can_be_disabled():
    validators, gateway = services.network_policies(topology(), "operators")
    ports = [rule["ports"] for rule in validators["spec"]["ingress"]]
    assert [[port["port"] for port in row] for row in ports] == [[4001, 8080], [8080], [8081]]
    operator = validators["spec"]["ingress"][1]["from"][0]
    assert operator["namespaceSelector"] == {"matchLabels": {"kubernetes.io/metadata.name": "operators"}}
    assert {"podSelector": {}} in gateway["spec"]["ingress"][1]["from"]
    assert services.network_policies(topology(network={"networkPolicy": False}), "operators") == []


def test_network_policies_allow_api_server_ports_dns_and_metrics_readers():
    prometheus = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "monitoring"}}}
    validators, gateway = services.network_policies(
        topology(), "operators", api_server_ports=(8443,), readers=(prometheus,)
    )
    assert [port["port"] for port in validators["spec"]["egress"][-1]["ports"]] == [8443]
    assert prometheus in validators["spec"]["ingress"][1]["from"]
    for policy in (validators, gateway):
        assert {"port": 5353, "protocol": "UDP"} in policy["spec"]["egress"][0]["ports"]


@pytest.mark.parametrize("kind", ["ClusterIP", "NodePort", "LoadBalancer"])
def test_only_observers_expose_their_peer_port_outside_the_world(kind):
    service = {"type": kind, "port": 80, "peerPort": 4100, "annotations": {"a": "b"}}
    plan = topology(gateway={"service": {"type": kind}}, observers={"replicas": 1, "service": service})
    made = services.follower_service(plan, "observer")
    assert made["metadata"]["annotations"]["a"] == "b"
    ports = {port["name"]: port["port"] for port in made["spec"]["ports"]}
    assert ports == ({"http": 80} if kind == "ClusterIP" else {"http": 80, "p2p": 4100})
    to_anybody = {
        policy["metadata"]["name"]: [
            port["port"] for rule in policy["spec"]["ingress"] if "from" not in rule for port in rule["ports"]
        ]
        for policy in services.network_policies(plan, "operators")
    }
    gateway, observers = ([], []) if kind == "ClusterIP" else ([8080], [4001, 8080])
    assert to_anybody == {"aurora-validators": [], "aurora-gateway": gateway, "aurora-observer": observers}


@pytest.mark.parametrize(
    ("service", "status", "address"),
    [
        ({"type": "ClusterIP", "ports": [{"name": "http", "port": 8080}]}, {}, ""),
        ({"type": "NodePort", "ports": [{"name": "p2p", "port": 4001, "nodePort": 31000}]}, {}, "[2001:db8::1]:31000"),
        ({"type": "LoadBalancer", "ports": [{"name": "p2p", "port": 4001, "nodePort": 31000}]}, {}, ""),
        ({"type": "LoadBalancer", "ports": [{"name": "p2p", "port": 4001}]}, {"ip": "192.0.2.9"}, "192.0.2.9:4001"),
        ({"type": "LoadBalancer", "ports": [{"name": "p2p", "port": 4001}]}, {"hostname": "lb.test"}, "lb.test:4001"),
    ],
)
def test_observer_address_comes_from_the_node_port_or_load_balancer(service, status, address):
    live = {"spec": service, "status": {"loadBalancer": {"ingress": [status]} if status else {}}}
    assert services.peer_address(live, ["", "2001:db8::1"]) == address
    assert services.peer_address(None, ["192.0.2.1"]) == ""


def test_peers_service_publishes_pods_before_they_are_ready():
    service = services.peers_service(topology())["spec"]
    assert (service["clusterIP"], service["publishNotReadyAddresses"]) == ("None", True)
    pod = validator_pod(topology(), topology().members[0], IMAGE, claim="c")
    assert service["selector"].items() <= pod["metadata"]["labels"].items()
    assert (pod["spec"]["hostname"], pod["spec"]["subdomain"]) == ("aurora-0", "aurora-peers")


def test_gateway_generates_its_own_identity_and_mounts_only_the_access_secret():
    deployment = follower_deployment(topology(gateway={"replicas": 3}), "gateway", IMAGE)
    spec = deployment["spec"]["template"]["spec"]
    assert deployment["spec"]["replicas"] == 3
    assert spec["initContainers"][0]["args"] == ["keys", "generate", "--force", "/data/identity.pem"]
    assert [volume["secret"]["secretName"] for volume in spec["volumes"] if "secret" in volume] == ["aurora-access"]
    assert deployment["spec"]["selector"]["matchLabels"] == selector("aurora", "gateway")
    drain = {entry["name"]: entry["value"] for entry in spec["containers"][0]["env"]}["AGENTWORLD_DRAIN_SECONDS"]
    assert 0 < int(drain) < spec["terminationGracePeriodSeconds"], "clients are sent to it for a moment more"


def test_standalone_validator_with_a_custom_id_is_addressed_by_its_pod_name():
    mine = validator("hand", validatorId="handmade", identity={"secretRef": {"name": "mine", "key": "id"}})
    plan = plan_world(world(), [mine], [])
    node = next(node for node in plan.nodes if node.name == "hand")
    pod = validator_pod(plan, node, IMAGE, claim="hand")
    identity = next(volume for volume in pod["spec"]["volumes"] if volume["name"] == "identity")
    assert identity["secret"]["secretName"] == "mine"
    assert identity["secret"]["items"] == [{"key": "id", "path": "identity.pem"}]
    assert files.validator_config(plan, node).node_id == "handmade"
    assert '"hand.aurora-peers:4001"' in files.peers_document(plan, {"hand": "12D3"}, {})


def test_canary_requests_only_the_resources_that_the_new_pod_adds():
    def asked(**resources: dict[str, str]) -> dict[str, dict[str, str]]:
        return dict(canary(resources=resources)["spec"]["containers"][0]["resources"])

    more = asked(requests={"cpu": "1", "memory": "256Mi"}, limits={"memory": "2Gi", "example.com/gpu": "1"})
    assert more["requests"] == {"cpu": "900m", "memory": "0", "example.com/gpu": "1"}
    assert more["limits"] == {"memory": "2Gi", "example.com/gpu": "1"}
    assert asked(requests={"cpu": "10m"}) == {"requests": {"cpu": "0"}, "limits": {}}


def test_canary_is_scheduled_like_the_new_pod_but_without_anti_affinity():
    alone = {"requiredDuringSchedulingIgnoredDuringExecution": [{"topologyKey": "kubernetes.io/hostname"}]}
    placed = {"nodeSelector": {"disk": "fast"}, "affinity": {"podAntiAffinity": alone, "podAffinity": alone}}
    made = canary(**placed, podLabels={"team": "sea"})
    assert made["spec"]["nodeSelector"] == {"disk": "fast"}
    assert made["spec"]["affinity"] == {"podAffinity": alone}
    assert made["spec"]["volumes"] == [{"name": "data", "persistentVolumeClaim": {"claimName": "aurora-0"}}]
    assert "volumeMounts" not in made["spec"]["containers"][0]
    assert made["metadata"]["labels"]["team"] == "sea"
    assert canary(keeps_volume=False)["spec"]["volumes"] == []


def test_pod_counts_as_restarting_until_it_is_first_ready():
    """The kubelet reports Ready as False from the moment the pod is created."""
    made, begun, ready = (f"2026-01-01T00:00:{second:02}Z" for second in (1, 3, 9))
    meta = {"name": "aurora-0", "creationTimestamp": made}

    def restarts(status: str, since: str, *containers: dict[str, Any]) -> bool:
        condition = {"type": "Ready", "status": status, "lastTransitionTime": since}
        pod = {"metadata": meta, "status": {"conditions": [condition], "containerStatuses": list(containers)}}
        return is_restarting(read_pod_state("aurora-0", pod), now_ms=(parse_time(made) or 0) + 60_000)

    running = {"state": {"running": {"startedAt": begun}}}
    assert restarts("False", made)
    assert restarts("False", made, {"state": {"waiting": {"reason": "ContainerCreating"}}})
    assert restarts("False", made, {**running, "started": False})
    assert restarts("False", made, {**running, "started": True})
    assert not restarts("True", ready, {**running, "started": True})
    assert not restarts("False", ready, {**running, "started": True}), "it was ready, and is not any more"
