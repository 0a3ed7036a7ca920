"""A simulated machine that runs one node. It can crash, lose power and stop, and only its disk survives."""

from __future__ import annotations

import asyncio
import dataclasses
import shutil
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import TYPE_CHECKING, Any

from aiohttp import web

from agentworld_core.errors import AgentWorldError, NotAvailable
from agentworld_core.messages import BlockBundle
from agentworld_core.planning.topology import FOLLOWERS
from agentworld_node.network.interface import Peer
from agentworld_node.node import Node
from tests.simulation.nodes.loop import Process
from tests.simulation.nodes.network import SimulatedNetwork
from tests.simulation.nodes.sizes import RETAINED_SNAPSHOTS
from tests.unit.node.material import peer_id
from tests.unit.node.storage.faults import CrashDisk, PowerCut

if TYPE_CHECKING:
    from tests.simulation.nodes.world import World

STOP_SECONDS = 60.0
SETTINGS = {"verification_workers": 2, "retain_snapshots": RETAINED_SNAPSHOTS}
VALIDATOR_ROLES = ("validator", "sequencer", "storage", "gateway")
DHT_POLL_SECONDS = 3.0
COUNTED_METRICS = ("actions_deferred", "block_previews")


class SimulatedNode(Node):
    """A production node without its HTTP server, which is unusable in virtual time. It polls the DHT more often."""

    async def _listen(self, _server: web.AppRunner) -> None:
        self.http_port = 1

    def _start_tasks(self, tasks: asyncio.TaskGroup) -> None:
        super()._start_tasks(tasks)
        tasks.create_task(self._poll_dht(), name="look")

    async def _poll_dht(self) -> None:
        while True:
            await asyncio.sleep(DHT_POLL_SECONDS)
            await self.peer_finder.find()


class MountedDisk(CrashDisk):
    """A CrashDisk that reports power cuts and can move to a new directory for each start of the node."""

    on_cut: Callable[[], None] = staticmethod(lambda: None)

    def finish(self) -> None:
        try:
            super().finish()
        except PowerCut:
            self.on_cut()
            raise

    def cancel_power_cut(self) -> None:
        """Cancel a scheduled power cut."""
        self._power_at = None

    def mount(self, root: Path) -> None:
        """Rebase all tracked paths onto a new root directory."""
        old, self.root = self.root, root
        self.synced = {root / path.name: size for path, size in self.synced.items() if path.parent == old}

        def moved(path: Path) -> Path:
            return root / path.relative_to(old)

        self._folders = {moved(path) for path in self._folders}
        self._durable_folders = {moved(path) for path in self._durable_folders}
        self._files = {moved(path): inode for path, inode in self._files.items()}
        self._durable_files = {moved(path): inode for path, inode in self._durable_files.items()}
        self._renames = [(moved(path), inode) for path, inode in self._renames]
        self.unreadable = {moved(path) for path in self.unreadable}


class Machine:
    """The host of one node. Each start of the node is a "life" with its own copy of the data directory.

    ``height`` is the last height that the node has reported as committed.
    """

    def __init__(self, world: World, name: str):
        self.world = world
        self.name = name
        self.rng = world.rng(f"machine/{name}")
        self.rate = 1.0
        self.skew_ms = 0
        self.life = 0
        self.losses = 0
        """How often the node has lost its memory other than by a clean stop."""
        self.height = 0
        self.excused = ""
        """The injected disk fault that currently allows the node to exit, or "" if there is none."""
        self.revoked: set[str] = set()
        self.lives: list[Process] = []
        self.process: Process | None = None
        self.node: SimulatedNode | None = None
        self._task: asyncio.Task[None] | None = None
        self._network: SimulatedNetwork | None = None
        self._folder = world.folder / name / "life-0"
        self._folder.mkdir(parents=True)
        self.disk = MountedDisk(self._folder, seed=self.rng.randrange(2**32), sector=64)

    @property
    def runs(self) -> bool:
        """Whether the node's process exists, paused or not."""
        return self.process is not None

    def start(self) -> None:
        """Start the node on the current contents of the disk."""
        self.life += 1
        before, self._folder = self._folder, self._folder.with_name(f"life-{self.life}")
        shutil.copytree(before, self._folder)
        self.disk.mount(self._folder)
        self.process = process = Process(self.world.loop, self.name, rate=self.rate, skew_ms=self.skew_ms)
        self.lives.append(process)
        self.disk.on_cut = self._lose_power
        try:
            process.context.run(self._boot, process)
        except PowerCut:
            self.world.note(self.name, "dies", "while it starts")
            self._end_process(power=True)  # the power cut may not have been handled yet

    def set_clock(self, skew_ms: int) -> None:
        """Set the skew of the machine's wall clock, whether or not its node is running."""
        self.skew_ms = skew_ms
        if self.process is not None:
            self.process.skew_ms = skew_ms

    def start_again(self) -> None:
        """Start the node unless it is running."""
        if not self.runs:
            self.start()

    def crash(self, *, power: bool) -> None:
        """Kill the process. With ``power``, the disk also loses unsynced writes."""
        if self.process is None:
            return
        self.world.note(self.name, "crashes", "without power" if power else "")
        self.losses += 1
        self._end_process(power=power)
        if power:
            self._power_is_gone()
        else:
            self.disk.kill()

    def cut_power_in(self, operations: int) -> None:
        """Cut the power at the end of the n-th disk operation from now."""
        self.disk.cut_power_in(operations)

    async def stop(self) -> None:
        """Stop the node as SIGTERM does, and fail the run unless it exits within STOP_SECONDS."""
        task, node, process = self._task, self.node, self.process
        if task is None or node is None or process is None:
            return
        self.world.note(self.name, "stops", "")
        self.world.loop.call_soon(node.stop, context=process.context)
        done, _ = await asyncio.wait({task}, timeout=STOP_SECONDS)
        if not done and process.alive and self.process is process:
            self.world.fail("STOP", f"{self.name} has not ended {STOP_SECONDS:g} s after it was told to stop")

    async def ask[T](self, work: Callable[[SimulatedNode], Coroutine[Any, Any, T]], *, seconds: float) -> T:
        """Run ``work`` in the node's process and return its result.

        Raise NotAvailable if the node is down or does not respond in time. Exceptions from ``work`` propagate.
        """
        if self.process is None or self.node is None:
            raise NotAvailable(f"{self.name} is down")
        task: asyncio.Task[T] = self.process.spawn(work(self.node))
        # retrieve the exception even after a timeout
        task.add_done_callback(lambda done: done.cancelled() or done.exception())
        done, _ = await asyncio.wait({task}, timeout=seconds)
        if not done or task.cancelled():
            raise NotAvailable(f"{self.name} does not answer")
        return task.result()

    def wipe(self) -> None:
        """Restart the node with an empty disk, like a pod whose volume was deleted."""
        self.world.note(self.name, "wiped", "")
        self.crash(power=False)
        self.height, self.revoked = 0, set()
        shutil.rmtree(self._folder)
        self._folder.mkdir()
        self.disk = MountedDisk(self._folder, seed=self.rng.randrange(2**32), sector=64)
        self.start()

    def clean_up(self) -> None:
        """Cancel the tasks of all the node's lives, once the run is over."""
        self._end_process()
        for life in self.lives:
            life.clean_up()

    def _boot(self, process: Process) -> None:
        world = self.world
        self._network = network = world.hub.network_of(peer_id(self.name), process)
        world.prepare(self, network)
        config = world.material.config(self.name, data_folder=str(self._folder), **SETTINGS)
        if self.name in world.candidates:
            keys = world.material.node_folder(self.name) / "keys"
            config = dataclasses.replace(config, roles=VALIDATOR_ROLES, key_folder=str(keys))
        elif world.scenario.window and self.name not in world.material.validators:
            config = dataclasses.replace(config, roles=FOLLOWERS["gateway"])
        try:
            sandbox = world.create_sandbox(self.name)
            node = SimulatedNode(config, network=network, sandbox=sandbox, files=self.disk)
        except AgentWorldError as error:
            self._end_process()
            if self.excused:
                world.note(self.name, "fails", f"to start: {error}")
            else:
                world.fail("START", f"{self.name} does not start: {error!r}")
            return
        if node.alerts is not None:
            world.alerts.watch(self, node.alerts)
        node.peer_finder.set_listed_peers(
            [Peer(peer_id(other)) for other in world.material.names if other != self.name]
        )
        world.configure(node)
        self.node = node
        world.note(self.name, "starts", f"at height {node.ledger.height}")
        world.check_recovered(self, node.ledger)
        node.ledger.on_commit(self._committed)
        self._task = self.world.loop.create_task(node.run(web.AppRunner(web.Application())), name="node")
        self._task.add_done_callback(lambda task: self._ended(process, task))

    def _committed(self, bundle: BlockBundle) -> None:
        self.height = bundle.block.height
        self.world.committed(self, bundle)

    def _ended(self, process: Process, task: asyncio.Task[None]) -> None:
        """Handle the exit of the node. An exception fails the run unless an injected fault explains it."""
        error = None if task.cancelled() else task.exception()
        if self.process is process:
            self._end_process()
            self.disk.kill()
        self.losses += error is not None or bool(self.excused)
        if error is None:
            self.world.note(self.name, "ended", "")
        elif self.excused or isinstance(error, PowerCut):
            self.world.note(self.name, "ended", f"by itself: {error}")
        else:
            self.world.fail("ENDED", f"{self.name} ended by itself: {error!r}")

    def _lose_power(self) -> None:
        if self.process is None:
            return
        self.world.note(self.name, "crashes", "within an operation of the disk")
        self.losses += 1
        self._end_process(power=True)
        # The disk is in the middle of an operation, so crash it only after the current callback.
        self.world.later(0.0, self._power_is_gone)

    def _power_is_gone(self) -> None:
        self.disk.crash()
        if self.disk.cut_logs(self._folder, self._folder):
            self.world.reach("unsynced writes lost")

    def _end_process(self, *, power: bool = False) -> None:
        """End the process and disconnect it. With ``power``, its peers are not notified."""
        for metric in COUNTED_METRICS:
            if self.node is not None and self.node.metrics.total(f"agentworld_{metric}_total"):
                self.world.reach(metric.replace("_", " "))
        process, self.process, self._task, self.node = self.process, None, None, None
        if process is not None:
            process.end()
        network, self._network = self._network, None
        if network is not None and power:
            self.world.hub.unplug(network)
        elif network is not None:
            self.world.hub.leave(network)
