"""Tests that MembershipKeys and Validators never show an unknown state as healthy, and that waits have deadlines."""

import base64

import pytest

from agentworld_client.keys import generate
from tests.unit.operator.fake_nodes import secret
from tests.unit.operator.harness import Harness, running

KEY = ("MembershipKey", "aurora-0")
VALIDATOR = ("Validator", "aurora-0")
HEALTHY = ("False", "AsExpected")
FIVE_MINUTES_MS = 300_000


async def stop_nodes(harness: Harness, cause: str) -> None:
    if cause == "NodesUnreachable":
        harness.nodes.unreachable = list(harness.nodes.nodes)
    else:
        harness.apply("World", "aurora", **{cause.lower(): True})
    await harness.settle()


async def wait_five_minutes(harness: Harness) -> None:
    harness.now_ms += FIVE_MINUTES_MS
    await harness.once()


@pytest.mark.parametrize("cause", ["NodesUnreachable", "Hibernated", "Paused"])
async def test_blocked_rotation_reports_its_cause(cause):
    harness = await running(1)
    await stop_nodes(harness, cause)
    assert harness.condition(*KEY, "Rotating") == HEALTHY, "no rotation was requested"
    harness.apply(*KEY, generation=2)
    await harness.settle()
    assert harness.condition(*KEY, "Rotating") == ("True", cause)
    assert harness.status(*KEY)["activeGeneration"] == 1
    ready = {"NodesUnreachable": ("Unknown", cause), "Hibernated": ("", ""), "Paused": ("True", "AsExpected")}
    assert harness.condition(*KEY, "Ready") == ready[cause]


async def test_while_no_node_answers_a_validators_health_is_unknown_and_a_due_rotation_is_pending():
    harness = await running(1)
    harness.apply(*KEY, rotation={"interval": "1h", "overlap": "1m"})
    await stop_nodes(harness, "NodesUnreachable")
    assert harness.condition(*VALIDATOR, "Degraded") == ("Unknown", "NodesUnreachable")
    harness.now_ms += 3_600_000
    await harness.once()
    assert harness.condition(*KEY, "Rotating") == ("True", "NodesUnreachable")


async def test_a_rotation_is_reported_as_stalled_after_five_minutes_even_if_the_operator_restarts(text_snapshot):
    harness = await running(1)
    await stop_nodes(harness, "NodesUnreachable")
    harness.apply(*KEY, generation=2)
    await harness.once()
    assert harness.condition(*KEY, "Degraded") == HEALTHY
    harness.restart()
    await wait_five_minutes(harness)
    assert harness.condition(*KEY, "Degraded") == ("True", "ProgressDeadlineExceeded")
    assert harness.message(*KEY, "Degraded") == text_snapshot
    harness.nodes.unreachable = []
    await harness.settle()
    await wait_five_minutes(harness)
    assert harness.condition(*KEY, "Rotating") == ("True", "Overlap")
    assert harness.condition(*KEY, "Degraded") == HEALTHY, "the overlap is not a stall"
    await stop_nodes(harness, "NodesUnreachable")
    assert harness.condition(*KEY, "Rotating") == ("Unknown", "NodesUnreachable")


async def test_a_revocation_that_cannot_be_signed_is_reported_with_its_cause(text_snapshot):
    harness = await running(1)
    await stop_nodes(harness, "NodesUnreachable")
    harness.apply(*KEY, revoked=[{"keyId": harness.status(*KEY)["activeKeyId"]}])
    await harness.once()
    await wait_five_minutes(harness)
    assert harness.condition(*KEY, "Degraded") == ("True", "RevocationStalled")
    assert harness.message(*KEY, "Degraded") == text_snapshot


async def test_the_members_of_a_world_without_valid_manifests_do_not_stay_healthy():
    harness = await running(1)
    harness.lose_last_valid()
    harness.apply("World", "aurora", sequencer={"leaseDuration": "1s"})
    harness.apply(*KEY, revoked=[{"keyId": harness.status(*KEY)["activeKeyId"]}])
    await harness.settle()
    assert harness.condition(*KEY, "RevocationsConverged") == ("Unknown", "InvalidSpec")
    assert harness.condition(*VALIDATOR, "Ready") == ("Unknown", "InvalidSpec")


async def test_a_new_key_in_the_referenced_secret_is_reported_and_used_by_the_next_generation():
    harness, first, second = Harness(), generate(), generate()
    harness.kube.put(secret("mine", private_pem=first.pem()))
    harness.apply(*KEY, world="aurora", validator="aurora-0", secretRef={"name": "mine"})
    await harness.edit(validators={"replicas": 1})
    assert harness.condition(*KEY, "Degraded") == HEALTHY
    harness.kube.merge("Secret", "mine", {"data": {"private.pem": base64.b64encode(second.pem()).decode()}})
    await harness.settle()
    assert harness.condition(*KEY, "Degraded") == ("True", "SecretChanged")
    assert harness.status(*KEY)["activeKeyId"] == first.key_id
    harness.apply(*KEY, generation=2)
    await harness.settle()
    assert harness.condition(*KEY, "Degraded") == HEALTHY
    assert harness.status(*KEY)["activeKeyId"] == second.key_id
    # Now the generation is raised before the secret store has written the next key.
    harness.apply(*KEY, generation=3)
    await harness.settle()
    assert harness.condition(*KEY, "Degraded") == ("True", "InvalidKey")
    assert harness.status(*KEY)["activeKeyId"] == second.key_id


async def test_the_status_lists_a_mistyped_key_id_so_that_it_can_be_removed():
    harness = await running(1)
    harness.apply(*KEY, revoked=[{"keyId": "0" * 32}])
    await harness.settle()
    assert harness.status(*KEY)["unknownKeyIds"] == ["0" * 32]
    assert harness.condition(*KEY, "RevocationsConverged") == ("False", "UnknownKey")
    assert "0" * 32 in harness.message("World", "aurora", "RevocationsConverged")
    assert (len(harness.events("UnknownKey")), harness.events("KeyRevoked")) == (1, [])
    await stop_nodes(harness, "NodesUnreachable")
    assert harness.status(*KEY)["unknownKeyIds"] == ["0" * 32]
    harness.apply(*KEY, revoked=[])
    await harness.settle()
    assert harness.condition(*KEY, "RevocationsConverged") == ("True", "AsExpected")
    assert "unknownKeyIds" not in harness.status(*KEY)


@pytest.mark.parametrize("state", ["Pending", "Terminating"])
async def test_a_validator_whose_pod_is_stuck_is_degraded_after_five_minutes(state, monkeypatch):
    harness = await running(1)
    if state == "Terminating":
        harness.kube.merge("Pod", "aurora-0", {"metadata": {"finalizers": ["example.com/stuck"]}})
    monkeypatch.setattr(harness.nodes, "step", lambda: None)  # Freeze the kubelet.
    harness.kube.remove("Pod", "aurora-0")
    await harness.settle()
    assert harness.condition(*VALIDATOR, "Degraded") == HEALTHY
    await wait_five_minutes(harness)
    assert harness.condition(*VALIDATOR, "Degraded") == ("True", "ProgressDeadlineExceeded")
    assert state in harness.message(*VALIDATOR, "Degraded")


async def test_a_resource_without_a_valid_spec_does_not_stay_healthy():
    harness = await running(1)
    harness.lose_last_valid()
    revoked = [{"keyId": harness.status(*KEY)["activeKeyId"]}]
    harness.apply(*KEY, generation=0, revoked=revoked)
    harness.apply(*VALIDATOR, weight=0)
    await harness.settle()
    for resource, kind in ((KEY, "RevocationsConverged"), (VALIDATOR, "InSync")):
        assert harness.condition(*resource, "Ready") == ("False", "InvalidSpec")
        assert harness.condition(*resource, kind) == ("Unknown", "InvalidSpec")


@pytest.mark.parametrize("cause", ["invalid", "deleted"])
async def test_a_validator_that_is_not_polled_is_not_shown_as_voting(cause):
    harness = await running(1)
    assert harness.status(*VALIDATOR)["phase"] == "Voting"
    if cause == "invalid":
        harness.lose_last_valid()
        harness.apply("World", "aurora", sequencer={"leaseDuration": "1s"})
    else:
        del harness.kube.objects["World", "default", "aurora"]  # as with --cascade=orphan
    await harness.once()
    assert not {"phase", "lag"} & harness.status(*VALIDATOR).keys()


@pytest.mark.parametrize("cause", ["nodes_stopped", "secret_forbidden"])
async def test_a_first_key_that_cannot_be_created_is_reported_with_its_cause(cause, text_snapshot):
    harness, key = await running(1), ("MembershipKey", "second")
    if cause == "nodes_stopped":
        await stop_nodes(harness, "NodesUnreachable")
    else:
        harness.kube.forbidden = ["create Secret second-g1"]
    harness.apply(*key, world="aurora", purpose="Governance")
    harness.apply("World", "aurora", governance={"keys": ["aurora-governance", "second"]})
    await harness.passes(3)
    assert harness.condition(*key, "Degraded") == HEALTHY
    await wait_five_minutes(harness)
    assert harness.condition(*key, "Degraded") == ("True", "ProgressDeadlineExceeded")
    text = harness.message(*key, "Degraded")
    assert ("second-g1 is forbidden" in text) is (cause == "secret_forbidden")
    assert text == text_snapshot


async def test_rotation_whose_secret_is_rejected_reports_the_api_error():
    harness = await running(1)
    harness.kube.forbidden = ["create Secret aurora-0-g2"]
    harness.apply(*KEY, generation=2)
    await harness.once()
    await wait_five_minutes(harness)
    assert "is forbidden" in harness.message(*KEY, "Degraded")
