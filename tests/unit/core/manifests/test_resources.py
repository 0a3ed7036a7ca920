"""Tests for parsing World, Validator and MembershipKey manifests: defaults and validation errors."""

import copy
from pathlib import Path

import pytest

from agentworld_core.manifests.fields import InvalidManifest
from agentworld_core.manifests.pod_template import ImageSpec
from agentworld_core.manifests.resources import parse_manifest, without_retired_fields
from agentworld_core.planning.immutable_fields import ineffective_fields
from tests.unit.core.manifests.samples import key, manifest, validator, world

ROOT = Path(__file__).parents[4]


def test_minimal_world_gets_default_values():
    spec = world(validators={"replicas": 4}).spec
    assert (spec.world_id, spec.validators.replicas, spec.deletion_policy) == ("aurora", 4, "Retain")
    assert (spec.consensus.fault_model, spec.sequencer.retry_period_ms) == ("Byzantine", 2_000)
    assert (spec.mempool.max_actions, spec.mempool.max_per_actor) == (10_000, 256)
    lease = spec.sequencer
    assert (lease.lease_duration_ms, lease.renew_deadline_ms, lease.retry_period_ms) == (15_000, 10_000, 2_000)
    assert spec.storage.retain_snapshots == 10
    assert (spec.gateway.replicas, spec.gateway.service.type, spec.gateway.service.port) == (1, "ClusterIP", 8080)
    assert (spec.network.port, spec.network.network_policy) == (4001, True)
    assert (spec.governance.keys, spec.governance.threshold) == ((), 1)
    assert (spec.replay.interval_ms, spec.revocation.delivery.max_backoff_ms) == (60_000, 300_000)


def test_resource_docs_contain_the_minimal_example():
    example = (ROOT / "examples" / "kubernetes" / "world.yaml").read_text(encoding="utf-8")
    assert example.rstrip() in (ROOT / "docs/reference/custom-resources.md").read_text(encoding="utf-8")


def test_minimal_validator_and_key_get_default_values():
    spec = validator("aurora-0").spec
    assert (spec.validator_id, spec.weight, spec.roles) == ("aurora-0", 1, ("validator", "storage"))
    assert (spec.suspend, spec.drain, spec.storage.size) == (False, False, "10Gi")
    own = key("k", validator="aurora-0").spec
    assert (own.purpose, own.generation) == ("Validator", 1)
    assert (own.rotation.interval_ms, own.rotation.overlap_ms, own.revoked) == (0, 86_400_000, ())


@pytest.mark.parametrize(
    ("kind", "spec", "field"),
    [
        ("World", {"worldId": "Aurora"}, "spec.worldId"),
        ("World", {"validators": {"replicas": -1}}, "spec.validators.replicas"),
        ("World", {"validators": {"replicas": True}}, "spec.validators.replicas"),
        ("World", {"validators": []}, "spec.validators"),
        ("World", {"sequencer": {"leaseDuration": "10s"}}, "spec.sequencer.leaseDuration"),
        ("World", {"sequencer": {"retryPeriod": "9s"}}, "spec.sequencer.renewDeadline"),
        ("World", {"sequencer": {"retryPeriod": "soon"}}, "spec.sequencer.retryPeriod"),
        ("World", {"mempool": {"maxActions": 5}}, "spec.mempool.maxPerActor"),
        ("World", {"mempool": {"maxPerSource": -1}}, "spec.mempool.maxPerSource"),
        ("World", {"mempool": {"expiry": "25h"}}, "spec.mempool.expiry"),
        ("World", {"mempool": {"verificationWorkers": 65}}, "spec.mempool.verificationWorkers"),
        ("World", {"consensus": {"faultModel": "Optimist"}}, "spec.consensus.faultModel"),
        ("World", {"consensus": {"maxActions": 4097}}, "spec.consensus.maxActions"),
        ("World", {"governance": {"threshold": 2}}, "spec.governance.threshold"),
        ("World", {"governance": {"keys": ["a", "a"]}}, "spec.governance.keys"),
        ("World", {"gateway": {"service": {"type": "Pigeon"}}}, "spec.gateway.service.type"),
        ("World", {"gateway": {"rateLimit": {}}}, "spec.gateway.rateLimit.requestsPerSecond"),
        ("World", {"gateway": {"rateLimit": {"burst": 9}}}, "spec.gateway.rateLimit.requestsPerSecond"),
        ("World", {"gateway": {"rateLimit": {"requestsPerSecond": 1, "burst": 0}}}, "spec.gateway.rateLimit.burst"),
        ("World", {"gateway": {"rateLimit": {"requestsPerSecond": 1, "per": 1}}}, "spec.gateway.rateLimit.per"),
        ("World", {"network": {"port": 8080}}, "spec.network.port"),
        ("World", {"genesis": {"modules": [{"moduleId": "m", "version": "1"}]}}, "spec.genesis.modules[0].artifact"),
        (
            "World",
            {"revocation": {"delivery": {"sinks": [{"pigeon": {}}]}}},
            "spec.revocation.delivery.sinks[0].pigeon",
        ),
        (
            "World",
            {"revocation": {"delivery": {"sinks": [{"webhook": {}}]}}},
            "spec.revocation.delivery.sinks[0].webhook.url",
        ),
        ("World", {"revocation": {"checkpointInterval": "0s"}}, "spec.revocation.checkpointInterval"),
        ("World", {"revocation": {"reconcileInterval": "0s"}}, "spec.revocation.reconcileInterval"),
        ("World", {"revocation": {"delivery": {"maxBackoff": "1s"}}}, "spec.revocation.delivery.maxBackoff"),
        ("World", {"storage": {"maxBlobBytes": "many"}}, "spec.storage.maxBlobBytes"),
        ("World", {"image": {"digest": "latest"}}, "spec.image.digest"),
        ("World", {"validatorz": {}}, "spec.validatorz"),
        ("Validator", {}, "spec.world"),
        ("Validator", {"world": "w", "weight": 0}, "spec.weight"),
        ("Validator", {"world": "w", "roles": ["gateway"]}, "spec.roles"),
        ("Validator", {"world": "w", "roles": ["validator", "king"]}, "spec.roles[1]"),
        ("Validator", {"world": "w", "identity": {"secretRef": {}}}, "spec.identity.secretRef.name"),
        ("MembershipKey", {"world": "w"}, "spec.validator"),
        ("MembershipKey", {"world": "w", "purpose": "Governance", "validator": "v"}, "spec.validator"),
        ("MembershipKey", {"world": "w", "validator": "v", "generation": 0}, "spec.generation"),
        ("MembershipKey", {"world": "w", "validator": "v", "rotation": {"interval": "47h"}}, "spec.rotation.interval"),
        ("MembershipKey", {"world": "w", "validator": "v", "revoked": [{"keyId": "x"}]}, "spec.revoked[0].keyId"),
        (
            "MembershipKey",
            {"world": "w", "validator": "v", "revoked": [{"keyId": "0" * 32}, {"keyId": "0" * 32}]},
            "spec.revoked[1].keyId",
        ),
    ],
)
def test_violation_names_the_invalid_field(kind, spec, field):
    with pytest.raises(InvalidManifest) as caught:
        parse_manifest(manifest(kind, "thing", spec))
    assert [violation.field for violation in caught.value.violations] == [field]
    assert field in str(caught.value)


def test_all_violations_are_collected():
    spec = {"worldId": "NO", "paused": "yes", "sequencer": {"retryPeriod": "1y"}, "nonsense": 1}
    with pytest.raises(InvalidManifest) as caught:
        parse_manifest(manifest("World", "aurora", spec))
    assert sorted(str(violation.field) for violation in caught.value.violations) == [
        "spec.nonsense",
        "spec.paused",
        "spec.sequencer.retryPeriod",
        "spec.worldId",
    ]


@pytest.mark.parametrize(
    ("broken", "field"),
    [
        ({"apiVersion": "v1", "kind": "World", "metadata": {"name": "a"}}, "apiVersion"),
        ({"apiVersion": "agentworld.dev/v1alpha1", "kind": "Planet", "metadata": {"name": "a"}}, "kind"),
        ({"apiVersion": "agentworld.dev/v1alpha1", "kind": "World", "metadata": {}}, "metadata.name"),
        ({"apiVersion": "agentworld.dev/v1alpha1", "kind": "World", "metadata": {"name": "a" * 53}}, "metadata.name"),
        ({"apiVersion": "agentworld.dev/v1alpha1", "kind": "World", "metadata": {"name": "a"}, "data": {}}, "data"),
    ],
)
def test_invalid_api_version_kind_name_or_top_level_field_is_rejected(broken, field):
    with pytest.raises(InvalidManifest) as caught:
        parse_manifest(broken)
    assert caught.value.violations[0].field == field


@pytest.mark.parametrize("junk", [None, [], "World", 7])
def test_manifest_that_is_not_a_mapping_is_rejected(junk):
    with pytest.raises(InvalidManifest):
        parse_manifest(junk)


def test_metadata_set_by_the_api_server_is_parsed():
    given = manifest(
        "World", "aurora", {}, uid="u", generation=7, deletionTimestamp="2026-01-01T00:00:00Z", managedFields=[]
    )
    parsed = parse_manifest({**given, "status": {"phase": "Ready"}})
    assert (parsed.metadata.uid, parsed.metadata.generation, parsed.metadata.deleting) == ("u", 7, True)


@pytest.mark.parametrize(
    ("kind", "stored", "current"),
    [
        ("World", {"storage": {"snapshotChunkBytes": 4096, "retainSnapshots": 3}}, {"storage": {"retainSnapshots": 3}}),
        ("World", {"revocation": {"autoRevokeMissingKeys": False}}, {"revocation": {}}),
        ("World", {"genesis": {"parameters": {"tax": 3}, "rules": 7}}, {"genesis": {"rules": 7}}),
        ("MembershipKey", {"world": "w", "validator": "v", "algorithm": "Ed25519"}, {"world": "w", "validator": "v"}),
    ],
)
def test_retired_fields_are_discarded(kind, stored, current):
    given, expected = manifest(kind, "w", stored), manifest(kind, "w", current)
    before = copy.deepcopy(given)
    assert without_retired_fields(given) == expected
    assert parse_manifest(given) == parse_manifest(expected)
    assert given == before


@pytest.mark.parametrize(
    ("kind", "spec", "field"),
    [
        ("Validator", {"world": "w", "algorithm": "Ed25519"}, "spec.algorithm"),
        ("World", {"snapshotChunkBytes": 4096}, "spec.snapshotChunkBytes"),
        ("World", {"storage": "snapshotChunkBytes"}, "spec.storage"),
    ],
)
def test_a_retired_name_is_discarded_only_at_its_place(kind, spec, field):
    with pytest.raises(InvalidManifest) as caught:
        parse_manifest(manifest(kind, "w", spec))
    assert caught.value.field == field


def test_ineffective_fields_are_reported_only_when_set():
    assert ineffective_fields(world(gateway={"rateLimit": {"requestsPerSecond": 5}})) == []
    genesis = {
        "modules": [{"moduleId": "m", "version": "1", "artifact": {"blob": "0" * 64}}],
        "state": {"blob": "0" * 64},
    }
    assert ineffective_fields(world(observers={"replicas": 1}, genesis=genesis)) == []
    assert ineffective_fields(validator("v")) == []
    assert ineffective_fields(validator("v", roles=["storage", "observer"])) == ["spec.roles"]


@pytest.mark.parametrize(
    ("image", "expected"),
    [
        (ImageSpec(), "reg:5000/node:1"),
        (ImageSpec(tag="2"), "reg:5000/node:2"),
        (ImageSpec(digest="sha256:ab"), "reg:5000/node@sha256:ab"),
        (ImageSpec(repository="mine"), "mine:latest"),
        (ImageSpec(repository="mine", tag="3", digest="sha256:cd"), "mine@sha256:cd"),
    ],
)
def test_image_spec_overrides_the_default_image(image, expected):
    assert image.reference("reg:5000/node:1") == expected
