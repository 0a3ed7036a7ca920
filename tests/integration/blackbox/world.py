"""Run a world on simulated machines under client load, and collect its history."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import json
import re
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

from agentworld_client.submit import Agent
from agentworld_core.codec import encode
from agentworld_core.hashing import content_id
from agentworld_core.messages import GenesisModule, Parameters, genesis_module
from agentworld_core.planning.node_config import LeaseConfig
from agentworld_core.world.state import ORDERED_NONCES, ROWS
from agentworld_sandbox.scripts import build_script
from tests.clock import clock
from tests.integration.blackbox import costly_modules
from tests.integration.blackbox.checker import overtaken_actions
from tests.integration.blackbox.clients import Clients
from tests.integration.blackbox.history import Block, History
from tests.integration.blackbox.machines import Machine, build_clock, open_network
from tests.integration.node.cluster_of_nodes import Cluster, as_json, run_cli
from tests.unit.node.material import PARAMETERS, QUICK_LEASE, Material, peer_id, registrations
from tests.waiting import until
from tests.wan.network import Network, Shape

START_SECONDS = 300.0
MEASURE_SECONDS = 5.0
PRUNING_GATEWAY = {"roles": ("gateway",), "retain_snapshots": 2}
"""Configuration of a gateway that retains only the newest blocks."""
_NUMBERS = re.compile(r"[0-9]+")
LONG_RUN_PARAMETERS = dataclasses.replace(PARAMETERS, snapshot_interval=50, beat_ms=1_000)
"""Parameters for a world with thousands of blocks and with beats."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class Setup:
    """The size of a world and of its load. ``pause`` is a client's delay between actions, in seconds.

    ``gateways`` retain only a window of recent blocks. With ``links``, the nodes are joined by the emulated network,
    whose links have this shape while no fault is active. ``code`` is a directory of Python modules that every second
    node runs instead of this checkout. A ``costly`` world has the modules of ``costly_modules.py``.
    """

    seed: int
    validators: int = 4
    gateways: int = 0
    links: Shape | None = None
    code: str = ""
    costly: bool = False
    clients: int = 6
    pause: float = 0.05
    disk_bytes: int = 512 * 1024 * 1024
    lease: LeaseConfig = QUICK_LEASE
    parameters: Parameters = LONG_RUN_PARAMETERS

    @property
    def names(self) -> tuple[str, ...]:
        return tuple(f"v{number}" for number in range(self.validators))

    @property
    def gateway_names(self) -> tuple[str, ...]:
        return tuple(f"g{number}" for number in range(self.gateways))


def _modules(setup: Setup) -> list[GenesisModule]:
    """Return the genesis modules that the setup asks for and that its protocol version supports."""
    modules = [clock()] if setup.parameters.beat_ms else []
    if setup.costly:
        modules += costly_modules.genesis_modules()
    if setup.parameters.rules >= ROWS:
        code, manifest = build_script("purses.py", Path(__file__).with_name("purses.py").read_bytes())
        modules.append(genesis_module(manifest, code))
    return modules


class MachineMaterial(Material):
    """Keys, genesis and configuration for nodes that run on simulated machines."""

    def __init__(self, folder: Path, setup: Setup):
        super().__init__(
            folder,
            validators=setup.names,
            others=setup.gateway_names,
            parameters=setup.parameters,
            lease=setup.lease,
            modules=_modules(setup),
        )

    def place(self, machines: list[Machine]) -> None:
        """Write the peers file and the configuration of every node, with the addresses of the machines."""
        rows = [
            {"node_id": m.name, "peer_id": peer_id(m.name), "addresses": [f"{m.address}:{m.p2p_port}"]}
            for m in machines
        ]
        self.peers_file.write_text(json.dumps(rows))
        for m in machines:
            where = {"p2p_host": m.address, "http_host": m.address, "p2p_port": m.p2p_port, "http_port": m.http_port}
            self.write_config(self.config(m.name, **where, **({} if m.name in self.validators else PRUNING_GATEWAY)))


class MachineCluster(Cluster):
    """A cluster whose nodes each run on a simulated machine."""

    def __init__(self, folder: Path, setup: Setup):
        self.material = MachineMaterial(folder, setup)
        clock = build_clock(folder)
        self.machines = {
            name: Machine(name, number, folder=folder, clock=clock, disk_bytes=setup.disk_bytes)
            for number, name in enumerate((*setup.names, *setup.gateway_names))
        }
        self.nodes = dict(self.machines)
        for machine in [*self.machines.values()][1::2]:
            machine.code = setup.code
        open_network()
        for machine in self.machines.values():
            machine.plug_in()
        self.usual_links = setup.links
        self.network: Network | None = None
        if setup.links is not None:
            self.network = Network([machine.host for machine in self.machines.values()], folder)
            self.network.shape(setup.links)
        self.material.place(list(self.machines.values()))

    def end(self) -> None:
        super().end()
        if self.network is not None:
            self.network.close()

    async def ledger(self, name: str) -> list[Block]:
        """Fetch the whole ledger of a node."""
        blocks: list[Block] = []
        async with self[name].client(patience=30) as client:
            while bundles := await client.blocks(len(blocks) + 1):
                for bundle in bundles:
                    block = bundle.block
                    blocks.append(
                        Block(
                            height=block.height,
                            block_hash=content_id(encode(block)),
                            parent_hash=block.prev_block_hash,
                            state_root=block.state_root,
                            term=block.term,
                            attempt=block.attempt,
                            proposer=block.proposer_id,
                            actions=tuple(action.action_id for action in bundle.batch.actions),
                        )
                    )
        return blocks

    async def replay(self, name: str) -> tuple[int, str]:
        """Replay a node's ledger with the CLI, and return the resulting height and state root."""
        words = ("verify", "--replay", "--gateway", self[name].url, "--output", "json")
        code, out, err = await run_cli(*words, seconds=600)
        if code != 0:
            raise RuntimeError(f"agentworld verify --replay ends with {code}: {err[-2000:]}")
        report = as_json(out)
        return int(report["height"]), str(report["state_root"])


class Running:
    """A world under load."""

    def __init__(self, cluster: MachineCluster, clients: Clients):
        self.cluster = cluster
        self.clients = clients
        self.history = clients.history
        self.unready: dict[str, float] = {}

    async def commits_again(self, *, since: float, seconds: float) -> bool:
        """Wait for an acknowledgment after the time `since`. Return False if none arrives within `seconds`."""

        def look() -> bool:
            acks = self.history.acknowledged
            return bool(acks) and acks[-1].ended > since

        return await _in_time(until(look, "an action is acknowledged", seconds=seconds))

    async def all_ready(self, *, seconds: float) -> dict[str, float] | None:
        """Wait until every node is ready, or return None after `seconds`.

        The result maps each node and reason for being unready to the seconds until that reason was last seen.
        """
        began = time.monotonic()
        why: dict[str, float] = {}

        async def look() -> bool:
            answers = await asyncio.gather(*(node.get("/readyz") for node in self.cluster.nodes.values()))
            for name, (status, text) in zip(self.cluster.nodes, answers, strict=True):
                if status != 200:
                    why[f"{name} {_NUMBERS.sub('n', text.strip()) or 'does not answer'}"] = time.monotonic() - began
            return all(status == 200 for status, _ in answers)

        ready = await _in_time(until(look, "all are ready", seconds=seconds))
        self.unready = why
        return why if ready else None

    async def measure(self, name: str) -> None:
        """Sample a node's resource usage until the run ends."""
        while not self.clients.ended.is_set():
            usage = self.cluster.machines[name].usage()
            if usage is not None:
                self.history.usage.append(usage)
            await asyncio.sleep(MEASURE_SECONDS)

    async def flows(self) -> None:
        """Wait for ten more acknowledgments, by which time nearly every client is being served again."""
        acks = self.history.acknowledged
        enough = len(acks) + 10
        await until(lambda: len(acks) >= enough, "actions flow")

    async def finish(self, *, seconds: float) -> None:
        """Stop the load, wait until all nodes have the same head, and record the replay result and the ledgers.

        Beats keep producing blocks, so the ledgers are cut off at the height that the replay reached.
        """
        self.clients.ended.set()
        with contextlib.suppress(AssertionError):  # the checker reports the cause
            await until(self._has_converged, "all have the same head", seconds=seconds)
        height, root = await self.cluster.replay(next(iter(self.cluster.nodes)))
        self.history.replayed = (height, root)
        for name in self.cluster.nodes:
            ledger = await self.cluster.ledger(name)
            self.history.ledgers[name] = [block for block in ledger if block.height <= height]
        await self._drop_refused_actions()

    async def _drop_refused_actions(self) -> None:
        """Remove overtaken actions from `signed` if the world refused them, which is the correct outcome."""
        ledger = max(self.history.ledgers.values(), key=len)
        places = {
            action_id: place
            for place, action_id in enumerate(action_id for block in ledger for action_id in block.actions)
        }
        async with next(iter(self.cluster.nodes.values())).client(patience=30) as client:
            for signed in self.history.signed.values():
                refused = {
                    action_id
                    for action_id in overtaken_actions(signed, places)
                    if not (await client.receipt(action_id)).get("ok")
                }
                signed[:] = [action_id for action_id in signed if action_id not in refused]

    async def _has_converged(self) -> bool:
        """Return whether all nodes have the same head and an empty mempool."""
        statuses = [await node.status() for node in self.cluster.nodes.values()]
        heads = {status["head"]["block_hash"] for status in statuses if status is not None}
        waiting = sum(status["mempool"]["actions"] for status in statuses if status is not None)
        return None not in statuses and len(heads) == 1 and not waiting


async def _in_time(waiting: object) -> bool:
    try:
        await waiting  # type: ignore[misc]
    except AssertionError:
        return False
    return True


@contextlib.asynccontextmanager
async def running(folder: Path, setup: Setup) -> AsyncIterator[Running]:
    """Start a world and its clients. Call this only inside the namespaces of the run."""
    cluster = MachineCluster(folder, setup)
    clients = Clients(cluster.machines, History(), seed=setup.seed)
    try:
        for machine in cluster.machines.values():
            machine.start()
        world = Running(cluster, clients)
        if await world.all_ready(seconds=START_SECONDS) is None:
            raise RuntimeError(f"the nodes are not ready after {START_SECONDS:g} s{cluster.logs()}")
        agents, actions = registrations(setup.clients)
        async with clients.connected(), asyncio.TaskGroup() as tasks:
            for action in actions:
                await clients.submit_until_committed(action)
            started = list(_start(tasks, world, agents, setup))
            try:
                yield world
            finally:
                clients.ended.set()
                for task in started:
                    task.cancel()
    finally:
        cluster.end()


def _start(tasks: asyncio.TaskGroup, world: Running, agents: list[Agent], setup: Setup) -> Iterator[asyncio.Task[None]]:
    for number, agent in enumerate(agents):
        # Older protocol versions execute an action that arrives out of order, which the checker would report.
        in_hurry = number % 3 == 2 and setup.parameters.rules >= ORDERED_NONCES
        act = world.clients.fire_and_forget if in_hurry else world.clients.act
        yield tasks.create_task(act(agent, pause=setup.pause))
    for name in world.cluster.nodes:
        yield tasks.create_task(world.clients.poll_head(name))
        yield tasks.create_task(world.clients.follow(name))
    for name in setup.gateway_names:
        yield tasks.create_task(world.measure(name))


def now() -> float:
    return time.monotonic()
