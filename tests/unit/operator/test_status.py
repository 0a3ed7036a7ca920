"""Tests of the building blocks of a status: conditions, merge patches, timestamps, pod states and node polls."""

import re
from typing import Any

import pytest

from agentworld_client.nodes.status import NodeStatus
from agentworld_control import conditions
from agentworld_control.conditions import Condition
from agentworld_core.consensus import status as progress
from agentworld_core.consensus.status import ProgressVerdict
from agentworld_operator.plan.pod_state import read_pod_state
from agentworld_operator.reconcile.poll import fingerprint, select_authentic
from agentworld_operator.resources.status import base_status, merge_patch, milliseconds_of
from agentworld_util.clock import timestamp
from agentworld_util.text import listing
from reference import conditions as conditions_page

READY = Condition(type="Ready", status="True", reason="AsExpected", message="fine")


def stored(**changes: Any) -> dict[str, Any]:
    row = {"type": "Ready", "status": "True", "reason": "Old", "message": "", "lastTransitionTime": "then"}
    return {"metadata": {"generation": 3}, "status": {"conditions": [row | changes]}}


def test_transition_time_changes_only_with_the_condition_status():
    (kept,) = base_status(stored(), [READY], now_ms=0)["conditions"]
    assert (kept["lastTransitionTime"], kept["reason"], kept["observedGeneration"]) == ("then", "AsExpected", 3)
    (moved,) = base_status(stored(status="False"), [READY], now_ms=0)["conditions"]
    assert moved["lastTransitionTime"] == "1970-01-01T00:00:00Z"


@pytest.mark.parametrize(
    ("before", "after", "patch"),
    [
        ({}, {}, {}),
        ({"a": 1}, {"a": 1}, {}),
        ({"a": 1}, {"a": 2}, {"a": 2}),
        ({"a": 1, "b": 2}, {"a": 1}, {"b": None}),
        ({"a": {"x": 1, "y": 2}}, {"a": {"x": 1}}, {"a": {"y": None}}),
        ({"a": {"x": 1}}, {"a": {"x": 1, "z": {"q": 1}}}, {"a": {"z": {"q": 1}}}),
        ({"a": [1]}, {"a": [1, 2]}, {"a": [1, 2]}),
        ({"a": {"x": 1}}, {"a": 5}, {"a": 5}),
    ],
)
def test_merge_patch_contains_only_the_differences(before, after, patch):
    assert merge_patch(before, after) == patch


@pytest.mark.parametrize("text", ["2026-01-02T03:04:05Z", "2026-01-02T03:04:05+00:00", "2026-01-02T03:04:05.000000Z"])
def test_timestamps_are_parsed_in_all_kubernetes_formats(text):
    assert timestamp(milliseconds_of(text)) == "2026-01-02T03:04:05Z"


@pytest.mark.parametrize("text", ["", None, "yesterday", 7])
def test_invalid_timestamp_is_parsed_as_zero(text):
    assert milliseconds_of(text) == 0


def test_long_lists_are_truncated_in_messages():
    assert listing(["a", "b"]) == "a, b"
    assert listing(list("abcdefg"), limit=3) == "a, b, c and 4 more"


def test_conditions_page_has_a_row_for_every_condition_type_and_reason():
    rows = set(re.findall(r"^\| `(\w+)` \|", conditions_page.page(), re.MULTILINE))
    constants = [*vars(conditions).items(), *vars(progress).items()]
    words = {value for name, value in constants if name.isupper() and isinstance(value, str)}
    assert rows >= words - {conditions.TRUE, conditions.FALSE, conditions.UNKNOWN}


@pytest.mark.parametrize("module", [conditions, progress], ids=["conditions", "progress"])
def test_conditions_page_rejects_a_constant_without_a_description(module, monkeypatch):
    monkeypatch.setattr(module, "NEW_REASON", "NewReason", raising=False)
    with pytest.raises(SystemExit, match="NEW_REASON"):
        conditions_page.page()


def test_consensus_progress_changes_the_fingerprint_only_when_stalled():
    busy, idle, stuck = (
        fingerprint({"aurora-0": NodeStatus(progress=ProgressVerdict(state=state, message="m", stalled=stalled))})
        for state, stalled in (("Prevotes", False), ("Idle", False), ("Prevotes", True))
    )
    assert busy == idle
    assert stuck != busy


def pod(**status: Any) -> dict[str, Any]:
    return {"metadata": {"name": "p"}, "status": status}


@pytest.mark.parametrize("reason", ["ErrImagePull", "ImagePullBackOff", "InvalidImageName", "ErrImageNeverPull"])
def test_all_image_pull_errors_give_the_same_pod_state(reason):
    waiting = [{"image": "i:1", "state": {"waiting": {"reason": reason, "message": "back-off 20s"}}}]
    one = read_pod_state("p", pod(containerStatuses=waiting))
    waiting[0]["state"] = {"waiting": {"reason": "ErrImagePull", "message": "no such host"}}
    other = read_pod_state("p", pod(containerStatuses=waiting))
    assert one == other
    assert one.reason == "ImagePullFailed"
    assert "i:1" in one.message
    gone = pod(containerStatuses=waiting)
    gone["metadata"]["deletionTimestamp"] = "now"
    assert read_pod_state("p", gone).reason == ""


def test_crashing_and_unschedulable_pods_are_reported_with_details():
    crash = {"state": {"waiting": {"reason": "CrashLoopBackOff"}}, "lastState": {"terminated": {"exitCode": 3}}}
    facts = read_pod_state("p", pod(containerStatuses=[crash]))
    assert facts.reason == "NodeCrashing"
    assert "exit code 3" in facts.message
    assert "kubectl logs p --previous" in facts.message
    condition = {"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": "0/1 nodes"}
    facts = read_pod_state("p", pod(conditions=[condition]))
    assert (facts.reason, "0/1 nodes" in facts.message) == ("Unschedulable", True)


def test_crash_message_includes_the_nodes_error_but_not_its_log(text_snapshot):
    logged, error = "2026-01-01 00:00:00.000+00:00 INFO    it begins\n", "error (newer_format) /data: use a newer one\n"
    for message in (logged + error, logged):
        ended = {"terminated": {"exitCode": 1, "message": message}}
        crash = {"state": {"waiting": {"reason": "CrashLoopBackOff"}}, "lastState": ended}
        text = read_pod_state("p", pod(containerStatuses=[crash])).message
        assert ("exit code 1" in text, error.strip() in text, "it begins" in text) == (True, error in message, False)
        assert text == text_snapshot


KILLED = {"reason": "OOMKilled", "exitCode": 137}
REFUSED = {"reason": "StartError", "exitCode": 128, "message": "container init was OOM-killed (memory limit too low?)"}


@pytest.mark.parametrize("ended", [KILLED, REFUSED])
def test_out_of_memory_message_is_stable_across_restarts(ended, text_snapshot):
    times = {"startedAt": "2026-01-01T00:00:00Z", "finishedAt": "2026-01-01T00:00:09Z"}
    last = {"name": "node", "started": False, "restartCount": 2, "lastState": {"terminated": {**ended, **times}}}
    waiting = [
        {"waiting": {"reason": "CrashLoopBackOff", "message": f"back-off {pause} restarting failed container=node"}}
        for pause in ("20s", "40s")
    ]
    states = [*waiting, {"running": {"startedAt": "2026-01-01T00:00:29Z"}}, {"terminated": ended}]
    pods = [pod(containerStatuses=[{**last, "state": state}]) for state in states]
    (text,) = {read_pod_state("p", item, template="T").message for item in pods}
    assert "resources.limits.memory" in text
    assert text.endswith(" T")
    assert text == text_snapshot


def test_pod_is_not_crashing_after_a_successful_start_or_a_long_previous_run():
    short = {"exitCode": 1, "startedAt": "2026-01-01T00:00:00Z", "finishedAt": "2026-01-01T00:00:09Z"}
    now = {"restartCount": 7, "state": {"running": {}}}
    for item in (
        {**now, "started": True, "lastState": {"terminated": short}},
        {**now, "started": False, "lastState": {"terminated": {**short, "finishedAt": "2026-01-02T00:00:00Z"}}},
        {"restartCount": 7, "state": {"terminated": {"exitCode": 0}}, "lastState": {"terminated": short}},
    ):
        assert read_pod_state("p", pod(initContainerStatuses=[item])).reason == ""


def test_pod_state_has_the_machine_and_whether_the_container_has_started():
    started = {"spec": {"nodeName": "node2"}, **pod(containerStatuses=[{"name": "node", "started": True}])}
    assert (read_pod_state("p", started).kube_node, read_pod_state("p", started).started) == ("node2", True)
    assert not read_pod_state("p", pod(containerStatuses=[{"name": "node", "started": False}])).started
    assert not read_pod_state("p", pod()).started


def test_terminating_pod_has_no_address():
    running = pod(podIP="10.0.0.1", conditions=[{"type": "Ready", "status": "True"}])
    assert read_pod_state("p", running).address == "10.0.0.1:8080"
    assert read_pod_state("p", pod(podIP="fd00::1")).address == "[fd00::1]:8080"
    running["metadata"]["deletionTimestamp"] = "now"
    facts = read_pod_state("p", running)
    assert (facts.address, facts.ready, facts.exists) == ("", False, False)
    assert not read_pod_state("p", None).exists


def test_was_ready_is_true_once_the_pod_has_been_ready_since_its_container_started():
    def settled(ready: str, changed: int) -> bool:
        condition = {"type": "Ready", "status": ready, "lastTransitionTime": f"2026-01-01T00:00:0{changed}Z"}
        running = {"name": "node", "state": {"running": {"startedAt": "2026-01-01T00:00:05Z"}}}
        return read_pod_state("p", pod(conditions=[condition], containerStatuses=[running])).was_ready

    assert not settled("False", 3), "it has just been started"
    assert settled("True", 7)
    assert settled("False", 9), "it was ready, and may still vote"


def test_advice_for_a_pod_names_its_template():
    condition = {"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": "0/1 nodes"}
    facts = read_pod_state("p", pod(conditions=[condition]), template="spec.gateway.template of the World")
    assert "spec.gateway.template of the World" in facts.message


def test_status_with_another_node_id_or_genesis_is_discarded():
    said = {"genesis_hash": "a" * 64}
    one, gateway = NodeStatus(node_id="aurora-1", **said), NodeStatus(node_id="aurora-gateway", **said)
    elsewhere = NodeStatus(node_id="aurora-2", genesis_hash="b" * 64)
    answers = {"aurora-0": one, "aurora-1": one, "aurora-2": elsewhere, "gateway-x": one, "gateway-y": gateway}
    validators = {name: name for name in ("aurora-0", "aurora-1", "aurora-2")}
    found = select_authentic(answers, genesis_hash="a" * 64, validators=validators, identities={})
    assert found == {"aurora-1": one, "gateway-y": gateway}
