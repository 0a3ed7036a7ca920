"""Tests that a manifest which is applied again finds its former world, and never silently replaces it."""

from __future__ import annotations

import asyncio
import dataclasses
from typing import Any

import pytest
from obstore.exceptions import GenericError

from agentworld_client.bucket.object_store import ObjectStore
from agentworld_operator.reconcile import bucket
from agentworld_operator.reconcile.former_worlds import RECHECK_INTERVAL_MS
from tests.unit.operator.buckets import (
    BACKUP,
    IDENTITY,
    NEW,
    OLD,
    SECRETS,
    Buckets,
    apply,
    empty_cluster,
    lost_world,
    put_secret,
)
from tests.unit.operator.harness import Harness, built_once, running
from tests.unit.operator.test_adoption import data, delete
from tests.unit.operator.test_restore_spec import MISSING

pytestmark = pytest.mark.real_time  # The object store uses its own threads.

CREATE = {"ifMissing": "Create", "identityRef": IDENTITY}
UNREACHABLE, DENIED = "HTTP error: error sending request", "status code: 403"
UNCHECKED = ("True", "BucketUnchecked")


class Listings:
    """Counts the requests for the worlds in a bucket, and fails them with the text ``error`` if it is set."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch):
        self.count, self.error = 0, ""
        original = ObjectStore.folders

        async def folders(store: ObjectStore, prefix: str = "") -> list[str]:
            if prefix:
                return await original(store, prefix)
            self.count += 1
            if self.error:
                raise GenericError(self.error)
            return await original(store)

        monkeypatch.setattr(ObjectStore, "folders", folders)


@pytest.fixture(autouse=True)
def buckets(monkeypatch: pytest.MonkeyPatch) -> Buckets:
    return Buckets(monkeypatch)


@pytest.fixture
def listings(monkeypatch: pytest.MonkeyPatch) -> Listings:
    return Listings(monkeypatch)


def apply_world(harness: Harness, store: dict[str, Any] = OLD, **spec: Any) -> None:
    harness.apply("World", "aurora", validators={"replicas": 1}, storage={"objectStore": store}, backup=BACKUP, **spec)


async def fill_with_former_world(buckets: Buckets, height: int = 6) -> str:
    return buckets.fill("old", await running(2, backup=BACKUP), ("", height))


async def wait(harness: Harness, seconds: int) -> None:
    """Reconcile as often as the World asks for it, until this much time has passed."""
    end_ms = harness.now_ms + seconds * 1000
    while harness.now_ms <= end_ms:
        outcome = await harness.once()
        harness.now_ms += int(max(0, (outcome.requeue_seconds or 0) - 5) * 1000)


def condition(harness: Harness, kind: str) -> tuple[str, str]:
    return harness.condition("World", "aurora", kind)


def assert_nothing_created(harness: Harness) -> None:
    assert harness.kube.names("ConfigMap") == []
    assert set(harness.kube.names("Secret")) <= SECRETS.keys()


# One manifest for the first start and for the recovery


async def test_if_missing_create_starts_a_new_world_in_an_empty_bucket():
    harness = empty_cluster()
    apply_world(harness, restore=CREATE)
    await harness.settle()
    assert condition(harness, "Ready") == condition(harness, "FieldsEffective") == ("True", "AsExpected")


@pytest.mark.parametrize("policy", ["Retain", "Delete"])
async def test_if_missing_create_restores_the_world_in_the_bucket(buckets, policy):
    before, harness, _, _ = await lost_world()
    genesis_hash = buckets.fill("old", before, ("", 6))
    apply(harness, **CREATE)
    harness.apply("World", "aurora", deletionPolicy=policy)
    await harness.once()
    assert harness.world["genesisHash"] == genesis_hash


async def test_world_created_for_lack_of_a_source_is_restored_from_its_own_bucket(buckets):
    before, harness, _, _ = await lost_world()
    genesis_hash = buckets.fill("new", before, ("", 6))
    apply(harness, NEW, **CREATE, **{"from": OLD})
    await harness.once()
    assert harness.world["genesisHash"] == genesis_hash


@pytest.mark.parametrize("error", [UNREACHABLE, DENIED])
async def test_if_missing_create_waits_for_an_unreadable_bucket_and_rarely_asks(listings, error):
    harness, listings.error = empty_cluster(), error
    apply_world(harness, restore=CREATE)
    await wait(harness, 600)
    assert condition(harness, "Stalled") == ("True", "NotRestored")
    assert_nothing_created(harness)
    assert listings.count <= 21
    listings.error = ""
    await harness.once()
    assert condition(harness, "Initialized")[0] == "True"


@pytest.mark.quick
async def test_decryption_key_is_needed_only_for_a_restore_which_its_arrival_triggers(buckets):
    first, second = empty_cluster(), empty_cluster()
    for harness in (first, second):
        harness.kube.remove("Secret", "backup-key")
        apply(harness, **CREATE)
    await first.once()
    assert condition(first, "Initialized")[0] == "True"
    await fill_with_former_world(buckets)
    outcome = await second.once()
    assert not await second.needs_reconcile(outcome)
    put_secret(second, "backup-key", SECRETS["backup-key"])
    assert await second.needs_reconcile(outcome)


@pytest.mark.parametrize("existing", [{"genesisHash": "ab" * 32}, {"height": 3}])
async def test_if_missing_create_never_creates_a_world_that_is_declared_to_exist(existing):
    harness = empty_cluster()
    apply_world(harness, restore=CREATE | existing)
    await harness.once()
    assert condition(harness, "Ready") == ("False", "NotRestored")
    assert_nothing_created(harness)


@pytest.mark.parametrize("spec", [{}, {"restore": CREATE}])
async def test_world_that_waits_for_a_module_reads_its_bucket_once(listings, spec):
    harness = empty_cluster()
    apply_world(harness, genesis={"modules": [MISSING]}, **spec)
    await wait(harness, 20)
    assert (condition(harness, "Ready"), listings.count) == (("False", "InvalidGenesis"), 1)


async def test_several_worlds_are_listed_until_the_genesis_hash_selects_one(buckets):
    before, harness, _, _ = await lost_world()
    wanted = buckets.fill("old", before, ("", 9))
    other = buckets.fill("old", await running(1, backup=BACKUP), ("", 2))
    buckets.at("old").put(f"{'ab' * 32}/blocks/000000000001", b"damaged")
    apply(harness, **CREATE)
    await harness.once()
    text = harness.message("World", "aurora", "Ready")
    assert f"{wanted} (height 9 at " in text
    assert f"{other} (height 2 at " in text
    assert text.endswith(f"{'ab' * 32} (its last block is damaged)")
    apply(harness, genesisHash=wanted)
    await harness.once()
    assert harness.world["genesisHash"] == wanted


# A World without spec.restore


async def test_new_world_stalls_beside_a_former_world_until_it_gets_another_prefix(buckets, listings, text_snapshot):
    genesis_hash, harness = await fill_with_former_world(buckets), empty_cluster()
    apply_world(harness)
    await wait(harness, 120)
    assert condition(harness, "Stalled") == ("True", "FormerWorld")
    assert f"{genesis_hash} (height 6 at " in harness.message("World", "aurora", "Stalled")
    assert harness.message("World", "aurora", "Stalled") == text_snapshot
    assert listings.count <= 5
    listings.error = UNREACHABLE
    await wait(harness, 300)
    assert_nothing_created(harness)
    listings.error = ""
    apply_world(harness, NEW)
    await harness.once()
    assert harness.world["genesisHash"] != genesis_hash


async def test_deletion_policy_delete_starts_a_new_world_without_reading_the_bucket(buckets, listings):
    genesis_hash, harness = await fill_with_former_world(buckets), empty_cluster()
    apply_world(harness, deletionPolicy="Delete")
    await harness.settle()
    assert harness.world["genesisHash"] != genesis_hash
    assert (condition(harness, "Ready")[0], listings.count) == ("True", 0)


async def test_paused_world_checks_its_bucket_when_it_is_resumed(buckets, listings):
    await fill_with_former_world(buckets)
    harness = empty_cluster()
    apply_world(harness, paused=True)
    await harness.settle()
    assert listings.count == 0
    apply_world(harness, paused=False)
    await harness.once()
    assert condition(harness, "Ready") == ("False", "FormerWorld")


async def test_new_world_waits_for_the_secret_of_its_bucket_and_for_access(buckets, listings, text_snapshot):
    await fill_with_former_world(buckets)
    harness = Harness()
    apply_world(harness)
    await wait(harness, 120)
    assert harness.message("World", "aurora", "Stalled") == text_snapshot
    put_secret(harness, "s3", SECRETS["s3"])
    listings.error = DENIED
    await wait(harness, 120)
    assert "denied access" in harness.message("World", "aurora", "Stalled")
    assert_nothing_created(harness)


async def test_new_world_starts_with_a_warning_if_the_operator_has_no_grant(text_snapshot):
    harness = empty_cluster()
    apply_world(harness, {"bucket": "worlds", "endpoint": "http://127.0.0.1:1", "credentials": "WorkloadIdentity"})
    await harness.once()
    assert condition(harness, "Initialized")[0] == "True"
    assert harness.events("FormerWorld") == [text_snapshot]
    assert condition(harness, "Degraded") == UNCHECKED


def restart(harness: Harness, **settings: Any) -> None:
    """Restart the operator with other settings."""
    harness.restart()
    harness.context = dataclasses.replace(
        harness.context, settings=dataclasses.replace(harness.context.settings, **settings)
    )


async def start_without_reaching_the_bucket(listings: Listings) -> Harness:
    """Return a new World that runs, although the operator's NetworkPolicy blocks its bucket."""
    harness, listings.error = empty_cluster(), UNREACHABLE
    apply_world(harness)
    await wait(harness, 30)
    assert (condition(harness, "Initialized"), condition(harness, "Stalled")[0]) == (("False", "Starting"), "False")
    restart(harness, object_store_ports=(443,))
    await wait(harness, 60)
    await harness.settle()
    assert (condition(harness, "Ready")[0], condition(harness, "Degraded")) == ("True", UNCHECKED)
    assert len(harness.events("FormerWorld")) == 1
    return harness


async def test_unchecked_bucket_stays_visible_and_names_the_setting(listings, text_snapshot):
    harness = await start_without_reaching_the_bucket(listings)
    paused = harness.copy()
    apply_world(paused, paused=True)
    await paused.once()
    assert condition(paused, "Degraded") == UNCHECKED
    harness.nodes.bucket_ms = harness.now_ms  # the nodes have completed the backup, but have not listed the bucket
    await harness.settle()
    count = listings.count
    await wait(harness, 40)
    assert listings.count == count, "a blocked attempt takes long, so it is not repeated in every reconcile"
    restart(harness, object_store_ports=(443,))
    await harness.once()
    assert (condition(harness, "Degraded"), condition(harness, "Stalled")[0]) == (UNCHECKED, "False")
    assert "networkPolicy.objectStorePorts" in harness.message("World", "aurora", "Degraded")
    assert harness.message("World", "aurora", "Degraded") == text_snapshot
    listings.error = ""
    harness.now_ms += RECHECK_INTERVAL_MS
    await harness.once()
    assert condition(harness, "Degraded")[0] == "False"


@pytest.mark.quick
async def test_nodes_make_the_check_that_the_operator_cannot_make(listings):
    unchecked = await start_without_reaching_the_bucket(listings)
    for found, reason in (((), "AsExpected"), (("ab" * 32,), "FormerWorld")):
        harness = unchecked.copy()
        await harness.once()
        harness.nodes.other_worlds = found
        assert await harness.needs_reconcile()
        await harness.settle()
        assert condition(harness, "Degraded")[1] == reason
        harness.nodes.other_worlds = None
        harness.restart()
        await harness.settle()
        assert condition(harness, "Degraded")[1] == reason, "the result outlives the operator and the nodes"
        assert all(genesis_hash in harness.message("World", "aurora", "Degraded") for genesis_hash in found)


async def test_former_world_is_reported_when_the_bucket_returns(buckets, listings, text_snapshot):
    former = await fill_with_former_world(buckets)
    harness = await start_without_reaching_the_bucket(listings)
    listings.error, harness.nodes.bucket_ms = "", harness.now_ms
    await wait(harness, 40)
    assert condition(harness, "Stalled") == ("True", "FormerWorld")
    assert former in harness.message("World", "aurora", "Stalled")
    assert harness.message("World", "aurora", "Stalled") == text_snapshot
    apply_world(harness, restore={"genesisHash": harness.world["genesisHash"]})
    await harness.settle()
    assert condition(harness, "Stalled")[0] == "False"


@pytest.mark.parametrize("spec", [{}, {"restore": CREATE}], ids=["new", "restore"])
@pytest.mark.parametrize(
    ("settings", "target_port", "advice"),
    [
        pytest.param({}, 9000, "", id="no_policy"),
        pytest.param({"object_store_ports": (9000,)}, 9000, "", id="allowed"),
        pytest.param({"object_store_ports": ()}, 6443, "", id="port_of_the_api_server"),
        pytest.param({"object_store_ports": (9000,)}, 7480, "port 7480, so add it to the Helm value", id="translated"),
        pytest.param({"object_store_ports": (9000,)}, "s3", "objectStorePorts has its target port", id="named"),
        pytest.param({"object_store_ports": (9000,), "object_store_to": ({},)}, 9000, "objectStoreTo", id="address"),
    ],
)
async def test_first_failure_names_the_helm_value_that_blocks_the_bucket(
    listings, spec, *, settings, target_port, advice
):
    harness, listings.error = empty_cluster(), UNREACHABLE
    ports = [{"port": 9000, "targetPort": target_port}]
    harness.put("Service", "minio", spec={"ports": ports})
    restart(harness, **settings)
    apply_world(harness, **spec)
    await harness.once()
    message = harness.message("World", "aurora", "Initialized")
    assert (condition(harness, "Initialized")[0], "networkPolicy." in message) == ("False", bool(advice))
    assert advice in message


async def describe_first_failure(harness: Harness, endpoint: str, **settings: Any) -> str:
    """Return why a new World waits for its bucket, under the default ports of the operator's NetworkPolicy."""
    restart(harness, object_store_ports=(80, 443, 9000), **settings)
    apply_world(harness, {**OLD, "endpoint": endpoint})
    await harness.once()
    return harness.message("World", "aurora", "Initialized")


@pytest.mark.parametrize(
    "endpoint", ["http://127.0.0.1:9000", "https://s3.test.localhost", "http://alias"], ids=["ip", "ingress", "alias"]
)
async def test_helm_value_is_named_if_the_target_port_is_unknown(listings, endpoint):
    harness, listings.error = empty_cluster(), UNREACHABLE
    spec = {"externalName": "minio.storage.svc.cluster.local", "ports": [{"port": 80, "targetPort": 81}]}
    harness.put("Service", "alias", spec=spec)
    assert "objectStorePorts has its target port" in await describe_first_failure(harness, endpoint)


@pytest.mark.parametrize("exempt", ["", "127.0.0.1"])
async def test_helm_value_is_named_for_the_proxy_of_a_bucket(listings, monkeypatch, exempt):
    listings.error = UNREACHABLE
    monkeypatch.setenv("https_proxy", "http://user:hunter2@127.0.0.1:3128")
    monkeypatch.setenv("no_proxy", exempt)
    message = await describe_first_failure(empty_cluster(), "https://127.0.0.1:7480")
    assert ("port of the proxy" in message, "port 7480" in message) == (not exempt, bool(exempt))
    assert "networkPolicy.objectStorePorts" in message
    assert "hunter2" not in message


@pytest.mark.parametrize(("cause", "is_named"), [("is unreachable", True), ("issued no credentials (403)", False)])
async def test_helm_values_are_named_for_an_unreachable_token_service(listings, cause, *, is_named):
    listings.error = f"WorkloadIdentityError: the token service {cause}; check it"
    message = await describe_first_failure(empty_cluster(), "https://127.0.0.1", object_store_to=({},))
    assert ("objectStorePorts" in message, "objectStoreTo" in message) == (is_named, is_named)


async def test_bucket_that_does_not_respond_counts_as_unreachable(shorten, monkeypatch):
    shorten(bucket, "LIST_TIMEOUT_SECONDS", 0.01)
    monkeypatch.setattr(ObjectStore, "folders", lambda _: asyncio.sleep(3600, []))
    harness = empty_cluster()
    apply_world(harness)
    await harness.once()
    assert condition(harness, "Initialized") == ("False", "Starting")


# Retained volumes


@built_once
async def after_deletion() -> Harness:
    harness = await running(1, backup=BACKUP)
    harness.nodes.commit(7)
    await harness.settle()
    await delete(harness)
    for name, entries in SECRETS.items():
        put_secret(harness, name, entries)
    return harness


async def deleted_world() -> tuple[Harness, str]:
    """Return a cluster with the retained objects of a world that has blocks, and that world's genesis hash."""
    return await after_deletion(), (await running(1, backup=BACKUP)).world["genesisHash"]


@pytest.mark.parametrize("is_pinned", [True, False])
async def test_declaration_adopts_the_retained_volumes(listings, *, is_pinned):
    harness, genesis_hash = await deleted_world()
    before = data(harness)
    apply_world(harness, restore={"genesisHash": genesis_hash} if is_pinned else CREATE)
    await harness.settle()
    assert (condition(harness, "Ready")[0], harness.world["genesisHash"]) == ("True", genesis_hash)
    assert before.items() <= data(harness).items()
    assert len(harness.events("FormerWorldAdopted")) == 1
    assert listings.count == (0 if is_pinned else 1), "without a hash, the bucket may hold the world that was meant"


async def test_declared_adoption_completes_after_a_crash_at_any_write():
    harness, genesis_hash = await deleted_world()
    before = data(harness)
    apply_world(harness, restore={"genesisHash": genesis_hash})
    for number in range(1, 9):
        twin = harness.copy()
        twin.kube.kill_at = len(twin.kube.writes) + number
        await twin.settle()
        assert (condition(twin, "Ready")[0], condition(twin, "Stalled")[0]) == ("True", "False"), number
        assert before.items() <= data(twin).items()
        assert twin.kube.names("PersistentVolumeClaim") == ["aurora-0"]


async def test_retained_volumes_of_another_world_are_not_adopted(text_snapshot):
    harness, genesis_hash = await deleted_world()
    apply_world(harness, restore=CREATE | {"genesisHash": "ab" * 32})
    await harness.settle()
    assert condition(harness, "Ready") == ("False", "FormerWorld")
    assert genesis_hash in harness.message("World", "aurora", "Ready")
    assert harness.message("World", "aurora", "Ready") == text_snapshot


async def test_retained_volumes_are_not_adopted_in_place_of_a_rollback():
    harness, genesis_hash = await deleted_world()
    apply_world(harness, NEW, restore={"genesisHash": genesis_hash, "from": OLD, "height": 3})
    await harness.settle()
    assert condition(harness, "Ready") == ("False", "FormerWorld")
    assert "spec.restore.height" in harness.message("World", "aurora", "Ready")


async def test_retained_keys_without_volumes_are_adopted_once_the_bucket_has_the_blocks(buckets):
    harness, genesis_hash = await deleted_world()
    harness.kube.remove("PersistentVolumeClaim", "aurora-0")
    apply_world(harness, restore={"genesisHash": genesis_hash})
    outcome = await harness.once()
    assert (condition(harness, "Ready"), outcome.requeue_seconds) == (("False", "FormerWorld"), 30)
    buckets.fill("old", await running(1, backup=BACKUP), ("", 20))
    await harness.once()
    assert harness.kube.read("ConfigMap", "aurora-genesis")["metadata"]["annotations"]["agentworld.dev/reached"] == "20"
    assert harness.world["genesisHash"] == genesis_hash


# Declarations on a running World


async def test_running_world_that_contradicts_the_genesis_hash_is_stalled(text_snapshot):
    harness = await running(1)
    harness.apply("World", "aurora", restore={"genesisHash": "ab" * 32})
    await wait(harness, 40)
    assert condition(harness, "Stalled") == condition(harness, "Degraded") == ("True", "GenesisMismatch")
    assert harness.message("World", "aurora", "Stalled") == text_snapshot
    assert condition(harness, "Ready")[0] == "True", "the running world still serves its clients"
    await harness.edit(restore={"genesisHash": harness.world["genesisHash"]})
    assert condition(harness, "Stalled")[0] == "False"


@pytest.mark.parametrize(
    ("spec", "field"),
    [
        pytest.param({"restore": {"from": OLD, "height": 3}}, "spec.restore.height", id="height"),
        pytest.param({"restore": {"from": OLD}}, "spec.restore.from", id="source"),
        pytest.param({"restore": CREATE}, "spec.storage.objectStore", id="no_bucket"),
        pytest.param({"restore": CREATE, "storage": {"objectStore": OLD}}, "spec.backup.recipients", id="no_keys"),
        pytest.param(
            {"restore": {"ifMissing": "Create"}, "storage": {"objectStore": OLD}, "backup": BACKUP},
            "spec.restore.identityRef",
            id="no_identity",
        ),
    ],
)
async def test_declaration_without_an_effect_is_reported(spec, field, text_snapshot):
    harness = await running(1)
    harness.apply("World", "aurora", **spec)
    await harness.once()
    assert condition(harness, "FieldsEffective") == ("False", "NotYetEffective")
    assert field in harness.message("World", "aurora", "FieldsEffective")
    assert harness.message("World", "aurora", "FieldsEffective") == text_snapshot


@pytest.mark.parametrize("is_second_loss", [False, True])
async def test_height_of_a_completed_restore_is_effective_until_it_is_edited(buckets, *, is_second_loss):
    before, harness, _, _ = await lost_world()
    buckets.fill("old", before, ("", 9))
    if is_second_loss:
        buckets.fill("new", before, ("", 6), ("later", 8))
    apply(harness, NEW, identityRef=IDENTITY, height=6, **{"from": OLD})
    await harness.once()
    assert condition(harness, "FieldsEffective")[0] == "True"
    apply(harness, NEW, height=5)
    await harness.once()
    assert condition(harness, "FieldsEffective")[0] == "False"


# A failed first installation


@built_once
async def failed_installation(**spec: Any) -> Harness:
    """Return a cluster in which a World was deleted before any of its pods had started, while no operator ran."""
    harness = Harness()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(harness.nodes, "step", lambda: None)
        await harness.edit(validators={"replicas": 2}, image={"repository": "typo"}, **spec)
    assert harness.kube.names("Pod") == ["aurora-0", "aurora-1"]
    harness.kube.remove("World", "aurora")
    harness.restart()
    return harness


@pytest.mark.parametrize("has_volumes", [True, False])
async def test_failed_first_installation_can_be_retried_and_loses_no_key(*, has_volumes):
    harness = await failed_installation()
    before = data(harness)
    for name in [] if has_volumes else harness.kube.names("PersistentVolumeClaim"):
        harness.kube.remove("PersistentVolumeClaim", name)
    await harness.edit(validators={"replicas": 2})
    assert condition(harness, "Ready") == ("True", "AsExpected")
    assert data(harness) == before, "the nodes may have started and signed a block while no operator ran"


@pytest.mark.quick
@pytest.mark.parametrize(
    "change",
    [
        {"validators": {"replicas": 1}},
        {"worldId": "other"},
        {"storage": {"snapshotInterval": 7}},
        {"genesis": {"modules": [MISSING]}},
    ],
    ids=lambda change: next(iter(change)),
)
async def test_retry_that_needs_another_genesis_is_told_so(change):
    harness = await failed_installation()
    await harness.edit(**{"validators": {"replicas": 2}, **change})
    assert condition(harness, "Ready") == ("False", "FormerWorld")
    assert "does not match its genesis" in harness.message("World", "aurora", "Ready")
