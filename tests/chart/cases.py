"""Valid and invalid manifests, with the errors that a real API server and ``check_change`` must report."""

from __future__ import annotations

import copy
from dataclasses import dataclass
from typing import Any

from tests.chart.crd import rules, schema

KEY_A = "0123456789abcdef0123456789abcdef"
KEY_B = "fedcba9876543210fedcba9876543210"
HASH = "ab" * 32


@dataclass(frozen=True)
class Rule:
    """Identifies a CEL rule by a fragment of its expression and, if that is ambiguous, by the field that declares it.

    A fragment that starts with ``^`` must be at the start of the expression.
    """

    fragment: str
    at: str | None = None


def format_of(path: str) -> Rule:
    return Rule("^self.matches(", at=path)


def immutable(path: str) -> Rule:
    return Rule("self == oldSelf", at=path)


@dataclass(frozen=True)
class Case:
    """A manifest to create, or to apply as an update of ``before``.

    ``violates`` is the CEL rule that must reject it, or the path of the field that the error must name. It is empty if
    the manifest must be accepted.
    """

    name: str
    manifest: dict[str, Any]
    violates: Rule | str = ""
    before: dict[str, Any] | None = None

    @property
    def expected_error(self) -> str:
        """The text that the API server's error must contain: the message of the rule, or the path of the field."""
        if isinstance(self.violates, str):
            return self.violates
        messages = {
            rule["message"]
            for path, rule in rules(schema(self.manifest["kind"]))
            if self.violates.at in (None, path) and self.violates.fragment in f"^{rule['rule']}"
        }
        assert len(messages) == 1, f"{self.violates} must identify one message, and matches {messages}"
        return messages.pop()


def nested(path: str, value: Any) -> dict[str, Any]:
    for part in reversed(path.split(".")):
        value = {part: value}
    assert isinstance(value, dict)
    return value


def merged(base: dict[str, Any], over: dict[str, Any]) -> dict[str, Any]:
    result = copy.deepcopy(base)
    for name, value in over.items():
        both = isinstance(value, dict) and isinstance(result.get(name), dict)
        result[name] = merged(result[name], value) if both else value
    return result


def resource(kind: str, name: str, spec: dict[str, Any], status: dict[str, Any] | None = None) -> dict[str, Any]:
    manifest = {"apiVersion": "agentworld.dev/v1alpha1", "kind": kind, "metadata": {"name": name}, "spec": spec}
    return manifest if status is None else {**manifest, "status": status}


def world(path: str = "validators.replicas", value: Any = 4, *, name: str = "aurora", **others: Any) -> dict[str, Any]:
    return resource("World", name, merged(nested(path, value), others))


def validator(*, name: str = "aurora-0", **spec: Any) -> dict[str, Any]:
    return resource("Validator", name, {"world": "aurora", **spec})


def key(*, name: str = "aurora-0", status: dict[str, Any] | None = None, **spec: Any) -> dict[str, Any]:
    return resource("MembershipKey", name, {"world": "aurora", "validator": "aurora-0", **spec}, status)


def governance(*, status: dict[str, Any] | None = None, **spec: Any) -> dict[str, Any]:
    return resource("MembershipKey", "root", {"world": "aurora", "purpose": "Governance", **spec}, status)


def sinks(*items: Any) -> dict[str, Any]:
    return world("revocation.delivery.sinks", list(items))


def condition(name: str, status: str) -> dict[str, Any]:
    time = "2026-01-01T00:00:00Z"
    return {"type": name, "status": status, "reason": "Test", "message": "", "lastTransitionTime": time}


def stored(spec: dict[str, Any], **status: Any) -> dict[str, Any]:
    """Return a World as the API server stores it, with the given spec and status fields."""
    return resource("World", "aurora", spec, status)


LEADER = {"leaseDuration": "15s", "renewDeadline": "10s", "retryPeriod": "2s"}
HAS_KEY = {"keys": [{"keyId": KEY_A, "generation": 1, "state": "Active"}]}
REVOKED = [{"keyId": KEY_A, "reason": "lost"}, {"keyId": KEY_B}]
MISTYPED = {"unknownKeyIds": [KEY_B]}
MODULE = {"moduleId": "market", "version": "1.0.0"}
MOST_MODULES = [{**MODULE, "moduleId": f"{n:063}", "artifact": {"blob": "0" * 64}} for n in range(64)]
PINNED = {"genesisHash": HASH}
PARTY = stored({"join": PINNED}, genesisHash=HASH)

WORLDS_ACCEPTED = [
    Case("pods are replaced at night", world("updateStrategy.window", {"start": "22:30", "end": "04:00"})),
    Case("six lines", world()),
    Case("a volume that grows", world("validators.template.storage", {"size": "10Gi", "maxSize": "1.5Ti"})),
    Case("address in capitals", sinks({"webhook": {"url": "HTTPS://A.example/"}})),
    Case("endpoint in capitals", world("storage.objectStore", {"bucket": "abc", "endpoint": "HTTP://A.example:9000"})),
    Case("empty spec", resource("World", "w", {})),
    Case("no validators of its own", world("validators.replicas", 0)),
    Case("longest name", world(name="a" * 52)),
    Case("world id begins with a digit", world("worldId", "2026-sim")),
    Case("all kinds of durations", world("sequencer", {**LEADER, "retryPeriod": "1.5s", "leaseDuration": "1m30s"})),
    Case("milliseconds", world("consensus.blockInterval", "500ms")),
    Case("lease at the edge", world("sequencer", {"leaseDuration": "10.001s", "renewDeadline": "10s"})),
    Case("deadline at the edge", world("sequencer", {"renewDeadline": "2401ms", "retryPeriod": "2s"})),
    Case("alerts never suppressed", world("revocation.alerts.suppressWindow", "0s")),
    Case("every sink", sinks({"log": {}}, {"event": {}}, {"webhook": {"url": "https://a.example/x?y=1"}})),
    Case("sink with a secret", sinks({"alertmanager": {"url": "http://am:9093", "secretRef": {"name": "token"}}})),
    Case("two of three govern", world("governance", {"keys": ["a", "b", "c"], "threshold": 2})),
    Case("module from a ConfigMap", world("genesis.modules", [
        {**MODULE, "artifact": {"configMapKeyRef": {"name": "modules", "key": "market.wasm"}}}])),
    Case("object store", world("storage.objectStore", {"bucket": "worlds", "endpoint": "http://minio:9000"})),
    Case("image by digest", world("image", {"repository": "r.example/n", "digest": "sha256:" + "0" * 64})),
    Case("observers for everybody", world("observers", {"replicas": 2, "service": {"type": "LoadBalancer"}})),
    Case("replicas change", world("validators.replicas", 7), before=world()),
    Case("volume grows", world("validators.template.storage.size", "20Gi"),
         before=world("validators.template.storage.size", "10000Mi")),
    Case("genesis is edited before the start", stored(nested("genesis.randomSeed", "2")),
         before=stored(nested("genesis.randomSeed", "1"), conditions=[condition("Initialized", "False")])),
    Case("others change after the start", stored(nested("paused", True)),
         before=stored({}, conditions=[condition("Initialized", "True")], genesisHash=HASH)),
    Case("a party", world("join", {"addresses": ["a.example:4001"], "service": {"type": "NodePort"}})),
    Case("a party says which world", stored({"join": PINNED}), before=stored({"join": {}})),
    Case("a party names other peers", stored({"join": {**PINNED, "peers": ["[2001:db8::1]:4001"]}}), before=PARTY),
    Case("a party is restored", world("join", PINNED, restore={"identityRef": {"name": "key"}})),
    Case("world id is written out", world("worldId", "aurora"), before=world()),
]  # fmt: skip

WORLDS_REFUSED = [
    Case("name begins with a digit", world(name="2026"), Rule("metadata.name.matches")),
    Case("name is too long", world(name="a" * 53), Rule("metadata.name.matches")),
    Case("name has a dot", world(name="a.b"), Rule("metadata.name.matches")),
    Case("world id has capitals", world("worldId", "Aurora"), "spec.worldId"),
    Case("world id changes", world("worldId", "b"), Rule("oldSelf.spec.worldId"), before=world("worldId", "a")),
    Case("world id appears", world("worldId", "b"), Rule("oldSelf.spec.worldId"), before=world()),
    Case("world id goes away", world(), Rule("oldSelf.spec.worldId"), before=world("worldId", "b")),
    Case("a world becomes a party", stored({"join": PINNED}),
         Rule("oldSelf.spec.join"), before=stored({}, genesisHash=HASH)),
    Case("a party becomes a world", stored({}), Rule("oldSelf.spec.join"), before=PARTY),
    Case("a party forgets its world", stored({"join": {}}), Rule("oldSelf.spec.join"), before=PARTY),
    Case("a party changes worlds", stored({"join": {"genesisHash": "cd" * 32}}),
         Rule("oldSelf.spec.join"), before=PARTY),
    Case("a party with a genesis", world("join", {}, genesis={"beat": "1s"}), Rule("has(self.spec.genesis.beat)")),
    Case("a state limit in version 3", world("genesis", {"rules": 3, "maxStateBytes": 2**30}),
         Rule("self.maxStateBytes")),
    Case("a seed in version 3", world("genesis", {"rules": 3, "randomSeed": "7"}), Rule("self.randomSeed")),
    Case("a fuel limit in version 3", world("genesis", {"rules": 3, "fuelLimit": 10**9}), Rule("self.fuelLimit")),
    Case("a seed and a fuel limit", world("genesis", {"randomSeed": "7", "fuelLimit": 10**10})),
    Case("a long seed", world("genesis", {"randomSeed": "7" * 257}), "spec.genesis.randomSeed"),
    Case("too much fuel", world("genesis", {"fuelLimit": 10**10 + 1}), "spec.genesis.fuelLimit"),
    Case("a party goes back", world("join", PINNED, restore={"height": 5}), Rule("self.spec.restore.newKeys")),
    Case("a party with new keys", world("join", PINNED, restore={"newKeys": True}), Rule("self.spec.restore.newKeys")),
    Case("an address without a port", world("join.addresses", ["a.example"]), "spec.join.addresses"),
    Case("negative replicas", world("validators.replicas", -1), "spec.validators.replicas"),
    Case("too many replicas", world("validators.replicas", 101), "spec.validators.replicas"),
    Case("pruning without a bucket", world("storage.pruneToBucket", True), Rule("self.pruneToBucket")),
    Case("one port for two things", world("observers.service.port", 4001), Rule("self.port != self.peerPort")),
    Case(
        "a window that never opens",
        world("updateStrategy.window", {"start": "04:00", "end": "04:00"}),
        Rule("self.start != self.end"),
    ),
    Case("a time with seconds", world("updateStrategy.window", {"start": "22:30:00", "end": "04:00"}), "start"),
    Case("replicas as text", world("validators.replicas", "4"), "spec.validators.replicas"),
    Case("unknown fault model", world("consensus.faultModel", "Magic"), "spec.consensus.faultModel"),
    Case("more actions than a batch", world("consensus.maxActions", 4097), "spec.consensus.maxActions"),
    Case("duration without a unit", world("consensus.blockInterval", "15"), "spec.consensus.blockInterval"),
    Case("duration in days", world("network.republishInterval", "1d"), "spec.network.republishInterval"),
    Case("duration out of order", world("network.republishInterval", "30s1m"), "spec.network.republishInterval"),
    Case("negative duration", world("network.republishInterval", "-5m"), "spec.network.republishInterval"),
    Case("empty duration", world("network.republishInterval", ""), "spec.network.republishInterval"),
    Case("duration too short", world("consensus.blockInterval", "1ms"),
         Rule("duration('10ms')", at="spec.consensus.blockInterval")),
    Case("duration too long", world("replay.interval", "25h"), Rule("duration('24h')", at="spec.replay.interval")),
    Case("one actor fills the mempool", world("mempool", {"maxActions": 10, "maxPerActor": 11}),
         Rule("self.maxPerActor")),
    Case("lease as long as the deadline", world("sequencer", {**LEADER, "renewDeadline": "15s"}),
         Rule("duration(self.leaseDuration)")),
    Case("lease shorter than the default deadline", world("sequencer", {"leaseDuration": "9s"}),
         Rule("duration(self.leaseDuration)")),
    Case("deadline exactly 1.2 tries", world("sequencer", {"renewDeadline": "2400ms", "retryPeriod": "2s"}),
         Rule("duration(self.retryPeriod)")),
    Case("gossip on the HTTP port", world("network.port", 8080), Rule("self != 8080")),
    Case("privileged port", world("network.port", 80), "spec.network.port"),
    Case("backoff over its maximum", world("revocation.delivery", {"backoff": "10m", "maxBackoff": "5m"}),
         Rule("duration(self.maxBackoff)")),
    Case("sink of no kind", sinks({}), Rule("has(self.alertmanager)")),
    Case("sink of an unknown kind", sinks({"pager": {}}), Rule("has(self.alertmanager)")),
    Case("sink of two kinds", sinks({"log": {}, "event": {}}), Rule("has(self.alertmanager)")),
    Case("webhook without an address", sinks({"webhook": {}}), "spec.revocation.delivery.sinks[0].webhook.url"),
    Case("webhook to a file", sinks({"webhook": {"url": "file:///etc/passwd"}}),
         format_of("spec.revocation.delivery.sinks[].webhook.url")),
    Case("password in an address", sinks({"webhook": {"url": "https://me:pw@a.example"}}),
         format_of("spec.revocation.delivery.sinks[].webhook.url")),
    Case("password in an endpoint", world("storage.objectStore", {"bucket": "abc", "endpoint": "http://a:b@c"}),
         format_of("spec.storage.objectStore.endpoint")),
    Case("threshold over the keys", world("governance", {"keys": ["a"], "threshold": 2}), Rule("self.threshold")),
    Case("threshold over the one made", world("governance.threshold", 2), Rule("self.threshold")),
    Case("governance key twice", world("governance.keys", ["a", "a"]), "spec.governance.keys"),
    Case("module from nowhere", world("genesis.modules", [{**MODULE, "artifact": {}}]), Rule("has(self.blob)")),
    Case("rules without their state", world("genesis.rules", 2), Rule("has(self.state)")),
    Case("state from two places", world("genesis.state", {
        "blob": HASH, "configMapKeyRef": {"name": "a", "key": "b"}}), Rule("has(self.blob)")),
    Case("module twice", world("genesis.modules", [{**MODULE, "artifact": {"blob": HASH}}] * 2), "genesis.modules"),
    Case("genesis changes after the start", stored(nested("genesis.randomSeed", "2")),
         Rule("oldSelf.spec.genesis"),
         before=stored(nested("genesis.randomSeed", "1"), conditions=[condition("Initialized", "True")])),
    Case("genesis goes away after the start", stored({}), Rule("oldSelf.spec.genesis"),
         before=stored(nested("genesis.randomSeed", "1"), genesisHash=HASH)),
    Case("genesis appears after the start", stored(nested("genesis.randomSeed", "2")),
         Rule("oldSelf.spec.genesis"),
         before=stored({}, genesisHash=HASH)),
    Case("volume shrinks", world("validators.template.storage.size", "1Gi"), Rule("quantity(oldSelf."), before=world()),
    Case("size is not a size", world("validators.template.storage.size", "big"), "storage.size"),
    Case("storage class appears", world("validators.template.storage.storageClassName", "fast"),
         Rule("storageClassName"), before=world()),
    Case("storage that was refused is taken back", stored(nested("validators.template.storage.size", "1Gi")),
         before=stored(nested("validators.template.storage", {"size": "2Gi", "storageClassName": "fast"}),
                      conditions=[condition("Degraded", "True")])),
    Case("our own label", world("validators.template.podLabels", {"agentworld.dev/world": "x"}),
         Rule("k.startsWith", at="spec.validators.template.podLabels")),
    Case("our own annotation", world("validators.template.podAnnotations", {"agentworld.dev/x": ""}),
         Rule("k.startsWith", at="spec.validators.template.podAnnotations")),
    Case("unknown deletion policy", world("deletionPolicy", "Orphan"), "spec.deletionPolicy"),
    Case("a volume that is beyond its largest size", world("validators.template.storage.maxSize", "9Gi"),
         Rule("quantity(self.maxSize)")),
    Case("digest of another kind", world("image.digest", "md5:0"), "spec.image.digest"),
]  # fmt: skip

VALIDATORS = [
    Case("smallest validator", validator()),
    Case("validator as an archive", validator(name="9-lives", weight=10, roles=["validator", "observer"])),
    Case("own identity", validator(identity={"secretRef": {"name": "mine"}})),
    Case("validator changes weight", validator(weight=2), before=validator()),
    Case("no world", resource("Validator", "v", {}), "spec.world"),
    Case("validator moves", validator(world="other"), immutable("spec.world"), before=validator()),
    Case("validator id changes", validator(validatorId="v2"), Rule("oldSelf.spec.validatorId"), before=validator()),
    Case("no weight", validator(weight=0), "spec.weight"),
    Case("unknown role", validator(roles=["validator", "king"]), "spec.roles"),
    Case("validator that only stores", validator(roles=["storage"])),
    Case("validator that only executes", validator(roles=["executor"])),
    Case("neither executes nor stores", validator(roles=["gateway"]), Rule("r == 'executor'")),
    Case("vote is taken", validator(roles=["storage"]), Rule("oldSelf", at="spec.roles"), before=validator()),
    Case("vote is given", validator(), Rule("oldSelf", at="spec.roles"), before=validator(roles=["storage"])),
    Case("role twice", validator(roles=["validator", "validator"]), "spec.roles"),
    Case("validator with a dot", validator(name="a.b"), Rule("metadata.name.matches")),
    Case(
        "volume of a validator shrinks",
        validator(storage={"size": "9Gi"}),
        Rule("quantity(oldSelf."),
        before=validator(),
    ),
    Case("request is not an amount", validator(resources={"requests": {"cpu": "lots"}}), "spec.resources.requests"),
]

KEYS = [
    Case("smallest key", key()),
    Case("governance key", governance()),
    Case("first seen at generation 3", key(generation=3)),
    Case("rotation by the clock", key(rotation={"interval": "48h", "overlap": "24h"})),
    Case("rotation by hand", key(generation=2), before=key()),
    Case("own key", key(secretRef={"name": "mine"})),
    Case("own keys, one after the other", key(generation=2, secretRef={"name": "second"}),
         before=key(secretRef={"name": "first"})),
    Case("own key is corrected before it is used", key(secretRef={"name": "right"}),
         before=key(secretRef={"name": "wrong"}, status={"failures": 1})),
    Case("revoked with a reason", key(revoked=REVOKED)),
    Case("one more is revoked", key(revoked=REVOKED), before=key(revoked=REVOKED[:1])),
    Case("order of revocations changes", key(revoked=REVOKED[::-1]), before=key(revoked=REVOKED)),
    Case("validator's key of nobody", resource("MembershipKey", "k", {"world": "aurora"}),
         Rule("self.purpose != 'Validator'")),
    Case("governance key of a validator", governance(validator="aurora-0"), Rule("self.purpose != 'Governance'")),
    Case("purpose changes", governance(), immutable("spec.purpose"),
         before=resource("MembershipKey", "root", {"world": "aurora", "validator": "a"})),
    Case("key changes hands", key(validator="aurora-1"), immutable("spec.validator"), before=key()),
    Case("key moves", key(world="other"), immutable("spec.world"), before=key()),
    Case("key with a dot", key(name="a.b"), Rule("metadata.name.matches")),
    Case("generation 0", key(generation=0), "spec.generation"),
    Case("generation goes back", key(generation=1), Rule("self >= oldSelf"), before=key(generation=2)),
    Case("two rotations between two syncs", key(generation=4), before=key(generation=2)),
    Case("generation jumps", key(generation=102), Rule("self <= oldSelf + 100"), before=key()),
    Case("interval below twice the overlap", key(rotation={"interval": "47h59m59s"}), Rule("duration(self.overlap)")),
    Case("own key is rotated in its Secret", key(generation=2, secretRef={"name": "first"}),
         before=key(secretRef={"name": "first"})),
    Case("own key is swapped", key(secretRef={"name": "second"}), Rule("oldSelf.spec.secretRef"),
         before=key(secretRef={"name": "first"}, status=HAS_KEY)),
    Case("own key is pulled away", key(), Rule("oldSelf.spec.secretRef"),
         before=key(secretRef={"name": "first"}, status=HAS_KEY)),
    Case("own key comes late", key(secretRef={"name": "first"}), Rule("oldSelf.spec.secretRef"),
         before=key(status=HAS_KEY)),
    Case("own key for the next generation", key(generation=2, secretRef={"name": "first"}), before=key(status=HAS_KEY)),
    Case("key that is kept elsewhere", governance(publicKey="ab" * 32)),
    Case("key that is kept elsewhere goes on", governance(publicKey="ab" * 32), before=governance(publicKey="ab" * 32)),
    Case("key leaves the cluster", governance(generation=2, publicKey="ab" * 32), before=governance(status=HAS_KEY)),
    Case("key leaves the cluster too early", governance(publicKey="ab" * 32), Rule("== oldSelf.spec.publicKey"),
         before=governance(status=HAS_KEY)),
    Case("public key of a validator", key(publicKey="ab" * 32), Rule("self.purpose == 'Governance'")),
    Case("public key beside a Secret", governance(publicKey="ab" * 32, secretRef={"name": "a"}),
         Rule("has(self.secretRef)")),
    Case("public key by the clock", governance(publicKey="ab" * 32, rotation={"interval": "48h"}),
         Rule("has(self.rotation.interval)")),
    Case("public key in short", governance(publicKey="ab"), "spec.publicKey"),
    Case("new generation of the same public key", governance(generation=2, publicKey="ab" * 32),
         Rule("!= oldSelf.spec.publicKey"), before=governance(publicKey="ab" * 32)),
    Case("revocation is taken back", key(revoked=REVOKED[1:]),
         Rule("oldSelf.spec.revoked"), before=key(revoked=REVOKED)),
    Case("mistyped id is removed", key(revoked=REVOKED[:1]), before=key(revoked=REVOKED, status=MISTYPED)),
    Case("revocation goes with a mistyped id", key(), Rule("oldSelf.spec.revoked"),
         before=key(revoked=REVOKED, status=MISTYPED)),
    Case("all revocations are taken back", key(), Rule("oldSelf.spec.revoked"), before=key(revoked=REVOKED)),
    Case("revocation is replaced", key(revoked=REVOKED[1:]),
         Rule("oldSelf.spec.revoked"), before=key(revoked=REVOKED[:1])),
    Case("revocation is rewritten", key(revoked=[{"keyId": KEY_A, "reason": "found"}]), immutable("spec.revoked[]"),
         before=key(revoked=REVOKED[:1])),
    Case("revoked twice", key(revoked=[REVOKED[0], REVOKED[0]]), "spec.revoked"),
    Case("revoked by a prefix", key(revoked=[{"keyId": KEY_A[:8]}]), "spec.revoked[0].keyId"),
    Case("revoked for no reason", key(revoked=[{"keyId": KEY_A, "reason": ""}]), "spec.revoked[0].reason"),
    Case("revoked yesterday", key(revoked=[{"keyId": KEY_A, "at": "yesterday"}]), "spec.revoked[0].at"),
]  # fmt: skip

# One case for each text format. Some of these fields are also compared with another field or with their old value.
FORMATS = [
    Case("interval in days", key(rotation={"interval": "30d"}), format_of("spec.rotation.interval")),
    Case("overlap in days", key(rotation={"interval": "720h", "overlap": "1d"}), format_of("spec.rotation.overlap")),
    Case("lease in words", world("sequencer.retryPeriod", "2 sec"), format_of("spec.sequencer.retryPeriod")),
    Case("size in GB", world("validators.template.storage", {"size": "10GB", "maxSize": "20Gi"}),
         format_of("spec.validators.template.storage.size")),
    Case("memory in GB", world("gateway.template.resources.limits", {"memory": "1GB"}), Rule("isQuantity")),
    Case("cpu as a number", world("gateway.template.resources.limits", {"cpu": 2, "memory": "1Gi"})),
    Case("time without a zero", world("updateStrategy.window", {"start": "1:30", "end": "04:00"}),
         format_of("spec.updateStrategy.window.start")),
    Case("id with an underscore", validator(validatorId="a_b"), format_of("spec.validatorId")),
    Case("key id in capitals", key(revoked=[{"keyId": KEY_A.upper()}]), format_of("spec.revoked[].keyId")),
    Case("public key in capitals", governance(publicKey="AB" * 32), format_of("spec.publicKey")),
    Case("short hash", world("join.genesisHash", "abcd"), format_of("spec.join.genesisHash")),
    Case("peer as a URL", world("join.peers", ["http://a.example"]), format_of("spec.join.peers[]")),
    Case("entry with a slash", key(secretRef={"name": "a", "key": "a/b"}), format_of("spec.secretRef.key")),
    Case("variable with a dash", world("validators.template.env", [{"name": "A-B"}]),
         format_of("spec.validators.template.env[].name")),
    Case("repository with a space", world("image.repository", "a b"), format_of("spec.image.repository")),
    Case("tag with a colon", world("image.tag", "node:1"), format_of("spec.image.tag")),
    Case("digest without a hash", world("image.digest", "sha256:0"), format_of("spec.image.digest")),
    Case("bucket as a URL", world("storage.objectStore", {"bucket": "s3://abc"}),
         format_of("spec.storage.objectStore.bucket")),
    Case("recipient of SSH", world("backup.recipients", ["ssh-ed25519"]), format_of("spec.backup.recipients[]")),
    Case("version with a space", world("genesis.modules", [{**MODULE, "version": "v 1", "artifact": {"blob": HASH}}]),
         format_of("spec.genesis.modules[].version")),
    Case("host with a port", world("gateway.hosts", ["a.example:80"]), format_of("spec.gateway.hosts[]")),
]  # fmt: skip

IDENTITY = {"bucket": "worlds", "credentials": "WorkloadIdentity"}
VOLUMES = [{"name": "a", "emptyDir": {}}, {"name": "b", "secret": {"secretName": "b"}}]
FROM_SECRET = {"name": "A", "valueFrom": {"secretKeyRef": {"name": "a", "key": "a"}}}
POD_INPUTS = [
    Case("pruning with workload identity", world("storage", {"objectStore": IDENTITY, "pruneToBucket": True})),
    Case("two kinds of credentials", world("storage.objectStore", {**IDENTITY, "secretRef": {"name": "s3"}}),
         Rule("self.credentials !=")),
    Case("a CA bundle", world("trust.caBundle.configMapKeyRef.name", "ca")),
    Case("pod inputs", validator(env=[FROM_SECRET], volumes=VOLUMES, volumeMounts=[{"name": "a", "mountPath": "/a"}])),
    Case("variable with two sources", validator(env=[{**FROM_SECRET, "value": "a"}]), Rule("self.valueFrom")),
    Case("source in capitals", validator(env=[{"name": "A", "valueFrom": {"secretKeyRef": {"name": "A", "key": "a"}}}]),
         format_of("spec.env[].valueFrom.secretKeyRef.name")),
    Case("a host path", validator(volumes=[{"name": "a", "hostPath": {"path": "/mnt"}}]), Rule("self.emptyDir")),
    Case("volume in capitals", validator(volumes=[{"name": "A", "emptyDir": {}}]), format_of("spec.volumes[].name")),
    Case("mount without a volume", validator(volumeMounts=[{"name": "a", "mountPath": "/a"}]), Rule("volumes.exists")),
    Case("relative mount", validator(volumes=VOLUMES, volumeMounts=[{"name": "a", "mountPath": "a"}]),
         format_of("spec.volumeMounts[].mountPath")),
    Case("mount over the data", validator(volumes=VOLUMES, volumeMounts=[{"name": "a", "mountPath": "/data"}]),
         Rule("etc/agentworld")),
]  # fmt: skip


def module(name: str = "town", entry: str = "town.py", **spec: Any) -> dict[str, Any]:
    source = {"configMapRef": {"name": "town-src"}, "entry": entry}
    return resource("WorldModule", name, {"world": "aurora", "source": source, **spec}, None)


MODULES = [
    Case("module with parameters", module(parameters={"TAX": 20, "OPEN": True, "GOODS": ["a"], "PRICES": {"a": 1}})),
    Case("parameters with nulls", module(parameters={"A": None, "B": {"a": None, "b": [{"c": None}]}})),
    Case("deepest parameter", module(parameters=nested("A" + ".a" * 16, 1))),
    Case("parameter is too deep", module(parameters=nested("A" + ".a" * 17, 1)), "spec.parameters.A"),
    Case("module is edited", module(entry="town.wasm", approval="Manual"), before=module()),
    Case("module id is spelled out", module(moduleId="town"), before=module()),
    Case("module id changes", module(moduleId="lake"), Rule("spec.moduleId"), before=module()),
    Case("module moves", module(world="other"), immutable("spec.world"), before=module()),
    Case("module with a dot", module("a.b"), Rule("metadata.name.matches")),
    Case("module in a directory", module(entry="../town.py"), format_of("spec.source.entry")),
    Case("module without a ConfigMap", module(source={"entry": "town.py"}), "spec.source.configMapRef"),
    Case("unknown approval", module(approval="manual"), "spec.approval"),
]


def agent_key(name: str = "ada", **spec: Any) -> dict[str, Any]:
    return resource("AgentKey", name, {"world": "aurora", "agentId": "ada", **spec}, None)


PRIVATE_KEY = "-----BEGIN PRIVATE KEY-----\nc2VjcmV0\n-----END PRIVATE KEY-----\n"
BAN, ONE_CHANGE = agent_key(banned=True), Rule("!= self.banned")
AGENT_KEYS = [
    Case("agent key in capitals", agent_key(publicKey=HASH.upper())),
    Case("agent is banned", BAN, before=agent_key(publicKey=HASH)),
    Case("ban is lifted", agent_key(publicKey=HASH, banned=False), before=BAN),
    Case("agent key and ban", agent_key(publicKey=HASH, banned=True), ONE_CHANGE),
    Case("neither agent key nor ban", agent_key(banned=False), ONE_CHANGE),
    Case("private agent key", agent_key(publicKey=PRIVATE_KEY), Rule("|| !self.publicKey.contains")),
    Case("key id for an agent key", agent_key(publicKey=KEY_A), Rule("|| !self.publicKey.matches")),
    Case("truncated agent key", agent_key(publicKey=HASH[1:]), Rule("|| self.publicKey.contains")),
    Case("ban moves to another agent", agent_key(agentId="bob", banned=True), immutable("spec.agentId"), before=BAN),
    Case("ban moves to another world", agent_key(world="other", banned=True), immutable("spec.world"), before=BAN),
    Case("agent key with a dot", agent_key("a.b", banned=True), Rule("metadata.name.matches")),
]


def balancer(**fields: Any) -> dict[str, Any]:
    return world("gateway.service", {"type": "LoadBalancer", **fields})


def peers(*items: Any, **others: Any) -> dict[str, Any]:
    return world("gateway.networkPolicyPeers", list(items), **others)


ISSUER = {"issuer": "https://login.example.com/", "audience": "aurora", "claims": {"groups": "players"}}
LISTED_ISSUER = ISSUER | {"idClaim": "email", "claims": {"groups": ["staff", "players"]}}


def players(fields: dict[str, Any], **access: Any) -> dict[str, Any]:
    return world("gateway.access", {"players": fields, **access})


def token(**fields: Any) -> dict[str, Any]:
    return world("gateway.access.tokens", [{"name": "team", "role": "Read", **fields}])


ADDRESS_RANGE = format_of("spec.gateway.service.loadBalancerSourceRanges[]")
EXPOSURE = [
    Case("a restricted load balancer", balancer(
        loadBalancerSourceRanges=["203.0.113.0/24", "0.0.0.0/0", "2001:db8::/32", "::/0"],
        externalTrafficPolicy="Local", nodePort=30080)),
    Case("observers on a fixed node port", world("observers.service", {"type": "NodePort", "nodePort": 30081})),
    Case("an address for a range", balancer(loadBalancerSourceRanges=["203.0.113.7"]), ADDRESS_RANGE),
    Case("an octet too large", balancer(loadBalancerSourceRanges=["203.0.256.0/24"]), ADDRESS_RANGE),
    Case("a prefix too long", balancer(loadBalancerSourceRanges=["203.0.113.0/33"]), ADDRESS_RANGE),
    Case("ranges without a load balancer", balancer(type="NodePort", loadBalancerSourceRanges=["10.0.0.0/8"]),
         Rule("self.loadBalancerSourceRanges")),
    Case("traffic policy inside the cluster", world("observers.service.externalTrafficPolicy", "Local"),
         Rule("self.externalTrafficPolicy")),
    Case("node port inside the cluster", world("gateway.service.nodePort", 30080), Rule("self.nodePort")),
    Case("no peers", peers()),
    Case("every kind of peer", peers(
        {"podSelector": {}}, {"namespaceSelector": {}, "podSelector": {"matchLabels": {"app": "agent"}}},
        {"ipBlock": {"cidr": "10.0.0.0/8", "except": ["10.1.0.0/16"]}})),
    Case("an empty peer", peers({}), Rule("has(self.ipBlock)")),
    Case("a peer of two kinds", peers({"podSelector": {}, "ipBlock": {"cidr": "10.0.0.0/8"}}),
         Rule("has(self.ipBlock)")),
    Case("peers without a policy", peers(network={"networkPolicy": False}),
         Rule("self.spec.gateway.networkPolicyPeers")),
    Case("a generated certificate", world("gateway.tls", {})),
    Case("a load balancer that ends TLS", balancer(loadBalancerEndsTls=True)),
    Case("an Ingress", world("gateway.ingress", {"host": "*.example.com", "className": "nginx", "tls": {}})),
    Case("an Ingress without a host", world("gateway.ingress", {"className": "nginx"}), "spec.gateway.ingress.host"),
    Case("a URL for a host", world("gateway.ingress.host", "https://a.example"),
         format_of("spec.gateway.ingress.host")),
    Case("a route", world("gateway.httpRoute", {"parentRefs": [{"name": "edge", "sectionName": "https"}]})),
    Case("a route without a parent", world("gateway.httpRoute.parentRefs", []), "spec.gateway.httpRoute.parentRefs"),
    Case("a parent with a slash", world("gateway.httpRoute.parentRefs", [{"name": "infra/edge"}]),
         format_of("spec.gateway.httpRoute.parentRefs[].name")),
    Case("peers on the default internal port", world("network.port", 8081)),
    Case("a name for a peer id", world("network.allowedPeers", ["ada"]), format_of("spec.network.allowedPeers[]")),
    Case("a token in capitals", token(name="Team"), format_of("spec.gateway.access.tokens[].name")),
    Case("a generation of a given token", token(secretRef={"name": "a"}, generation=2), Rule("self.generation == 1")),
    Case("players in a closed network", world("gateway.access.anonymous", "Player", network={"peers": "Members"})),
    Case("a player's token", token(role="Player")),
    Case("players in an open network",
         world("gateway.access.tokens", [{"name": "team", "role": "Player"}], network={"peers": "Anyone"}),
         Rule("anonymous != 'Player'")),
    Case("players beside anonymous readers",
         world("gateway.access", {"anonymous": "Read", "tokens": [{"name": "team", "role": "Player"}]},
               network={"peers": "Members"}), Rule("self.anonymous in")),
    Case("tickets", players({})),
    Case("tickets in an open network", world("gateway.access.players", {}, network={"peers": "Anyone"}),
         Rule("anonymous != 'Player'")),
    Case("tickets beside anonymous players", players({}, anonymous="Player"), Rule("self.anonymous == 'None'")),
    Case("tickets beside a shared token", players({}, tokens=[{"name": "all", "role": "Player"}]),
         Rule("!(has(self.players)")),
    Case("an issuer", players(ISSUER)),
    Case("two issuers", players(ISSUER | {"issuers": [LISTED_ISSUER | {"issuer": "https://ci.example.com"}]})),
    Case("an issuer in both fields", players(ISSUER | {"issuers": [LISTED_ISSUER]}), Rule("i.issuer != self.issuer")),
    Case("an issuer on loopback", players(ISSUER | {"issuer": "http://localhost:8180/realms/games"})),
    Case("an issuer without TLS", players(ISSUER | {"issuer": "http://localhost.example.com"}),
         format_of("spec.gateway.access.players.issuer")),
    Case("an issuer without claims", players(ISSUER | {"claims": {}}), Rule("has(self.issuer) ==")),
    Case("an audience without an issuer", players({"audience": "aurora"}), Rule("has(self.issuer) ==")),
]  # fmt: skip

CASES = [*WORLDS_ACCEPTED, *WORLDS_REFUSED, *VALIDATORS, *KEYS, *MODULES, *AGENT_KEYS, *FORMATS, *POD_INPUTS, *EXPOSURE]

# The largest objects that the schema allows. They must fit the runtime CEL cost budget and the object size limit.
LARGEST = [
    Case("most revocations at once", key(revoked=[{"keyId": f"{n:032x}", "reason": "r" * 256} for n in range(256)]),
         before=key(revoked=[{"keyId": f"{n:032x}", "reason": "r" * 256} for n in range(255)])),
    Case("most mistyped ids are replaced", key(revoked=[{"keyId": f"{n:032x}"} for n in range(256, 512)]),
         before=key(revoked=[{"keyId": f"{n:032x}"} for n in range(256)],
                    status={"unknownKeyIds": [f"{n:032x}" for n in range(256)]})),
    Case("most archived ids are replaced", key(revoked=[{"keyId": f"{n:032x}"} for n in range(256, 512)]),
         before=key(revoked=[{"keyId": f"{n:032x}"} for n in range(256)],
                    status={"unknownKeyIds": [f"{n:032x}" for n in range(128)],
                            "archivedKeyIds": [f"{n:032x}" for n in range(128, 256)]})),
    Case("largest genesis", stored(nested("genesis.modules", MOST_MODULES)),
         before=stored(nested("genesis.modules", MOST_MODULES), genesisHash=HASH)),
]  # fmt: skip
