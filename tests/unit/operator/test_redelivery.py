"""Tests that dead letters are replayed on the World's schedule, by one coordinator at a time, and without bursts."""

import re

import pytest

from agentworld_client.nodes.status import AlertsState, ReplayState
from agentworld_operator.reconcile.redelivery import REPLAY_NOW
from agentworld_util.clock import timestamp
from tests.unit.operator.harness import Harness, running

LEASE = "aurora-replay-aurora-1"
HOUR_MS = 3_600_000


def letters(dead: int, *, last_ms: int = 0, term: int = 0) -> AlertsState:
    """Return the alert state of a node that has ``dead`` dead letters."""
    return AlertsState(accepted=dead, dead=dead, replay=ReplayState(last_ms=last_ms, term=term))


async def with_letters(dead: int, replicas: int = 2, **replay: object) -> Harness:
    """Return a world in which aurora-1 has dead letters that the operator has not seen yet."""
    harness = await running(replicas)
    harness.apply("World", "aurora", replay=replay)
    harness.nodes.alerts = {"aurora-1": letters(dead)}
    return harness


def edit_row(harness: Harness, **fields: object) -> None:
    """Overwrite fields in every row of ``status.replay``, as a user with write access to the status could."""
    rows = [{**row, **fields} for row in harness.world["replay"]]
    harness.kube.merge("World", "aurora", {"status": {"replay": rows}})


async def test_dead_letters_are_replayed_immediately_and_then_once_per_interval():
    harness = await with_letters(5, maxPerRun=2)
    harness.nodes.clock_ahead_ms = 2_000  # the time of a replay may be later than the start of its reconcile
    first = harness.now_ms + 2_000
    await harness.once()
    (row,) = harness.world["replay"]
    assert (row["lastReplayTime"], row["nextReplayTime"]) == (timestamp(first), timestamp(first + 60_000))
    assert (row["deadLetters"], row["pending"], row["replayedTotal"]) == (3, 2, 2)
    assert row["holder"] == "operators/agentworld-operator"
    assert harness.outcome.requeue_seconds == 63, "nothing else tells when the next run is due"
    await harness.settle()
    before = len(harness.kube.writes)
    await harness.once()
    assert harness.kube.writes[before:] == [], "nothing is written between two replays"
    while harness.nodes.alerts["aurora-1"].dead:
        await harness.once()
    assert [command.term for command in harness.nodes.commands] == [1, 2, 3]
    assert harness.now_ms - first >= 2 * 60_000


@pytest.mark.parametrize("shown", [None, -7 * 24 * HOUR_MS, HOUR_MS])
async def test_lost_or_wrong_status_does_not_change_the_replay_schedule(shown):
    """The status is deleted, restored from a week ago, or written by a clock an hour ahead."""
    harness = await with_letters(5, maxPerRun=2)
    await harness.once()
    ran = harness.nodes.alerts["aurora-1"].replay.last_ms
    if shown is None:
        harness.kube.merge("World", "aurora", {"status": None})
    else:
        edit_row(harness, lastReplayTime=timestamp(harness.now_ms + shown), deadLetters=0)
    harness.restart()
    while len(harness.nodes.commands) == 1:
        await harness.once()
    again = harness.nodes.alerts["aurora-1"].replay.last_ms
    assert 60_000 <= again - ran <= 70_000
    assert harness.world["deadLetters"] == 1


async def test_node_that_lost_its_replay_record_is_not_replayed_early():
    harness = await with_letters(5, maxPerRun=2)
    await harness.once()
    harness.nodes.alerts["aurora-1"] = letters(3)
    await harness.passes(10)
    assert len(harness.nodes.commands) == 1
    await harness.passes(4)
    assert len(harness.nodes.commands) == 2


@pytest.mark.parametrize("ahead", [HOUR_MS, -HOUR_MS])
async def test_replay_is_left_to_the_node_if_the_clocks_differ_by_an_hour(ahead):
    harness = await with_letters(5, maxPerRun=2)
    harness.nodes.clock_ahead_ms = ahead
    await harness.passes(6)
    assert len(harness.nodes.commands) == 1, "asked once an interval, whatever comes of it"
    assert harness.nodes.alerts["aurora-1"].dead == 5
    assert not harness.kube.read("Lease", LEASE)["spec"]["holderIdentity"], "free for the node"


async def test_operator_does_not_replay_while_the_node_holds_the_lease():
    harness = await with_letters(5)
    harness.kube.merge("Lease", LEASE, {"spec": {"holderIdentity": "aurora-1", "leaseTransitions": 4}})
    await harness.settle()
    assert harness.nodes.commands == []
    assert harness.world["replay"][0]["holder"] == "aurora-1"
    harness.kube.merge("Lease", LEASE, {"spec": {"holderIdentity": ""}})
    await harness.once()
    assert [command.term for command in harness.nodes.commands] == [6]


async def test_command_from_a_stale_coordinator_is_rejected(text_snapshot):
    harness = await with_letters(5, maxPerRun=2, interval="1s")
    await harness.once()
    late = harness.nodes.commands[0]
    await harness.once()
    assert harness.nodes.commands[-1].term == 2
    with pytest.raises(Exception, match="term 2") as caught:
        await harness.nodes.command_alerts(f"{harness.nodes.nodes['aurora-1'].address}:8080", late)
    assert str(caught.value) == text_snapshot
    assert harness.nodes.alerts["aurora-1"].dead == 1


async def test_operator_does_not_replay_after_losing_the_race_for_the_lease(monkeypatch):
    harness = await with_letters(5)
    patch = harness.kube.patch

    async def late(kind: str, namespace: str, name: str, change: dict[str, object]) -> object:
        if name == LEASE:
            harness.kube.merge("Lease", LEASE, {"spec": {"holderIdentity": "aurora-1", "leaseTransitions": 0}})
        return await patch(kind, namespace, name, change)

    monkeypatch.setattr(harness.kube, "patch", late)
    await harness.once()
    assert harness.nodes.commands == []


async def test_deleted_replay_lease_continues_with_a_higher_term():
    harness = await with_letters(0)
    harness.nodes.alerts["aurora-1"] = letters(5, term=7)
    harness.kube.remove("Lease", LEASE)
    await harness.once()
    assert [command.term for command in harness.nodes.commands] == [8]


async def test_annotation_triggers_a_replay_even_if_suspended_and_is_removed(text_snapshot):
    harness = await with_letters(5, suspend=True)
    await harness.settle()
    assert harness.nodes.commands == []
    harness.kube.merge("World", "aurora", {"metadata": {"annotations": {REPLAY_NOW: "true"}}})
    await harness.settle()
    assert REPLAY_NOW not in harness.kube.read("World", "aurora")["metadata"]["annotations"]
    assert [command.term for command in harness.nodes.commands] == [0]
    event, _no_more_dead_letters = harness.events("DeadLettersReplayed")
    assert re.search(r"\b5 \w+ aurora-1$", event)
    assert event == text_snapshot


async def test_annotation_ignores_the_lease_covers_pending_alerts_and_names_unreachable_validators():
    harness = await with_letters(5, replicas=4)
    harness.nodes.alerts["aurora-2"] = AlertsState(accepted=1, pending=1)
    harness.nodes.unreachable = ["aurora-3"]
    harness.kube.merge("Lease", LEASE, {"spec": {"holderIdentity": "aurora-1", "leaseTransitions": 4}})
    harness.kube.merge("World", "aurora", {"metadata": {"annotations": {REPLAY_NOW: "true"}}})
    await harness.once()
    assert sorted(command.node_id for command in harness.nodes.commands) == ["aurora-1", "aurora-2"]
    assert "did not reach aurora-3," in harness.events("DeadLettersReplayed")[0]
    assert harness.outcome.requeue_seconds == 3


async def test_removed_validator_loses_its_replay_lease_and_status_row():
    harness = await with_letters(5, replicas=4, suspend=True)
    harness.nodes.alerts = {"aurora-3": letters(2)}
    await harness.settle()
    assert harness.world["deadLetters"] == 2
    await harness.edit(validators={"replicas": 3})
    assert "aurora-replay-aurora-3" not in harness.kube.names("Lease")
    assert harness.world["deadLetters"] == 0


async def test_sixteen_validators_get_equal_replay_shares_regardless_of_backlog():
    harness = await running(16)
    harness.apply("World", "aurora", replay={"interval": "5s", "maxPerRun": 2})
    harness.nodes.alerts = {f"aurora-{number}": letters(50 * (number + 1)) for number in range(16)}
    await harness.passes(4)
    shares = [harness.nodes.alerts[name].replay.replayed for name in harness.members]
    assert len(shares) == 16
    # Jain's fairness index is 1 if all shares are equal, and 1/16 if one validator gets everything.
    assert min(shares) > 0
    assert sum(shares) ** 2 / (16 * sum(share**2 for share in shares)) >= 0.99
