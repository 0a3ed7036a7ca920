"""Run the whole-node world of one seed."""

from __future__ import annotations

import asyncio
import logging
import random
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from agentworld_node import node as whole_node
from agentworld_node.alerts import delivery
from agentworld_node.lease import loop as lease_loop
from tests.simulation.command import Outcome
from tests.simulation.nodes.alerts import TASK_LEASE
from tests.simulation.nodes.disputes import DisputeWorld
from tests.simulation.nodes.loop import PROCESS, SimulatedLoop
from tests.simulation.nodes.oracles import forbid_disputes
from tests.simulation.nodes.pipeline_world import PipelineWorld, pipelined
from tests.simulation.nodes.scenario import Scenario, draw, shared
from tests.simulation.nodes.sizes import install_sizes
from tests.simulation.nodes.slow_links import SlowWorld
from tests.simulation.nodes.world import World
from tests.unit.node.storage.faults import PowerCut

MEMORY = Path("/dev/shm")


def run_seed(seed: int, adjust: Callable[[Scenario], Scenario] | None = None, *, full: bool = False) -> Outcome:
    """Run one world in a temporary directory.

    Without ``adjust``, every fourth seed is a shared world, and most even seeds have pipelined clients.
    """
    scenario = draw(random.Random(f"{seed}/scenario"))
    if adjust:
        scenario = adjust(scenario)
    elif seed % 4 == 3:
        scenario = shared(scenario)
    elif seed % 2 == 0 and not scenario.modules:
        scenario = pipelined(scenario, random.Random(f"{seed}/pipelines"))
    loop = SimulatedLoop(random.Random(f"{seed}/loop"))
    world_class = DisputeWorld if scenario.dispute else World
    if scenario.load:
        world_class = SlowWorld
    elif scenario.pipelines:
        world_class = PipelineWorld
    where = MEMORY if MEMORY.is_dir() else None
    with (
        tempfile.TemporaryDirectory(prefix="agentworld-simulation-", dir=where, ignore_cleanup_errors=True) as folder,
        pytest.MonkeyPatch.context() as patch,
        capture_tracebacks() as tracebacks,
        asyncio.Runner(loop_factory=lambda: loop) as runner,
    ):
        world = runner.run(
            _run(lambda: world_class(seed, scenario, Path(folder), loop, full=full), patch, tracebacks),
        )
    violation = world.violation
    return Outcome(
        seed=seed,
        violation=None if violation is None else str(violation),
        invariant=None if violation is None else violation.invariant,
        lines=tuple(world.history.lines()),
        digest=world.digest,
        events=loop.events,
        reached=world.reached,
    )


class Tracebacks(logging.Handler):
    """A log handler that fails the run when a node logs an exception, which indicates an unexpected error."""

    def __init__(self) -> None:
        super().__init__(logging.ERROR)
        self.world: World | None = None

    def emit(self, record: logging.LogRecord) -> None:
        error = record.exc_info[1] if record.exc_info else None
        if self.world is not None and error is not None and not isinstance(error, PowerCut):
            process = PROCESS.get()
            lane = "nobody" if process is None else process.name
            self.world.fail("TRACEBACK", f"{lane} logs: {record.getMessage()}: {error!r}")


@contextmanager
def capture_tracebacks() -> Iterator[Tracebacks]:
    """Route error logs to a ``Tracebacks`` handler, and suppress all other log output."""
    root, handler = logging.getLogger(), Tracebacks()
    before, level = root.handlers[:], root.level
    root.handlers[:] = [handler]
    root.setLevel(logging.ERROR)
    try:
        yield handler
    finally:
        root.handlers[:] = before
        root.setLevel(level)


async def _run(world_of: Callable[[], World], patch: pytest.MonkeyPatch, tracebacks: Tracebacks) -> World:
    world = tracebacks.world = world_of()
    patch.setattr(lease_loop, "FileLeaseStore", world.alerts.store_at)
    patch.setattr(whole_node, "TASK_LEASE_TIMINGS", TASK_LEASE)
    patch.setattr(delivery, "create_sinks", world.alerts.create_sinks)
    install_sizes(patch, offers=world.scenario.offers, busy=world.scenario.busy)
    if not world.scenario.dispute:
        forbid_disputes(world, patch)
    await world.run()
    return world
