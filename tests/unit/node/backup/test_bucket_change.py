"""The status of a node describes the bucket and the key backup of the settings whose revision it reports."""

from __future__ import annotations

import asyncio
import dataclasses
import inspect
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import pytest
from obstore.store import MemoryStore

from agentworld_client.bucket.object_store import ObjectStore
from agentworld_client.nodes.status import NodeStatus, storage_of
from agentworld_core.manifests.delivery_spec import SecretName
from agentworld_core.manifests.world_spec import ObjectStoreSpec, StorageSpec
from agentworld_core.planning.node_config import Instance, NodeSettings, Place, SealedKeys
from agentworld_node import node as node_module
from agentworld_node.api.status import StatusReporter
from agentworld_node.backup import pruning, reader, scan, schedule, segment_index, uploader
from agentworld_node.node import Node
from tests.unit.node.backup.test_pruning import use_small_pages
from tests.unit.node.backup.test_uploader import SPEC, write_key
from tests.unit.node.running import MemoryWorld
from tests.unit.node.sync.test_state_sync import grow
from tests.waiting import eventually

pytestmark = pytest.mark.real_time

OTHER = dataclasses.replace(SPEC, prefix="other")
KEYS, NEW_KEYS = SealedKeys(name="1-ab", data="YWJj"), SealedKeys(name="2-cd", data="ZGVm")
POD = Place(token_file="/var/run/token")
HEIGHT = 2
UNKNOWN = {name: value for name, value in dataclasses.asdict(NodeStatus()).items() if name.startswith("bucket_")}


class Prefix:
    """The objects under one prefix. Requests wait while ``is_open`` is clear, and fail while ``error`` is set."""

    def __init__(self) -> None:
        self.objects, self.is_open = MemoryStore(), asyncio.Event()
        self.error, self.refused_name = "", "no object has this name"
        self.waiting = 0
        self.is_open.set()

    async def admit(self, method: str, name: object) -> None:
        self.waiting += 1
        try:
            await self.is_open.wait()
        finally:
            self.waiting -= 1
        if self.error:
            raise OSError(self.error)
        if method == "put" and self.refused_name in str(name):
            raise OSError("status code: 403")

    async def hold(self) -> None:
        """Stop answering, and wait until a request hangs."""
        self.is_open.clear()
        await eventually(lambda: self.waiting, what="a request to the bucket")


class Site:
    """A validator that reloads its settings file, and the prefixes of its bucket."""

    node: Node
    _reporter: StatusReporter

    def __init__(self, world: MemoryWorld):
        self.world, self.folder = world, world.material.folder
        self.prefixes = defaultdict[bool, Prefix](Prefix)
        self.first, self.other = self.prefixes[False], self.prefixes[True]
        self._revisions = 0

    async def start(self, **changes: Any) -> None:
        (running,) = await self.world.start("v0", **changes)
        self.node, self._reporter = running.node, StatusReporter(running.node)

    async def configure(self, spec: ObjectStoreSpec | None, *, prune: bool = False, **changes: Any) -> None:
        """Write new settings, and wait until the node has loaded them."""
        self._revisions += 1
        revision = str(self._revisions)
        settings = NodeSettings(
            storage=StorageSpec(object_store=spec, prune_to_bucket=prune),
            secrets_folder=str(self.folder),
            recovery_point_ms=1000,
            sealed=KEYS,
            revision=revision,
        )
        self.world.material.write_settings(dataclasses.replace(settings, **changes).to_dict())
        await eventually(lambda: self.node.settings_file.content.revision == revision, what="the reload")

    def status(self) -> NodeStatus:
        return self._reporter.status()

    def bucket_fields(self) -> dict[str, Any]:
        status = self.status()
        assert status.settings_revision == str(self._revisions)
        return {name: getattr(status, name) for name in UNKNOWN}

    async def complete(self) -> None:
        await eventually(lambda: self.status().bucket_complete and self.status().bucket_keys, what="a complete bucket")


@pytest.fixture
async def site(alone: MemoryWorld, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    """Return a validator with two blocks and no bucket."""
    site = Site(alone)

    def gated(method: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
        async def request(store: ObjectStore, *arguments: Any, **options: Any) -> Any:
            prefix = site.first if store._store is site.first.objects else site.other
            await prefix.admit(method.__name__, arguments[:1])
            return await method(store, *arguments, **options)

        return request

    for name, method in inspect.getmembers(ObjectStore, inspect.iscoroutinefunction):
        if not name.startswith("_"):  # the store would retry an error inside a request
            monkeypatch.setattr(ObjectStore, name, gated(method))
    monkeypatch.setattr(
        "obstore.store.S3Store", lambda *_, prefix, **__: site.prefixes[prefix.startswith(OTHER.prefix)].objects
    )
    monkeypatch.setattr(node_module, "RELOAD_INTERVAL_SECONDS", 0.02)
    monkeypatch.setattr(uploader, "MAX_POLL_SECONDS", 0.05)
    monkeypatch.setattr(schedule, "MAX_TAKEOVER_SECONDS", 0.05)
    monkeypatch.setattr(segment_index, "READ_BACK_DELAY_SECONDS", 0.05)
    monkeypatch.setattr(scan, "SCAN_INTERVAL_SECONDS", 0.2)
    monkeypatch.setattr(pruning, "POLL_SECONDS", 0.05)
    use_small_pages(monkeypatch)
    alone.material.write_settings({})
    await site.start(retain_snapshots=1)
    await grow(alone, "v0", HEIGHT)
    yield site
    for prefix in site.prefixes.values():
        prefix.is_open.set()  # otherwise the last upload would delay the shutdown
    await alone.stop()


@pytest.fixture
async def backed_up(site: Site) -> Site:
    write_key(site.folder)
    await site.configure(SPEC)
    await site.complete()
    return site


@pytest.mark.parametrize("roles", [("gateway",), ("storage",), ("executor",)])
async def test_every_kind_of_node_reports_the_revision(alone, roles):
    alone.material.write_settings({"revision": "first"})
    (running,) = await alone.start("g0", roles=roles)
    async with running.client() as client:
        assert (await client.status())["settings_revision"] == "first"


async def test_rejected_settings_leave_the_former_revision(site):
    await site.configure(None)
    for invalid in ({"reached": "high"}, {"renewal": {"height": 1, "directory": "YWJj"}}):
        site.world.material.write_settings({"revision": "rejected", **invalid})
        site.node.settings_file.reload()
        assert site.status().settings_revision == "1"


@pytest.mark.parametrize("spec", [OTHER, None])
async def test_nothing_is_known_about_the_bucket_after_a_change(backed_up, spec):
    if spec:
        backed_up.first.error = "status code: 404"
        await eventually(lambda: backed_up.status().bucket_problem)
    backed_up.other.is_open.clear()
    await backed_up.configure(spec)
    assert backed_up.bucket_fields() == UNKNOWN


@pytest.mark.parametrize("error", ["", "status code: 500"])
async def test_a_request_to_the_former_bucket_that_ends_after_the_change_does_not_count(backed_up, error):
    site = backed_up
    await site.first.hold()
    await grow(site.world, "v0", HEIGHT + 1)
    site.other.is_open.clear()
    await site.configure(OTHER)
    site.first.error = error
    site.first.is_open.set()

    def has_switched() -> int:
        assert site.bucket_fields() == UNKNOWN
        return site.other.waiting

    await eventually(has_switched, what="the first request to the new bucket")
    site.other.is_open.set()
    await site.complete()
    assert site.status().bucket_height == HEIGHT + 1


@pytest.mark.parametrize("between", [OTHER, None])
async def test_a_bucket_that_is_configured_again_is_checked_again(backed_up, between):
    site, objects = backed_up, backed_up.first.objects
    await site.first.hold()
    await site.configure(between)
    objects.delete([item["path"] for item in objects.list().collect()])
    await site.configure(SPEC)
    assert site.bucket_fields() == UNKNOWN
    site.first.is_open.set()
    await site.complete()
    paths = " ".join(item["path"] for item in objects.list().collect())
    assert KEYS.name in paths
    assert str(site.node.ledger.block_hash(HEIGHT)) in paths


async def test_damage_belongs_to_its_bucket_even_after_a_restart(backed_up):
    site, genesis_hash = backed_up, backed_up.node.ledger.genesis_hash
    site.first.refused_name = f"{genesis_hash}/blobs/{genesis_hash}.gz"
    site.first.objects.put(site.first.refused_name, b"")
    await eventually(lambda: "damaged" in site.node.ledger.facts.backup_scan and site.status().bucket_damaged)
    site.other.is_open.clear()
    await site.configure(OTHER)
    assert site.bucket_fields() == UNKNOWN
    site.other.error = "status code: 500"  # otherwise the last upload would delay the shutdown
    site.other.is_open.set()
    await site.world.nodes["v0"].stop()
    await site.start()
    assert not site.status().bucket_damaged
    site.first.is_open.clear()
    await site.configure(SPEC)
    assert site.status().bucket_damaged


async def test_pruned_blocks_count_as_missing_until_they_are_found_in_the_new_bucket(backed_up):
    site = backed_up
    await site.configure(SPEC, prune=True)
    await grow(site.world, "v0", 7)
    await eventually(lambda: site.node.pruned.height and not site.status().storage_missing, what="pruning")
    site.other.is_open.clear()
    await site.configure(OTHER, prune=True)
    assert site.status().storage_missing == site.node.pruned.height
    site.other.is_open.set()
    await eventually(lambda: site.node.bucket.pruning_problem, what="the check of the empty bucket")
    site.first.is_open.clear()
    await site.configure(SPEC, prune=True)
    assert site.bucket_fields() == UNKNOWN
    site.first.is_open.set()
    await site.complete()
    await eventually(lambda: not site.status().storage_missing, what="the check of the first bucket")


async def test_a_new_key_backup_counts_only_after_its_upload(backed_up):
    site = backed_up
    await eventually(lambda: site.status().is_holder)
    site.first.is_open.clear()
    await site.configure(SPEC, reached=1)  # other settings do not affect the backup
    status = site.status()
    assert (status.bucket_complete, status.bucket_keys, status.bucket_height) == (True, True, HEIGHT)
    await site.configure(SPEC, sealed=NEW_KEYS)
    status = site.status()
    assert (status.bucket_keys, status.bucket_complete) == (False, False)
    assert storage_of({"v0": status}, ["v0"]).bucket_problem == "", "the world has recipients"
    site.first.is_open.set()
    await site.complete()
    assert any(NEW_KEYS.name in item["path"] for item in site.first.objects.list().collect())


async def test_other_credentials_keep_the_time_of_the_last_complete_backup(backed_up):
    await eventually(lambda: backed_up.status().bucket_complete_ms)
    await backed_up.configure(dataclasses.replace(SPEC, secret_ref=SecretName(name="missing")))
    await eventually(lambda: backed_up.status().bucket_problem)
    status = backed_up.status()
    assert (status.bucket_complete, status.bucket_keys, status.bucket_complete_ms > 0) == (False, True, True)


@pytest.mark.parametrize("prune", [False, True])
async def test_credentials_that_reach_a_pod_after_the_settings_cause_no_warning(site, monkeypatch, caplog, *, prune):
    monkeypatch.setattr(uploader, "MAX_LAG_SECONDS", 1.0)
    await site.configure(SPEC, prune=prune, place=POD, instance=Instance(id="a" * 32))
    late_at = time.monotonic() + 2.2  # the blocks would have missed their recovery point by then

    def has_waited() -> bool:
        assert site.bucket_fields() == UNKNOWN
        return time.monotonic() > late_at

    await eventually(has_waited)
    site.first.is_open.clear()
    write_key(site.folder)
    await eventually(lambda: site.first.waiting, what="the first request")
    assert site.node.bucket.lag_seconds < time.monotonic() - late_at + 1
    site.first.is_open.set()
    await site.complete()
    assert "credentials" not in caplog.text


@pytest.mark.parametrize("entries", [0, 1])
async def test_credentials_that_never_reach_a_pod_are_reported(site, monkeypatch, entries):
    monkeypatch.setattr(reader, "MOUNT_SECONDS", 0.2)
    for entry in SPEC.secrets[:entries]:
        (site.folder / entry.file_name).write_text("x")
    await site.configure(SPEC, place=POD)
    assert "set secretRef to a Secret" in await eventually(lambda: site.status().bucket_problem)


@pytest.mark.parametrize(("spec", "place"), [(dataclasses.replace(SPEC, secret_ref=None), POD), (SPEC, Place())])
async def test_credentials_that_no_kubelet_will_deliver_are_reported_at_once(site, spec, place):
    await site.configure(spec, place=place)
    assert not site.node.bucket.awaits_credentials
    assert "no usable credentials" in await eventually(lambda: site.status().bucket_problem)


async def test_credentials_that_disappear_from_a_pod_are_reported_at_once(site):
    write_key(site.folder)
    await site.configure(SPEC, place=POD)
    await site.complete()
    (site.folder / SPEC.secrets[0].file_name).unlink()
    assert not site.node.bucket.awaits_credentials
    assert "no usable credentials" in await eventually(lambda: site.status().bucket_problem)
