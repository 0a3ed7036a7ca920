"""Tests that the Secrets of ``spec.agentKeySecrets`` are created once, retained, backed up and restored."""

import dataclasses

import pytest

from agentworld_control.restore.key_backup import KeyBackup
from agentworld_operator.reconcile.agent_seeds import group_by_secret
from agentworld_operator.resources.objects import data_of
from tests.unit.operator.buckets import BACKUP, IDENTITY, Buckets, apply, lost_world, put_secret
from tests.unit.operator.harness import Harness, running
from tests.unit.operator.test_key_backup import decrypted_backup

MISSING = ("True", "AgentKeysMissing")


def seed_of(harness: Harness, name: str = "folk") -> str:
    return data_of(harness.kube.read("Secret", name))["seed"].decode()


async def test_seeds_are_distinct_and_outlive_the_field_and_the_world():
    harness = await running(1, agentKeySecrets=["folk", "models"])
    seed = seed_of(harness)
    assert seed != seed_of(harness, "models")
    for names in ([], ["folk"]):
        harness.apply("World", "aurora", validators={"replicas": 1}, agentKeySecrets=names)
        harness.restart()
        await harness.settle()
        assert seed_of(harness) == seed
    assert "ownerReferences" not in harness.kube.read("Secret", "folk")["metadata"]


async def test_deleted_seed_is_reported_until_the_user_restores_it():
    harness = await running(1, agentKeySecrets=["folk"], backup=BACKUP)
    seed = seed_of(harness)
    harness.kube.remove("Secret", "folk")
    await harness.settle()
    assert "folk" not in harness.kube.names("Secret")
    assert harness.condition("World", "aurora", "Degraded") == MISSING
    put_secret(harness, "folk", {"seed": f"{seed}\r\n"})
    await harness.settle()
    assert harness.condition("World", "aurora", "Degraded") != MISSING
    assert decrypted_backup(harness).agent_seeds == {"folk": seed}


async def test_an_edit_of_the_seed_is_backed_up_and_restored_with_the_previous_seed():
    harness = await running(1, agentKeySecrets=["folk"], backup=BACKUP)
    assert not harness.kube.read("Secret", "folk").get("immutable")
    entries = {"seed": "n" * 64, "previous": seed_of(harness)}
    harness.kube.remove("Secret", "folk")
    put_secret(harness, "folk", entries | {"previous": "too short"})
    await harness.settle()
    assert "entry previous of Secret folk" in harness.message("World", "aurora", "Degraded")
    harness.kube.remove("Secret", "folk")
    put_secret(harness, "folk", entries)
    await harness.settle()
    seeds = decrypted_backup(harness).agent_seeds
    assert seeds == {"folk": entries["seed"], "folk/previous": entries["previous"]}
    assert group_by_secret(seeds) == {"folk": entries}


@pytest.mark.parametrize("name", ["aurora-sinks", "aurora-0-keys"])
async def test_name_of_another_secret_is_reported(name):
    harness = await running(1, agentKeySecrets=[name])
    assert harness.condition("World", "aurora", "Degraded") == MISSING
    assert name in harness.message("World", "aurora", "Degraded")


@pytest.mark.real_time  # The object store uses its own threads.
async def test_restore_recreates_seeds_and_reports_one_that_the_backup_lacks(monkeypatch):
    before, after, _, _ = await lost_world(agentKeySecrets=["folk"])
    Buckets(monkeypatch).fill("old", before, ("", 6))
    apply(after, identityRef=IDENTITY)
    await after.edit(agentKeySecrets=["folk", "models"])
    assert seed_of(after) == seed_of(before)
    assert "Secret models is missing" in after.message("World", "aurora", "Degraded")


def test_backup_mentions_seeds_only_if_it_has_some():
    backup = KeyBackup(manifests=(), keys={}, identities={})
    assert b"agentSeeds" not in backup.encode()
    with_seed = dataclasses.replace(backup, agent_seeds={"folk": "a" * 64})
    assert KeyBackup.decode(with_seed.encode()) == with_seed
