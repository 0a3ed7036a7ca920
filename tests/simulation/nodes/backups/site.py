"""One instance of a world: the directory, the nodes that run in it, and the part of the supervisor that they need."""

from __future__ import annotations

import asyncio
import dataclasses
import itertools
import json
import math
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from aiohttp import web

from agentworld_client.nodes.status import NodeStatus
from agentworld_core.errors import AgentWorldError
from agentworld_core.ledger.block import block_hash_of
from agentworld_core.manifests.world_spec import ObjectStoreSpec, RestoreSpec, StorageSpec
from agentworld_core.messages import ActionEnvelope, BlockBundle, Receipt
from agentworld_core.planning.node_config import SETTINGS_FILE, Instance, NodeSettings
from agentworld_node.api.status import StatusReporter
from agentworld_node.backup.stop_report import MAX_TAKEOVER_STOP_SECONDS, find_missing
from agentworld_node.gateway.client_admission import Accepted
from agentworld_node.network.interface import Peer
from agentworld_node.node import Node
from agentworld_node.storage.filesystem import UnsyncedFiles, Volume
from agentworld_supervisor.processes import STOP_TIMEOUT_SECONDS
from tests.simulation.nodes.lease import LeaseService
from tests.simulation.nodes.loop import Process
from tests.simulation.nodes.network import SimulatedHub
from tests.simulation.nodes.sizes import RETAINED_SNAPSHOTS
from tests.unit.node.backup.test_uploader import SPEC
from tests.unit.node.material import peer_id

if TYPE_CHECKING:
    from tests.simulation.nodes.backups.life import Life

VOLUME_BYTES = 8 * 2**20
RESERVED_BYTES = VOLUME_BYTES * 5 // 32
"""The reserve and the margin that a node keeps free on such a volume."""
ACTION_SECONDS = 45.0


def spec_of(prefix: str) -> ObjectStoreSpec:
    return dataclasses.replace(SPEC, prefix=prefix)


class Disk(UnsyncedFiles):
    """A volume on which other programs leave ``site.space`` bytes for the databases."""

    max_inline_write_seconds = 0.0  # the real duration of a write must not change a seeded run

    def __init__(self, site: Site):
        self._site = site

    def volume(self, path: Path) -> Volume | None:
        if self._site.space is None or self._site.has_size_limit:
            return None
        folder = path if path.is_dir() else path.parent
        used = sum(file.stat().st_size for file in folder.glob("world.sqlite*") if not file.name.endswith("-shm"))
        return Volume(VOLUME_BYTES, max(2**20, RESERVED_BYTES + self._site.space - used))


class HeadlessNode(Node):
    """A production node without its HTTP server, which is unusable in virtual time."""

    async def _listen(self, _server: web.AppRunner) -> None:
        self.http_port = 1


class Host(Process):
    """The process of a node, with its log and the number of its requests to the bucket."""

    def __init__(self, site: Site, name: str):
        super().__init__(site.life.loop, f"{site.name}/{name}")
        self.site, self.log, self.requests, self.started_at = site, list[str](), 0, self.loop.now
        self.context.run(self._boot, name)

    def _boot(self, name: str) -> None:
        site, material = self.site, self.site.life.material
        self.network = site.hub.network_of(peer_id(name), self)
        config = material.config(
            name,
            data_folder=str(site.data(name)),
            peers_file=str(site.folder / "peers.json"),
            retain_snapshots=RETAINED_SNAPSHOTS,
            max_blob_bytes=site.size_limit,
        )
        self.node = node = HeadlessNode(config, network=self.network, files=Disk(site))
        node.peer_finder.set_listed_peers([Peer(peer_id(other)) for other in material.names if other != name])
        node.ledger.on_commit(site.committed)
        site.life.oracles.watch(self)
        self.reporter = StatusReporter(node)
        self.task = self.spawn(node.run(web.AppRunner(web.Application())))
        self.task.add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()):
            self.site.life.fail("RUNS", f"{self.name} ended unexpectedly: {error!r}")

    def status(self) -> NodeStatus:
        return self.context.copy().run(self.reporter.status)

    def tell(self, work: Callable[[], object]) -> None:
        self.loop.call_soon(work, context=self.context)


@dataclasses.dataclass(eq=False)
class Site:
    """A world directory. ``chain`` has the hashes of its history by height, including the blocks that it lacks."""

    life: Life
    name: str
    instance: Instance
    prefix: str
    chain: dict[int, str] = dataclasses.field(default_factory=dict)
    prunes: bool = False
    restored: RestoreSpec | None = None
    space: int | None = None
    has_size_limit: bool = False
    """Whether ``space`` is a size limit in the manifest, and not the space on a volume."""
    history_prefix: str = ""
    """The prefix from whose snapshot the site has started."""

    def __post_init__(self) -> None:
        self.folder = self.life.folder / self.name
        self.folder.mkdir()
        (self.folder / "peers.json").write_text("[]")
        self.hub = SimulatedHub(self.life.loop, self.life.rng("network"), dht=self.life.rng("dht"))
        self.lease = LeaseService(self.life.rng("lease"), lambda _kind, _text: None)
        self.hosts: list[Host] = []
        self.acknowledged = 0
        self.disturbed_at = math.inf
        """The last time at which the site did not run, changed its bucket, or had a request fail."""
        self.has_bucket_excuse = False
        """Whether an outage or a freeze may have made a request fail for good."""
        self._run, self._edits = 0, itertools.count(1)

    def __str__(self) -> str:
        return self.name

    @property
    def height(self) -> int:
        return max(self.chain, default=0)

    @property
    def size_limit(self) -> int:
        return self.space or 0 if self.has_size_limit else 0

    @property
    def is_awake(self) -> bool:
        return bool(self.hosts) and not any(host.is_paused or host.node.stopping.is_set() for host in self.hosts)

    @property
    def has_signaled(self) -> bool:
        return any(host.node.bucket.ownership._view.has_signaled for host in self.hosts)

    def data(self, name: str) -> Path:
        """Return a node's data directory. It moves at each start, because a killed node still holds its locks."""
        return self.folder / f"{name}-{self._run}"

    def statuses(self) -> list[NodeStatus]:
        return [host.status() for host in self.hosts]

    def committed(self, bundle: BlockBundle) -> None:
        height, block_hash = bundle.block.height, block_hash_of(bundle.block)
        if self.chain.setdefault(height, block_hash) != block_hash:
            self.life.fail("LIVING", f"{self} has replaced its block {height}")
        if height - 1 not in self.chain:  # it has started from a snapshot that the bucket gained after the restore
            self.chain |= self.life.ancestors(bundle.block.prev_block_hash, height - 1)
        self.life.parents[block_hash] = bundle.block.prev_block_hash

    def configure(self) -> None:
        """Write the settings, and apply the size limit."""
        settings = NodeSettings(
            storage=StorageSpec(object_store=spec_of(self.prefix), prune_to_bucket=self.prunes),
            secrets_folder=str(self.life.folder),
            instance=self.instance,
            restored=self.restored,
            reached=self.height,
        )
        path, version = self.folder / SETTINGS_FILE, next(self._edits)
        path.write_text(json.dumps(settings.to_dict()))
        os.utime(path, (version, version))  # in real time, the edits come too fast for their times to differ
        for host in self.hosts:
            host.node.ledger.set_size_limit(self.size_limit)

    def forget_restore_source(self) -> None:
        """Stop reading the bucket of the restore once a node has the history, as the supervisor does."""
        if self.restored is not None and self.is_awake:
            statuses = self.statuses()
            if any(not (item.regaining or item.storage_missing or item.head.height < self.height) for item in statuses):
                self.restored = None
                self.configure()

    def start(self) -> None:
        names = self.life.material.names
        before = [self.data(name) for name in names]
        self._run += 1
        for name, folder in zip(names, before, strict=True):
            if folder.exists():
                shutil.copytree(folder, self.data(name))
        self.configure()
        self.disturbed_at = self.life.loop.now
        self.hosts = [Host(self, name) for name in names]
        self.life.processes += self.hosts

    def kill(self) -> None:
        for host in self.hosts:
            host.end()
            self.hub.leave(host.network)
        self.hosts, self.disturbed_at = [], math.inf

    async def stop(self, *, skip_after: float = math.inf) -> str | None:
        """Stop the nodes as `agentworld down` does, and return what it says that the bucket lacks."""
        hosts, self.disturbed_at = self.hosts, math.inf
        candidates = [host for host in hosts if skip_after > 0 and host.status().bucket_needs_takeover]
        for host in hosts:
            host.log.clear()
            host.tell(host.node.stop_after_takeover if host in candidates else host.node.stop)
        if candidates:
            self.life.reach("stop with a takeover")
            await asyncio.wait([host.task for host in hosts], timeout=min(skip_after, MAX_TAKEOVER_STOP_SECONDS))
            for host in candidates:
                host.tell(host.node.stop)
        if (await asyncio.wait([host.task for host in hosts], timeout=STOP_TIMEOUT_SECONDS))[1]:
            self.life.fail("SAVED", f"{self} had to be killed after it was told to stop")
        self.kill()
        return find_missing(line for host in hosts for line in host.log)

    async def commit(self, action: ActionEnvelope) -> bool:
        """Submit an action until it has a receipt. Return False if that takes too long."""
        host, deadline = self.hosts[0], self.life.loop.now + ACTION_SECONDS

        async def submit() -> int:
            try:
                results = await host.node.gateway.submit([action], source="client", will_wait=True)
                (result,) = await host.node.gateway.wait_committed(results, seconds=5)
            except AgentWorldError:
                return 0
            return result.receipt.height if isinstance(result, Accepted) and isinstance(result.receipt, Receipt) else 0

        while self.life.loop.now < deadline:
            if height := await host.spawn(submit()):
                self.acknowledged = max(self.acknowledged, height)
                return True
            await asyncio.sleep(1)
        return False
