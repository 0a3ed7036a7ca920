"""Tests of the backup status of a hibernated World.

Nodes upload their last blocks while they shut down and cannot report that, so the operator checks the bucket itself.
"""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from agentworld_client.bucket.object_store import ObjectStore
from agentworld_client.bucket.owners import CLAIM, OBJECTION, OWNER, Record
from agentworld_core.errors import NotAvailable
from tests.unit.operator.buckets import BACKUP, NEW, SECRETS, Buckets, put_secret, settings
from tests.unit.operator.harness import Harness, built_once, mentioning, running
from tests.unit.operator.test_instance import recreate

pytestmark = pytest.mark.real_time  # The object store uses its own threads.


@built_once
async def at_height_9(problem: str) -> Harness:
    harness = await running(2, backup=BACKUP, storage={"objectStore": NEW})
    put_secret(harness, "s3", SECRETS["s3"])
    harness.nodes.height, harness.nodes.bucket_height = 9, 7
    harness.nodes.bucket_problem = problem
    await harness.settle()
    assert harness.world["storage"]["bucketHeight"] == 7
    return harness


async def stopped(buckets: Buckets, *, saved: int, problem: str = "") -> Harness:
    """Return a World that was hibernated at height 9, whose bucket has the blocks up to ``saved``."""
    harness = await at_height_9(problem)
    buckets.fill("new", harness, ("", saved))
    await harness.edit(hibernated=True)
    assert harness.kube.names("Pod") == []
    return harness


async def test_blocks_uploaded_during_shutdown_are_found_in_the_bucket(monkeypatch):
    harness = await stopped(Buckets(monkeypatch), saved=9)
    assert harness.world["storage"]["bucketHeight"] == harness.world["head"]["height"] == 9
    assert harness.world["storage"]["bucketComplete"]
    assert harness.condition("World", "aurora", "Degraded") == ("False", "AsExpected")


@pytest.mark.parametrize(
    ("kind", "height", "problem"),
    [(OWNER, 8, "taken over"), (OBJECTION, 0, "original world is alive"), (CLAIM, 5, "not backed up")],
)
async def test_blocks_of_another_instance_do_not_count(monkeypatch, kind, height, problem):
    buckets = Buckets(monkeypatch)
    harness = await stopped(buckets, saved=12)
    recreate(harness, "ConfigMap", "PersistentVolumeClaim")
    await harness.once()
    own = Record(kind=kind, party="", instance_id=settings(harness)["instance"]["id"], term=1, height=5)
    for record in (own, Record(kind=OWNER, party="", instance_id="f" * 32, term=2, height=8)):
        buckets.at("new").put(record.path(harness.world["genesisHash"]), b"")
    await harness.once()
    assert (harness.world["storage"]["bucketHeight"], harness.world["storage"]["bucketComplete"]) == (height, False)
    assert problem in harness.message("World", "aurora", "Degraded")


async def test_refusal_stays_until_the_operator_finds_all_blocks(monkeypatch):
    buckets = Buckets(monkeypatch)
    with monkeypatch.context() as patch:
        patch.setattr(ObjectStore, "sizes", Mock(side_effect=NotAvailable("access denied")))
        harness = await stopped(buckets, saved=9, problem="access denied")
        assert harness.condition("World", "aurora", "Degraded") == ("True", "NotBackedUp")
        assert harness.world["storage"]["bucketProblem"] == "access denied"
        assert harness.condition("World", "aurora", "Stalled")[0] == "False"
    await harness.once()
    assert harness.condition("World", "aurora", "Degraded") == ("False", "AsExpected")
    assert "knownProblems" not in harness.world


async def test_hibernation_does_not_hide_damage(monkeypatch):
    problem = "the backup is damaged: a segment is truncated"
    storage = (await stopped(Buckets(monkeypatch), saved=9, problem=problem)).world["storage"]
    assert (storage["bucketComplete"], storage["bucketProblem"]) == (False, problem)


async def test_blocks_missing_from_the_bucket_are_reported(monkeypatch, text_snapshot):
    harness = await stopped(Buckets(monkeypatch), saved=8)
    assert harness.world["storage"]["bucketHeight"] == 8
    assert harness.condition("World", "aurora", "Degraded") == ("True", "NotBackedUp")
    assert mentioning(harness.message("World", "aurora", "Degraded"), "8", "storage.bucketHeight") == text_snapshot


async def test_bucket_that_the_operator_cannot_reach_does_not_degrade_the_world(monkeypatch):
    monkeypatch.setattr(ObjectStore, "sizes", Mock(side_effect=NotAvailable("cannot be reached")))
    harness = await stopped(Buckets(monkeypatch), saved=9)
    assert harness.world["storage"]["bucketHeight"] == 7
    assert "could not check" in harness.world["storage"]["bucketProblem"]
    assert harness.condition("World", "aurora", "Degraded") == ("False", "AsExpected")
