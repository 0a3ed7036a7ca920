"""Tests of transferring the leader role with an annotation, and of reporting manual edits of its Lease."""

import pytest

from agentworld_core.planning.topology import TRANSFER_TO
from agentworld_util.clock import timestamp
from tests.unit.operator.harness import Harness, mentioning, running

LEASE = "aurora-sequencer"
ALL_PODS = ["aurora-0", "aurora-1", "aurora-2", "aurora-3", "aurora-gateway-0"]


def request_transfer(harness: Harness, target: str) -> None:
    """Request a transfer to ``target``, as ``kubectl annotate`` does."""
    harness.kube.merge("World", "aurora", {"metadata": {"annotations": {TRANSFER_TO: target}}})


def is_transfer_requested(harness: Harness) -> bool:
    """Return whether the World still has the transfer annotation."""
    return TRANSFER_TO in (harness.kube.read("World", "aurora")["metadata"].get("annotations") or {})


def edit_lease(harness: Harness, **spec: object) -> None:
    """Change the spec of the leader Lease, as ``kubectl edit lease`` does."""
    harness.kube.merge("Lease", LEASE, {"spec": spec})


async def test_leader_transfers_the_lease_and_the_annotation_is_removed(text_snapshot):
    harness = await running(4)
    assert harness.world["sequencer"]["holder"] == "aurora-0"
    request_transfer(harness, "aurora-2")
    await harness.settle()
    assert harness.nodes.transfer_recipients == ["aurora-0"], "the holder is asked, once"
    assert (harness.world["sequencer"]["holder"], harness.world["sequencer"]["term"]) == ("aurora-2", 2)
    (event,) = harness.events("WriterTransferred")
    assert all(token in event for token in ("aurora-0", "aurora-2", "term 2"))
    assert event == text_snapshot
    assert not is_transfer_requested(harness)
    assert harness.condition("World", "aurora", "Progressing") == ("False", "AsExpected")


async def test_target_can_be_named_by_resource_name_or_validator_id():
    harness = await running(1)
    harness.apply("Validator", "hand", world="aurora", validatorId="right-hand")
    await harness.settle()
    for name in ("hand", "aurora-0", "right-hand"):
        request_transfer(harness, name)
        await harness.settle()
        assert harness.world["sequencer"]["holder"] == {"aurora-0": "aurora-0"}.get(name, "right-hand")


async def test_transfer_to_the_current_leader_succeeds_without_a_request(text_snapshot):
    harness = await running(1)
    request_transfer(harness, "aurora-0")
    await harness.settle()
    assert harness.nodes.transfer_recipients == []
    (event,) = harness.events("WriterTransferred")
    assert all(token in event for token in ("aurora-0", "term 1"))
    assert event == text_snapshot
    assert not is_transfer_requested(harness)


async def test_refused_transfer_emits_one_event_and_changes_nothing(text_snapshot):
    harness = await running(4)
    harness.nodes.unfit["aurora-1"] = "12 blocks behind"
    validators = "aurora-0, aurora-1, aurora-2, aurora-3"
    wishes = {"aurora-9": validators, "": validators, "aurora-1": "12 blocks behind"}
    for target, why in wishes.items():
        request_transfer(harness, target)
        await harness.settle()
        assert mentioning(harness.events("TransferRefused")[-1], target, why) == text_snapshot
        assert not is_transfer_requested(harness)
    assert len(harness.events("TransferRefused")) == len(wishes)
    assert (harness.world["sequencer"]["holder"], harness.world["sequencer"]["term"]) == ("aurora-0", 1)


async def test_transfer_to_a_joining_validator_is_refused(text_snapshot):
    harness = await running(4)
    harness.nodes.slow_sync = ["aurora-4"]
    harness.kube.merge("World", "aurora", {"spec": {"validators": {"replicas": 5}}})
    await harness.settle()
    request_transfer(harness, "aurora-4")
    await harness.settle()
    assert mentioning(harness.events("TransferRefused")[-1], "aurora-4") == text_snapshot


async def test_transfer_waits_for_a_leader_and_reports_it(text_snapshot):
    harness = await running(4)
    harness.nodes.unreachable = ALL_PODS
    request_transfer(harness, "aurora-2")
    await harness.once()
    assert is_transfer_requested(harness)
    assert harness.condition("World", "aurora", "Progressing") == ("True", "WriterTransfer")
    harness.nodes.unreachable = []
    edit_lease(harness, holderIdentity="")
    await harness.once()
    assert mentioning(harness.message("World", "aurora", "Progressing"), "aurora-2") == text_snapshot
    await harness.settle()
    assert harness.world["sequencer"]["holder"] == "aurora-2"
    assert not is_transfer_requested(harness)


async def test_transfer_is_sent_to_another_node_if_the_leader_does_not_respond():
    harness = await running(2)
    harness.nodes.silent_to_transfers = ["aurora-0"]
    request_transfer(harness, "aurora-1")
    await harness.settle()
    assert harness.world["sequencer"]["holder"] == "aurora-1"


async def test_transfer_is_deferred_while_the_world_is_paused():
    harness = await running(2)
    harness.kube.merge("World", "aurora", {"spec": {"paused": True}})
    request_transfer(harness, "aurora-1")
    await harness.settle()
    assert is_transfer_requested(harness)
    assert harness.world["sequencer"]["holder"] == "aurora-0"
    harness.kube.merge("World", "aurora", {"spec": {"paused": False}})
    await harness.settle()
    assert harness.world["sequencer"]["holder"] == "aurora-1"


@pytest.mark.quick
async def test_transfer_is_refused_without_the_governance_secret(text_snapshot):
    harness = await running(4)
    harness.kube.remove("Secret", "aurora-governance-g1")
    request_transfer(harness, "aurora-2")
    await harness.settle()
    assert mentioning(harness.events("TransferRefused")[-1], "agentworld leader transfer") == text_snapshot
    assert harness.world["sequencer"]["holder"] == "aurora-0"


async def test_transfer_happens_exactly_once_after_a_crash_at_any_write():
    for place in (1, 2, 3):
        harness = await running(2)
        request_transfer(harness, "aurora-1")
        harness.kube.kill_at = len(harness.kube.writes) + place
        await harness.settle()
        assert (harness.world["sequencer"]["holder"], harness.world["sequencer"]["term"]) == ("aurora-1", 2)
        assert harness.events("WriterTransferred")
        assert not is_transfer_requested(harness)


async def test_unknown_lease_holder_is_reported_and_not_shown_as_leader(text_snapshot):
    harness = await running(4)
    edit_lease(harness, holderIdentity="somebody", leaseTransitions=4)
    await harness.once()
    assert harness.condition("World", "aurora", "Degraded") == ("True", "UnknownWriter")
    assert mentioning(harness.events("UnknownWriter")[-1], "somebody") == text_snapshot
    assert harness.world["sequencer"].get("holder", "") == ""
    assert len(harness.events("WriterChanged")) == 1, "a stranger orders nothing"
    await harness.settle()
    assert harness.condition("World", "aurora", "Degraded") == ("False", "AsExpected")
    assert harness.world["sequencer"]["holder"] == "aurora-0"


async def test_lowered_lease_term_is_reported(text_snapshot):
    harness = await running(1)
    edit_lease(harness, leaseTransitions=6)
    await harness.settle()
    edit_lease(harness, leaseTransitions=1)
    await harness.once()
    assert harness.condition("World", "aurora", "Degraded") == ("True", "LeaseEdited")
    assert mentioning(harness.events("LeaseEdited")[-1], "2", "7") == text_snapshot
    assert not [event for event in harness.events("WriterChanged") if "term 2" in event]


async def test_unrenewed_lease_of_an_idle_world_is_reported():
    """No block is due, so no node reports the missing leader. The nodes may be unable to reach the API server."""
    harness = await running(2)
    harness.nodes.uptime_ms = 3_600_000
    for minutes, trouble in ((1, ("False", "AsExpected")), (9, ("True", "NoWriter")), (0, ("False", "AsExpected"))):
        edit_lease(harness, renewTime=timestamp(harness.now_ms - minutes * 60_000))
        await harness.once()
        assert harness.condition("World", "aurora", "Degraded") == trouble
    assert "apiServerPorts" in harness.events("NoWriter")[0]
    harness.nodes.uptime_ms = 60_000
    edit_lease(harness, renewTime=timestamp(harness.now_ms - 540_000))
    await harness.once()
    assert harness.condition("World", "aurora", "Degraded") == ("False", "AsExpected"), "they have just begun"


async def test_recreating_a_deleted_lease_emits_an_event(text_snapshot):
    harness = await running(1)
    assert harness.events("LeaseMadeAgain") == [], "the first one is no news"
    harness.nodes.unreachable = ALL_PODS
    harness.nodes.term = 0
    edit_lease(harness, leaseTransitions=6)
    await harness.once()
    harness.kube.remove("Lease", LEASE)
    await harness.once()
    # All nodes are unreachable, so the last term comes from the stored status. The fake nodes then acquire the Lease.
    assert harness.kube.read("Lease", LEASE)["spec"]["leaseTransitions"] == 7
    (event,) = harness.events("LeaseMadeAgain")
    assert "Lease aurora-sequencer" in event
    assert event.endswith(" 7")
    assert event == text_snapshot
