"""A restored copy gets the backup only if no original objects. The tests use the default times on a simulated clock."""

import contextlib
import dataclasses
import functools
import itertools
import shutil
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from obstore.store import MemoryStore

from agentworld_client.bucket.layout import Head, encode_head, head_name
from agentworld_client.bucket.object_store import ObjectStore
from agentworld_client.bucket.owners import CLAIM, OWNER, Standing, parse_owners
from agentworld_core.errors import NotAvailable
from agentworld_core.manifests.world_spec import StorageSpec
from agentworld_core.planning.node_config import Instance, NodeSettings, SealedKeys
from agentworld_node.backup import ownership
from agentworld_node.backup.ownership import NotOwner
from agentworld_node.backup.stop_report import find_missing
from agentworld_node.backup.uploader import BucketUploader
from agentworld_node.sync import bucket_fallback
from tests.unit.node.backup.test_uploader import SPEC, layout, store, write_key  # noqa: F401 - fixtures
from tests.unit.node.material import registrations, settings_of
from tests.unit.node.running import MemoryWorld, RunningNode
from tests.unit.node.sync.test_state_sync import grow
from tests.waiting import eventually

pytestmark = pytest.mark.real_time  # the object store runs its own threads

ORIGINAL = Instance(id="a" * 32)
COPY, OTHER_COPY = (Instance(id=digit * 32, is_restored=True) for digit in "bc")


class Killed(BaseException):
    pass


class Site:
    """The storage node of one instance. ``before_request`` runs before each of its requests."""

    def __init__(self, objects: MemoryStore, instance: Instance, height: int):
        self.ledger = SimpleNamespace(
            height=height,
            genesis_hash="cd" * 32,
            retention=SimpleNamespace(keeps_history=True),
            failure=None,
            write_problem=None,
            facts=SimpleNamespace(backup_standing="", backup_scan=""),
            block_hash=lambda _: None,
        )
        self.ledger.facts.save_backup_standing = AsyncMock(
            side_effect=functools.partial(setattr, self.ledger.facts, "backup_standing")
        )
        self.settings = settings_of(storage=StorageSpec(object_store=SPEC), instance=instance)
        self.store, self.before_request = ObjectStore(objects), AsyncMock()
        for name in ("get", "put", "sizes"):
            setattr(self.store, name, functools.partial(self._request, getattr(self.store, name)))
        self.restart()

    async def _request(self, method, *arguments, **options):
        await self.before_request(method.__name__, arguments[0])
        return await method(*arguments, **options)

    def restart(self) -> None:
        self.ownership = BucketUploader(ledger=self.ledger, settings=self.settings).ownership
        self.ownership.connect = lambda _: contextlib.nullcontext(self.store)

    async def may_write(self) -> bool:
        try:
            await self.ownership.require(SPEC)
        except NotOwner:
            return False
        return True


class Drill:
    def __init__(self) -> None:
        self.now, self.objects = 0, MemoryStore()

    def site(self, instance: Instance, height: int = 1) -> Site:
        return Site(self.objects, instance, height)

    def records(self) -> list[str]:
        return sorted(item["path"] for item in self.objects.list().collect() if "/owners/" in item["path"])

    def add_block(self, height: int) -> None:
        self.objects.put(head_name("cd" * 32), encode_head(Head(height, "ef" * 32)))

    async def run(self, seconds: int, *sites: Site) -> None:
        for _ in range(0, seconds, 10):
            for site in sites:
                try:
                    await site.ownership.look_if_due()
                except Killed:
                    site.restart()
            self.now += 10

    async def original(self, height: int = 1) -> Site:
        site = self.site(ORIGINAL, height)
        assert await site.may_write()
        return site


@pytest.fixture
def drill(monkeypatch: pytest.MonkeyPatch) -> Drill:
    drill = Drill()
    monkeypatch.setattr(ownership, "time", SimpleNamespace(monotonic=lambda: drill.now))
    monkeypatch.setattr(ownership, "unix_ms", lambda: drill.now * 1000)
    return drill


@pytest.mark.parametrize("height", [0, 1])
async def test_idle_original_refuses_a_copy_for_good(drill, height):
    original, copy = await drill.original(height), drill.site(COPY)
    assert bool(drill.objects.list().collect()) == bool(height)
    await drill.run(80, original, copy)
    assert "the original world is alive" in copy.ownership.problem
    assert await original.may_write()

    copy.restart()
    recovered = drill.site(OTHER_COPY)
    await drill.run(170, copy, recovered)
    assert not await recovered.may_write()
    await drill.run(30, copy, recovered)
    assert (await copy.may_write(), await recovered.may_write()) == (False, True)


@pytest.mark.parametrize("has_record", [True, False])
async def test_returning_original_learns_of_the_takeover_before_it_writes(drill, *, has_record):
    original = await drill.original() if has_record else drill.site(ORIGINAL)
    copy = drill.site(COPY)
    await drill.run(200, copy)
    drill.add_block(5)
    assert not await original.may_write()
    assert "before 1970-01-01T00:01:30Z" in original.ownership.problem
    records = drill.records()
    await drill.run(400, original)
    assert (await copy.may_write(), drill.records()) == (True, records)


@pytest.mark.parametrize("has_record", [True, False])
async def test_original_takes_the_backup_back_from_an_idle_copy(drill, *, has_record):
    original = await drill.original() if has_record else drill.site(ORIGINAL)
    copy = drill.site(COPY)
    await drill.run(200, copy)
    await drill.run(400, original, copy)
    assert (await original.may_write(), await copy.may_write()) == (False, True)
    await drill.run(600, original)
    assert await original.may_write()

    # The copy has now been an owner too, but an objection of its original is final.
    copy.restart()
    await drill.run(100, copy, original)
    await drill.run(900, copy)
    assert copy.ownership.standing is Standing.REFUSED


async def test_later_copy_does_not_refuse_a_recovery_that_was_stopped_while_it_waited(drill):
    await drill.original()
    recovered, copy = drill.site(COPY), drill.site(OTHER_COPY)
    await drill.run(20, recovered)
    await drill.run(220, copy)
    assert await copy.may_write()
    recovered.restart()
    await drill.run(200, recovered)
    assert await recovered.may_write()


async def test_drill_that_starts_while_a_recovery_waits_is_refused_for_good(drill):
    await drill.original()
    recovered, copy = drill.site(COPY), drill.site(OTHER_COPY)
    await drill.run(60, recovered)
    await drill.run(200, recovered, copy)
    assert copy.ownership.standing is Standing.REFUSED


async def test_stopping_owner_objects_to_the_claims_since_its_last_poll(drill):
    original, copy = await drill.original(), drill.site(COPY)
    await drill.run(20, copy)
    await original.ownership.finish(SPEC)
    await drill.run(300, copy)
    assert copy.ownership.standing is Standing.REFUSED


async def test_former_owner_adds_few_records_beside_a_living_successor(drill):
    original, copy = await drill.original(), drill.site(COPY)
    await drill.run(200, copy)
    await drill.run(4000, original, copy)
    assert "stop the copy" in original.ownership.problem
    assert len(drill.records()) <= 4 + 3 * 6


async def test_repeated_claim_has_an_id_to_which_release_0_5_0_objects(drill):
    original, copy = await drill.original(), drill.site(COPY)
    await drill.run(200, copy)
    await drill.run(10, original)
    owners = parse_owners(drill.records())
    assert owners.instance_ids(CLAIM, "") - owners.instance_ids(OWNER, "") == {f"{ORIGINAL.id}1"}


@pytest.mark.parametrize("victim", ["original", "copy", "recovery"])
async def test_crash_before_any_request_changes_no_outcome(drill, victim):
    for step in itertools.count():
        drill.objects = MemoryStore()
        original, copy = await drill.original(), drill.site(COPY)
        site = original if victim == "original" else copy
        site.before_request = AsyncMock(side_effect=itertools.chain([None] * step, [Killed], itertools.repeat(None)))
        await drill.run(400, copy, *([] if victim == "recovery" else [original]))
        was_killed, site.before_request = site.before_request.call_count > step, AsyncMock()
        assert await copy.may_write() == (victim == "recovery"), step
        assert await original.may_write() == (victim != "recovery"), step
        if not was_killed:
            assert step > 5
            break


@pytest.mark.quick
async def test_takeover_that_crosses_an_objection_leaves_no_second_owner(drill):
    original, copy = await drill.original(), drill.site(COPY)

    async def return_at_the_last_moment(method: str, name: str) -> None:
        if method == "put" and "/owner_" in name:
            assert await original.may_write()

    copy.before_request = return_at_the_last_moment
    await drill.run(200, copy)
    assert copy.ownership.standing is Standing.REFUSED


async def test_one_of_two_recoveries_gets_the_backup(drill):
    await drill.original()
    first, its_peer, second = drill.site(COPY), drill.site(COPY), drill.site(OTHER_COPY)
    await drill.run(400, first, second, its_peer)
    assert [await site.may_write() for site in (first, its_peer, second)] == [True, True, False]


async def test_outage_of_the_bucket_does_not_count_as_silence(drill):
    original, copy = await drill.original(), drill.site(COPY)
    await drill.run(20, copy)
    copy.before_request.side_effect = original.before_request.side_effect = NotAvailable("is unreachable")
    await drill.run(600, copy, original)
    assert original.ownership.problem == "is unreachable"
    copy.before_request.side_effect = original.before_request.side_effect = None
    await drill.run(200, copy, original)
    assert (await original.may_write(), await copy.may_write()) == (True, False)


async def test_time_for_which_a_copy_was_frozen_does_not_count_as_silence(drill):
    await drill.original()
    copy = drill.site(COPY)
    await drill.run(20, copy)
    await drill.run(600)  # the bucket may have been unreachable for the original all this time
    await drill.run(150, copy)
    assert not await copy.may_write()
    await drill.run(40, copy)
    assert await copy.may_write()


async def test_lost_bucket_delays_the_votes_briefly_and_never_those_of_an_owner(drill):
    copy = drill.site(COPY)
    copy.before_request.side_effect = NotAvailable("is unreachable")
    await drill.run(20, copy)
    assert copy.ownership.delays_votes
    await drill.run(10, copy)
    assert not copy.ownership.delays_votes
    copy.before_request.side_effect = None
    await drill.run(240, copy)
    copy.restart()
    assert not copy.ownership.delays_votes


async def test_only_the_owner_may_start_in_an_empty_bucket_at_once(drill):
    owner, copy = drill.site(COPY), drill.site(OTHER_COPY)
    await drill.run(220, owner, copy)
    await drill.objects.delete_async([item["path"] for item in drill.objects.list().collect()])
    for site in (owner, copy):
        site.restart()
    assert (await copy.may_write(), await owner.may_write()) == (False, True)


async def test_parties_share_a_bucket_and_each_defends_its_part(drill):
    ada, bo = drill.site(Instance(id="a", party="ada")), drill.site(Instance(id="b", party="bo"))
    await drill.run(10, ada, bo)
    copy = drill.site(dataclasses.replace(OTHER_COPY, party="ada"))
    for _ in range(8):
        ada.ownership.note_upload_by_peer()
        await drill.run(30, ada, bo, copy)
    assert [await site.may_write() for site in (ada, bo, copy)] == [True, True, False]


async def test_party_that_has_met_its_original_leaves_the_backup_to_the_real_recovery(drill):
    await drill.original()  # it is lost before it finds the claim
    copy, its_peer, recovered = drill.site(COPY), drill.site(COPY), drill.site(OTHER_COPY)
    await drill.run(20, copy, its_peer)
    copy.ownership.has_met_original = lambda: True
    await drill.run(400, its_peer, copy, recovered)
    assert [await site.may_write() for site in (copy, its_peer, recovered)] == [False, False, True]


async def test_denied_claim_is_not_a_failed_upload_that_would_suspend_reads(drill):
    async def deny_writes(method: str, _name: str) -> None:
        if method == "put":
            raise NotAvailable("denied access")

    copy = drill.site(COPY)
    copy.before_request = deny_writes
    assert not await copy.may_write()
    assert copy.ownership.problem == "denied access"


async def test_busy_world_spends_one_download_a_minute(drill):
    writer, follower = await drill.original(), await drill.original()
    writer.before_request = follower.before_request = requests = AsyncMock()
    for _ in range(21):
        await drill.run(30, writer, follower)
        assert await writer.may_write()
        follower.ownership.note_upload_by_peer()
    assert [call.args[0] for call in requests.call_args_list] == ["get"] * 10


async def start_as(world: MemoryWorld, instance: Instance, data: Path, **settings) -> RunningNode:
    """Start the world's validator as an instance, with its own data directory and key backup."""
    content = NodeSettings(
        storage=StorageSpec(object_store=SPEC),
        secrets_folder=str(data.parent),
        instance=instance,
        sealed=SealedKeys(name=f"1-{instance.id}", data="YWJj"),
        **settings,
    )
    world.material.write_settings(content.to_dict())
    (node,) = await world.start("v0", data_folder=str(data))
    return node


@pytest.mark.parametrize("layout", ["segments", pytest.param("blobs", marks=pytest.mark.long)])
async def test_copy_takes_the_newer_blocks_and_the_original_takes_none_of_the_copy(
    alone,
    store,  # noqa: F811
    tmp_path,
    monkeypatch,
):
    def backup() -> dict[str, str]:
        return {item["path"]: item["e_tag"] for item in store.list().collect() if "/owners/" not in item["path"]}

    monkeypatch.setattr(bucket_fallback, "RETRY_DELAY_SECONDS", 0.05)
    monkeypatch.setattr("agentworld_node.consensus.validator.ANNOUNCE_SECONDS", 0.01)
    write_key(tmp_path)
    original = await start_as(alone, ORIGINAL, tmp_path / "original")
    await grow(alone, "v0", 2)
    await original.stop()
    shutil.copytree(tmp_path / "original", tmp_path / "copy")
    original = await start_as(alone, ORIGINAL, tmp_path / "original")
    await alone.commit("v0", registrations(1, prefix="newer")[1])
    last = original.node.ledger.chain
    await original.stop()

    before = backup()
    copy = await start_as(alone, COPY, tmp_path / "copy")
    await alone.commit("v0", registrations(1, prefix="drill")[1])
    assert copy.node.ledger.block_hash(last.height) == last.block_hash
    assert (copy.node.bucket.is_complete, copy.node.bucket.height) == (False, 0)
    with copy.node.bucket.open_for_writing(SPEC) as objects, pytest.raises(NotOwner, match="three minutes"):
        await objects.put("anything", b"x")
    await copy.stop()
    assert backup() == before

    monkeypatch.setattr(ownership, "TAKEOVER_SECONDS", 0)
    copy = await start_as(alone, COPY, tmp_path / "copy")
    await eventually(lambda: copy.node.bucket.height > last.height, what="the takeover")
    await copy.stop()

    original = await start_as(alone, ORIGINAL, tmp_path / "new-volume", reached=last.height)
    await eventually(lambda: not original.node.sync.lost_blocks, what="the end of the recovery")
    assert original.node.ledger.chain.block_hash == last.block_hash
    async with original.client() as client:
        assert (
            f"taken over the backup after block {last.height}" in (await client.status())["storage"]["bucket_problem"]
        )
    await original.stop()


async def test_damage_after_the_restore_point_does_not_stop_a_restored_world(
    alone,
    store,  # noqa: F811
    tmp_path,
    monkeypatch,
):
    monkeypatch.setattr(bucket_fallback, "RETRY_DELAY_SECONDS", 0.05)
    write_key(tmp_path)
    original = await start_as(alone, ORIGINAL, tmp_path / "original")
    await grow(alone, "v0", 2)
    await original.stop()
    for item in store.list().collect():
        if "/segments/" in item["path"] and item["path"].endswith(".gz"):
            await store.put_async(item["path"], b"garbage")
    monkeypatch.setattr(bucket_fallback.StateSync, "start_from_bucket", AsyncMock(return_value=False))
    copy = await start_as(alone, COPY, tmp_path / "copy")
    await alone.commit("v0", registrations(1, prefix="later")[1])
    assert not copy.node.bucket.is_complete


@pytest.mark.usefixtures("store")
async def test_copy_leaves_the_backup_to_an_original_without_an_id_that_has_uploaded_other_blocks(
    alone, tmp_path, monkeypatch, caplog
):
    monkeypatch.setattr(bucket_fallback, "RETRY_DELAY_SECONDS", 0.05)
    write_key(tmp_path)
    copy = await start_as(alone, COPY, tmp_path / "copy")
    await alone.commit("v0", registrations(1, prefix="drill")[1])
    await copy.stop()
    original = await start_as(alone, Instance(), tmp_path / "original")
    await grow(alone, "v0", 3)
    await original.stop()

    caplog.clear()
    monkeypatch.setattr(ownership, "TAKEOVER_SECONDS", 0)
    copy = await start_as(alone, COPY, tmp_path / "copy")
    await alone.commit("v0", registrations(1, prefix="more")[1])
    assert "has left other blocks" in copy.node.bucket.lag_reason
    await copy.stop()
    assert find_missing(caplog.messages).startswith("the bucket lacks any blocks"), "it has only the same heights"
