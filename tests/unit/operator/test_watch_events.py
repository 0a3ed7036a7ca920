"""Tests of which watch events trigger a reconcile, and of detecting a "deaf" watch that misses changes."""

from typing import Any

import pytest

from agentworld_operator.cache.changes import WorldKey
from agentworld_operator.cache.missed_events import MissedEvents
from agentworld_operator.cache.objects import ObjectCache
from agentworld_operator.queue import Priority

KEY = WorldKey("default", "aurora")


class Changes:
    """An ``ObjectCache`` that returns the World for which an event causes a reconcile."""

    def __init__(self) -> None:
        self.reported: list[tuple[WorldKey, Priority]] = []
        self.cache = ObjectCache(lambda key, priority: self.reported.append((key, priority)))

    def on_event(self, kind: str, event: str, obj: dict[str, Any]) -> WorldKey | None:
        self.reported.clear()
        if event == "DELETED":
            self.cache.remove(kind, obj)
        else:
            self.cache.put(kind, obj, is_listed=not event)
        return self.reported[-1][0] if self.reported else None

    def version(self, kind: str = "Pod", name: str = "p") -> str | None:
        obj = self.cache.get(kind, "default", name)
        return obj and obj["metadata"]["resourceVersion"]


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


def test_world_changes_trigger_a_reconcile_but_status_patches_do_not():
    watches = Changes()
    assert watches.on_event("World", "", world()) == KEY
    assert watches.on_event("World", "MODIFIED", world(2, status={"phase": "Other"})) is None
    assert watches.on_event("World", "MODIFIED", world(3, metadata={"generation": 2})) == KEY
    assert watches.on_event("World", "MODIFIED", world(4, metadata={"generation": 2, "annotations": {"a": "b"}})) == KEY
    assert watches.on_event("World", "DELETED", world(5)) == KEY


def test_lost_status_triggers_a_reconcile():
    watches = Changes()
    watches.on_event("World", "", world())
    assert watches.on_event("World", "MODIFIED", world(2, status={})) == KEY


@pytest.mark.parametrize("kind", ["Validator", "MembershipKey"])
def test_validators_and_keys_map_to_the_world_in_their_spec(kind):
    obj = world(spec={"world": "borealis"})
    assert Changes().on_event(kind, "ADDED", obj) == WorldKey("default", "borealis")
    assert Changes().on_event(kind, "ADDED", world()) is None


@pytest.mark.parametrize("kind", ["Secret", "ConfigMap"])
def test_edited_or_deleted_secrets_and_config_maps_trigger_a_reconcile(kind):
    watches = Changes()
    assert watches.on_event(kind, "ADDED", labelled("s", data={"a": "MQ=="})) == KEY
    assert watches.on_event(kind, "MODIFIED", labelled("s", data={"a": "MQ=="})) is None, "the event of our own write"
    assert watches.on_event(kind, "MODIFIED", labelled("s", 3, data={"a": "Mg=="})) == KEY
    assert watches.on_event(kind, "DELETED", labelled("s", 4)) == KEY


def test_new_lease_holder_triggers_a_reconcile_but_a_renewal_does_not():
    watches = Changes()
    lease = labelled("l", spec={"holderIdentity": "a", "leaseTransitions": 0, "renewTime": "1"})
    assert watches.on_event("Lease", "ADDED", lease) == KEY
    renewed = labelled("l", 2, spec={"holderIdentity": "a", "leaseTransitions": 0, "renewTime": "2"})
    assert watches.on_event("Lease", "MODIFIED", renewed) is None
    taken = labelled("l", 3, spec={"holderIdentity": "b", "leaseTransitions": 1})
    assert watches.on_event("Lease", "MODIFIED", taken) == KEY
    assert watches.on_event("Lease", "DELETED", taken) == KEY


@pytest.mark.parametrize("kind", ["Pod", "Deployment", "Service", "PersistentVolumeClaim", "Role", "HTTPRoute"])
def test_any_change_of_another_object_with_a_worlds_label_triggers_a_reconcile(kind):
    watches = Changes()
    assert watches.on_event(kind, "ADDED", labelled("p", status={"phase": "Pending"})) == KEY
    assert watches.on_event(kind, "MODIFIED", labelled("p", 2, status={"phase": "Running"})) == KEY
    unlabelled = {"metadata": {"name": "other", "namespace": "default", "uid": "x", "resourceVersion": "3"}}
    assert watches.on_event(kind, "ADDED", unlabelled) is None
    assert watches.version(kind, "other") is None


def test_a_status_that_is_reset_to_its_default_triggers_a_reconcile():
    watches = Changes()
    written = labelled("aurora", status={"observedGeneration": 1, "phase": "Ready"})
    assert watches.on_event("World", "ADDED", written) == KEY
    assert watches.on_event("World", "MODIFIED", labelled("aurora", 2, status={"observedGeneration": 0})) == KEY


def test_an_object_that_moves_to_another_world_triggers_a_reconcile_of_both():
    watches = Changes()
    watches.on_event("Validator", "ADDED", world(spec={"world": "aurora"}))
    watches.on_event("Validator", "MODIFIED", world(2, spec={"world": "borealis"}))
    assert [key.name for key, _ in watches.reported] == ["aurora", "borealis"]
    assert watches.cache.of_world("Validator", KEY) == []


REVOKED = {"world": "aurora", "revoked": [{"keyId": "ab"}]}
CONVERGED = [{"type": "RevocationsConverged", "status": "True"}]


@pytest.mark.parametrize(
    ("kind", "spec", "status", "expected"),
    [
        ("World", {}, {"observedGeneration": 2}, Priority.RESYNC),
        ("World", {}, {"observedGeneration": 1}, Priority.EDIT),
        ("World", {"gateway": {"access": {"tokens": []}}}, {"observedGeneration": 1}, Priority.REVOCATION),
        ("World", {}, {"observedGeneration": 1, "access": {"tokens": [{"name": "team"}]}}, Priority.REVOCATION),
        ("World", {}, {"observedGeneration": 1, "access": {"tokens": [{"name": "default"}]}}, Priority.EDIT),
        ("AgentKey", {"world": "aurora"}, {"observedGeneration": 1}, Priority.REVOCATION),
        ("MembershipKey", REVOKED, {"observedGeneration": 1, "conditions": CONVERGED}, Priority.REVOCATION),
        ("MembershipKey", REVOKED, {"observedGeneration": 2}, Priority.REVOCATION),
        ("MembershipKey", REVOKED, {"observedGeneration": 2, "conditions": CONVERGED}, Priority.RESYNC),
    ],
)
def test_unfinished_edits_and_revocations_are_recognized_after_a_restart(kind, spec, status, expected):
    watches = Changes()
    watches.on_event(kind, "", world(metadata={"generation": 2}, spec=spec, status=status))
    assert watches.reported == [(KEY, expected)]


def test_a_late_event_undoes_neither_our_own_write_nor_a_deletion():
    watches = Changes()
    watches.on_event("Pod", "MODIFIED", labelled("p", 5))
    watches.on_event("Pod", "MODIFIED", labelled("p", 3))
    watches.on_event("Pod", "DELETED", labelled("p", 4))
    assert watches.version() == "5"
    watches.on_event("Pod", "DELETED", labelled("p", 7))
    assert (watches.on_event("Pod", "MODIFIED", labelled("p", 6)), watches.version()) == (None, None)


def test_a_list_replaces_what_the_cache_had_but_not_what_has_arrived_since():
    watches = Changes()
    for name in ("missed-deletion", "restored", "changed", "deleted"):
        watches.on_event("Pod", "ADDED", labelled(name, 5))
    mark = watches.cache.mark
    watches.on_event("Pod", "MODIFIED", labelled("changed", 8))
    watches.on_event("Pod", "DELETED", labelled("deleted", 9))
    watches.on_event("Pod", "ADDED", labelled("created", 10))
    listed = [labelled("restored", 2), labelled("changed", 5), labelled("deleted", 5)]
    watches.cache.put_listed("Pod", listed, mark=mark)
    watches.cache.drop_unlisted("Pod", None, {("default", obj["metadata"]["name"]) for obj in listed}, mark=mark)
    cached = {obj["metadata"]["name"]: obj["metadata"]["resourceVersion"] for obj in watches.cache.of_world("Pod", KEY)}
    assert cached == {"changed": "8", "created": "10", "restored": "2"}


def test_watch_is_deaf_after_missing_a_change_for_two_checks_until_it_catches_up():
    watches = MissedEvents()
    watches.on_event("World", "", world(1))
    watches.check("World", {"u": 1})
    watches.check("World", {"u": 2})
    assert not watches.deaf  # The event may still be in flight.
    watches.check("World", {"u": 3})
    assert list(watches.deaf) == ["World"], "although our own status writes keep changing the version"
    watches.check("Validator", {})
    assert list(watches.deaf) == ["World"]
    watches.on_event("World", "MODIFIED", world(3))
    watches.check("World", {"u": 3})
    assert not watches.deaf


def test_frequently_changing_world_does_not_mark_the_watch_as_deaf():
    watches = MissedEvents()
    for version in range(2, 10):
        watches.check("World", {"u": version})
        watches.on_event("World", "MODIFIED", world(version))
    assert not watches.deaf
