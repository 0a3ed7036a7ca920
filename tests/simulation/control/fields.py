"""The values that the simulator gives to the fields of the five kinds, and the fields that it leaves out.

A field of a CRD must be in a setting below, be named by an edit in ``edits``, or be excluded with a reason.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from tests.simulation.control.user import Spec

_TERM = {"matchExpressions": [{"key": "kubernetes.io/os", "operator": "In", "values": ["linux"]}]}
_SPREAD = {"topologyKey": "kubernetes.io/hostname", "whenUnsatisfiable": "ScheduleAnyway"}

POD_SETTINGS: list[Spec] = [
    {"resources": {"requests": {"cpu": "20m"}, "limits": {"memory": "2Gi"}}},
    {"env": [{"name": "TEAM", "value": "games"}]},
    {"nodeSelector": {"kubernetes.io/os": "linux"}},
    {"tolerations": [{"key": "spot", "operator": "Exists"}]},
    {"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [_TERM]}}}},
    {"topologySpreadConstraints": [{**_SPREAD, "labelSelector": {"matchLabels": {"team": "games"}}}]},
    {"priorityClassName": "games"},
    {"podLabels": {"team": "games"}},
    {"podAnnotations": {"example.com/team": "games"}},
    {"serviceAccountAnnotations": {"example.com/team": "games"}},
    {"volumes": [{"name": "scratch", "emptyDir": {}}], "volumeMounts": [{"name": "scratch", "mountPath": "/scratch"}]},
]

VALIDATOR_SETTINGS: list[Spec] = [
    *POD_SETTINGS,
    {"storage": {"size": "20Gi"}},
    {"storage": {"maxSize": "100Gi"}},
    {"storage": {"labels": {"team": "games"}, "annotations": {"example.com/team": "games"}}},
]

# The clients of the simulator and of the real cluster use plain HTTP.
_NODE_PORT = {"type": "NodePort", "loadBalancerEndsTls": True}
_SERVICE_SETTINGS: list[Spec] = [
    {"service": {"port": 80, "annotations": {"example.com/team": "games"}}},
    {"service": {**_NODE_PORT, "externalTrafficPolicy": "Local"}},
    {"service": {**_NODE_PORT, "type": "LoadBalancer", "loadBalancerSourceRanges": ["192.0.2.0/24"]}},
    {"networkPolicyPeers": [{"podSelector": {}}]},
]
_INGRESS = {"host": "aurora.example", "className": "nginx", "annotations": {"example.com/team": "games"}}
_ROUTE = {"parentRefs": [{"name": "public"}], "hostnames": ["aurora.example"], "annotations": {"example.com/a": "b"}}
_ISSUER = {"issuer": "https://127.0.0.1:9", "audience": "aurora"}
_DELIVERY = {"maxPending": 100, "maxAttempts": 3, "backoff": "2s", "maxBackoff": "1m", "timeout": "5s"}

WORLD_SETTINGS: list[Spec] = [
    *({"validators": {"template": item}} for item in VALIDATOR_SETTINGS),
    *({"gateway": {"template": item}} for item in POD_SETTINGS),
    *({"observers": {"replicas": 1, "template": item}} for item in POD_SETTINGS),
    *({"gateway": item} for item in _SERVICE_SETTINGS),
    *({"observers": {"replicas": 1, **item}} for item in _SERVICE_SETTINGS),
    {"gateway": {"service": {**_NODE_PORT, "nodePort": 30080}}},
    {"observers": {"replicas": 1, "service": {**_NODE_PORT, "nodePort": 30081, "peerPort": 4002}}},
    {"gateway": {"rateLimit": {"requestsPerSecond": 5000, "burst": 9000}, "actionsPerAgent": 500}},
    {"gateway": {"page": False, "hosts": ["aurora.example"]}},
    {"gateway": {"ingress": {**_INGRESS, "tls": {"secretRef": {"name": "tls"}}}}},
    {"gateway": {"httpRoute": {**_ROUTE, "disableTimeout": False}}},
    {"gateway": {"access": {"anonymous": "Read", "players": {**_ISSUER, "claims": {"team": ["games"]}}}}},
    {"gateway": {"access": {"anonymous": "Read", "players": {"issuers": [_ISSUER]}}}},
    {"image": {"pullPolicy": "IfNotPresent", "pullSecrets": [{"name": "registry"}]}},
    {"mempool": {"maxActions": 20000, "maxPerActor": 512, "maxPerSource": 4000, "expiry": "5m"}},
    {"mempool": {"verificationWorkers": 1}},
    {"sequencer": {"leaseDuration": "10s", "renewDeadline": "6s", "retryPeriod": "1s"}},
    {"storage": {"retainSnapshots": 5, "maxBlobBytes": 8 * 1024**3}},
    {"trust": {"caBundle": {"configMapKeyRef": {"name": "company-ca", "key": "ca.crt"}}}},
    {"network": {"port": 4010}},
    {"network": {"port": 8081}},
    {"network": {"republishInterval": "2m", "networkPolicy": False}},
    {"network": {"libp2p": True}},
    {"network": {"peers": "Anyone"}, "gateway": {"access": {"anonymous": "Submit"}}},
    {"network": {"allowedPeers": ["12D3KooWD3eckifWpRn9wQpMG9R9hX3sD158z7EqHWmweQAJU5SA"]}},
    {"logging": {"level": "warning"}},
    {"revocation": {"checkpointInterval": "10s", "reconcileInterval": "20s"}},
    {"revocation": {"alerts": {"warnDiverged": 2, "criticalRejected": 2, "suppressWindow": "2m"}}},
    {"revocation": {"delivery": {**_DELIVERY, "sinks": [{"log": {}}, {"event": {}}]}}},
    {"replay": {"interval": "2m", "maxPerRun": 32, "maxRetryLimitExceededStreak": 2, "adaptive": True}},
    {"replay": {"suspend": True}},
    {"validators": {"keyRotation": {"interval": "720h", "window": {"start": "01:30", "end": "05:00"}}}},
    {"validators": {"keyRotation": {"interval": "1h", "overlap": "10s"}}},
    {"validators": {"keyRotation": {"suspend": True}}},
    {"agentKeySecrets": ["town-seed"]},
    {"deletionPolicy": "Delete"},
]

ROLLOUT_SETTINGS: list[Spec] = [
    {"updateStrategy": {"type": "OnDelete"}},
    {"updateStrategy": {"pause": True}},
    {"updateStrategy": {"window": {"start": "01:30", "end": "05:00"}}},
]

GOVERNED_SETTINGS: list[Spec] = [
    {"consensus": {"faultModel": "Crash"}},
    {"governance": {"rules": 7}},
    {"governance": {"fuelLimit": 50_000_000}},
    {"governance": {"maxStateBytes": 512 * 1024**2}},
]

ROTATION_SETTINGS: list[Spec] = [
    {"rotation": {"interval": "720h"}},
    {"rotation": {"interval": "720h", "window": {"start": "01:30", "end": "05:00"}}},
    {"rotation": {"overlap": "10s"}},
    {"rotation": {"suspend": True}},
]

_FIXED_BY_GENESIS = "the genesis fixes it; test_spec_edits.py checks that an edit is refused or reported"
_IMMUTABLE = "it cannot be changed"

EXCLUDED = {
    "World worldId": _IMMUTABLE,
    "World genesis": _FIXED_BY_GENESIS,
    "World consensus.blockInterval": _FIXED_BY_GENESIS,
    "World consensus.maxActions": _FIXED_BY_GENESIS,
    "World consensus.maxPayloadBytes": _FIXED_BY_GENESIS,
    "World storage.journalEventsPerSegment": _FIXED_BY_GENESIS,
    "World storage.snapshotInterval": _FIXED_BY_GENESIS,
    "World validators.template.storage.storageClassName": _IMMUTABLE,
    "World restore.height": "it gives up later changes on purpose, so oracles 2 and 3 do not apply",
    "Validator validatorId": _IMMUTABLE,
    "Validator storage.storageClassName": _IMMUTABLE,
}
"""The reason for each field or section that is never drawn, by kind and path."""


def paths_of(setting: Any, path: str = "") -> Iterator[str]:
    """Yield the paths of all values in a setting, and of the sections that lead to them."""
    for name, value in setting.items() if isinstance(setting, dict) else ():
        yield f"{path}{name}"
        yield from paths_of(value, f"{path}{name}.")


def without(setting: Spec) -> Spec:
    """Return the patch that removes a setting."""
    return {name: without(value) if isinstance(value, dict) and value else None for name, value in setting.items()}
