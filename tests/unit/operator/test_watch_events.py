"""Tests of which watch events trigger a reconcile, and of detecting a "deaf" watch that misses changes."""

from typing import Any

import pytest

from agentworld_operator.controller import WatchMemory, WorldKey

KEY = WorldKey("default", "aurora")


def world(version: int = 1, **changes: Any) -> dict[str, Any]:
    metadata = {"name": "aurora", "namespace": "default", "uid": "u", "resourceVersion": str(version), "generation": 1}
    return {"metadata": metadata | changes.pop("metadata", {}), "spec": {}, "status": {"phase": "Ready"}} | changes


def labelled(kind_uid: str, version: int = 1, **changes: Any) -> dict[str, Any]:
    metadata = {
        "name": kind_uid,
        "namespace": "default",
        "uid": kind_uid,
        "resourceVersion": str(version),
        "labels": {"agentworld.dev/world": "aurora"},
    }
    return {"metadata": metadata} | changes


def test_world_changes_trigger_a_reconcile_but_status_patches_do_not() -> None:
    watches = WatchMemory()
    assert watches.on_event("World", "", world()) == KEY
    assert watches.on_event("World", "MODIFIED", world(2, status={"phase": "Other"})) is None
    assert watches.on_event("World", "MODIFIED", world(3, metadata={"generation": 2})) == KEY
    assert watches.on_event("World", "MODIFIED", world(4, metadata={"generation": 2, "annotations": {"a": "b"}})) == KEY
    assert watches.on_event("World", "DELETED", world(5)) == KEY


def test_lost_status_triggers_a_reconcile() -> None:
    watches = WatchMemory()
    watches.on_event("World", "", world())
    assert watches.on_event("World", "MODIFIED", world(2, status={})) == KEY


@pytest.mark.parametrize("kind", ["Validator", "MembershipKey"])
def test_validators_and_keys_map_to_the_world_in_their_spec(kind: str) -> None:
    obj = world(spec={"world": "borealis"})
    assert WatchMemory().on_event(kind, "ADDED", obj) == WorldKey("default", "borealis")
    assert WatchMemory().on_event(kind, "ADDED", world()) is None


@pytest.mark.parametrize("kind", ["Secret", "ConfigMap"])
def test_edited_or_deleted_secrets_and_config_maps_trigger_a_reconcile(kind: str) -> None:
    watches = WatchMemory()
    assert watches.on_event(kind, "ADDED", labelled("s", data={"a": "MQ=="})) == KEY
    assert watches.on_event(kind, "MODIFIED", labelled("s", 2, data={"a": "MQ=="})) is None
    assert watches.on_event(kind, "MODIFIED", labelled("s", 3, data={"a": "Mg=="})) == KEY
    assert watches.on_event(kind, "DELETED", labelled("s", 4)) == KEY


def test_new_lease_holder_triggers_a_reconcile_but_a_renewal_does_not() -> None:
    watches = WatchMemory()
    lease = labelled("l", spec={"holderIdentity": "a", "leaseTransitions": 0, "renewTime": "1"})
    assert watches.on_event("Lease", "ADDED", lease) == KEY
    renewed = labelled("l", 2, spec={"holderIdentity": "a", "leaseTransitions": 0, "renewTime": "2"})
    assert watches.on_event("Lease", "MODIFIED", renewed) is None
    taken = labelled("l", 3, spec={"holderIdentity": "b", "leaseTransitions": 1})
    assert watches.on_event("Lease", "MODIFIED", taken) == KEY
    assert watches.on_event("Lease", "DELETED", taken) == KEY


def test_pod_triggers_a_reconcile_only_when_its_state_changes() -> None:
    watches = WatchMemory()
    assert watches.on_event("Pod", "ADDED", labelled("p", status={"phase": "Pending"})) == KEY
    assert watches.on_event("Pod", "MODIFIED", labelled("p", 2, status={"phase": "Pending", "qosClass": "x"})) is None
    assert watches.on_event("Pod", "MODIFIED", labelled("p", 3, status={"phase": "Running", "podIP": "1.2.3.4"})) == KEY
    assert watches.on_event("Pod", "ADDED", {"metadata": {"name": "other", "namespace": "default", "uid": "x"}}) is None


def test_canary_triggers_a_reconcile_when_it_ends_beside_a_sidecar() -> None:
    watches = WatchMemory()
    for version, state in enumerate(({"running": {}}, {"terminated": {"exitCode": 0}})):
        status = {"phase": "Running", "containerStatuses": [{"name": "node", "state": state}]}
        canary = labelled("p", version, spec={"restartPolicy": "Never"}, status=status)
        assert watches.on_event("Pod", "MODIFIED", canary) == KEY


def test_deployment_triggers_a_reconcile_when_its_pods_are_rejected() -> None:
    watches = WatchMemory()
    progress = {"type": "Progressing", "status": "True"}
    refusal = {"type": "ReplicaFailure", "status": "True"}
    made = labelled("d", status={"conditions": [progress], "replicas": 1, "updatedReplicas": 1})
    assert watches.on_event("Deployment", "ADDED", made) == KEY
    assert watches.on_event("Deployment", "MODIFIED", labelled("d", 2, status={"conditions": [progress]})) is None
    refused = labelled("d", 3, status={"conditions": [progress, refusal]})
    assert watches.on_event("Deployment", "MODIFIED", refused) == KEY


def test_deployment_triggers_a_reconcile_when_its_last_old_pod_is_gone() -> None:
    watches = WatchMemory()
    assert watches.on_event("Deployment", "ADDED", labelled("d", status={"replicas": 2, "updatedReplicas": 1})) == KEY
    finished = labelled("d", 2, status={"replicas": 1, "updatedReplicas": 1})
    assert watches.on_event("Deployment", "MODIFIED", finished) == KEY


def test_a_status_that_is_reset_to_its_default_triggers_a_reconcile() -> None:
    watches = WatchMemory()
    written = labelled("aurora", status={"observedGeneration": 1, "phase": "Ready"})
    assert watches.on_event("World", "ADDED", written) == KEY
    assert watches.on_event("World", "MODIFIED", labelled("aurora", 2, status={"observedGeneration": 0})) == KEY


def test_service_triggers_a_reconcile_when_it_gets_an_address() -> None:
    watches = WatchMemory()
    assert watches.on_event("Service", "ADDED", labelled("s", status={"loadBalancer": {}})) == KEY
    given = {"loadBalancer": {"ingress": [{"ip": "192.0.2.9"}]}}
    assert watches.on_event("Service", "MODIFIED", labelled("s", 2, status=given)) == KEY
    assert watches.on_event("Service", "MODIFIED", labelled("s", 3, status=given)) is None


def test_watch_is_deaf_after_missing_a_change_for_two_checks_until_it_catches_up() -> None:
    watches = WatchMemory()
    watches.on_event("World", "", world(1))
    watches.check("World", [world(1)])
    watches.check("World", [world(2)])
    assert not watches.deaf  # The event may still be in flight.
    watches.check("World", [world(2)])
    assert list(watches.deaf) == ["World"]
    watches.check("Validator", [])
    assert list(watches.deaf) == ["World"]
    watches.on_event("World", "MODIFIED", world(2))
    watches.check("World", [world(2)])
    assert not watches.deaf


def test_frequently_changing_world_does_not_mark_the_watch_as_deaf() -> None:
    watches = WatchMemory()
    for version in range(2, 10):
        watches.check("World", [world(version)])
        watches.on_event("World", "MODIFIED", world(version))
    assert not watches.deaf
