"""Run the life of one seed. All times are the defaults, but a page has 16 blocks, so that short runs prune."""

from __future__ import annotations

import asyncio
import dataclasses
import functools
import logging
import random
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

import pytest

from agentworld_client.bucket import layout
from agentworld_node.lease import loop as lease_loop
from tests.simulation.command import Outcome, PlantedBug
from tests.simulation.nodes.backups.library import Client
from tests.simulation.nodes.backups.life import Life
from tests.simulation.nodes.backups.steps import STEPS, Scenario
from tests.simulation.nodes.backups.stores import LENIENT, Store, draw_store
from tests.simulation.nodes.loop import PROCESS, SimulatedLoop
from tests.simulation.nodes.runner import MEMORY
from tests.simulation.nodes.scenario import draw_weights

PAGE_ROWS = 16
ALWAYS = {"commit": 3.0, "wait": 1.5, "start": 1.0, "stop": 1.5}


@dataclasses.dataclass(frozen=True)
class Bug(PlantedBug):
    """A planted bug: a monkeypatch, and the steps besides the usual ones that trigger it."""

    patch: Callable[[pytest.MonkeyPatch], None]
    steps: tuple[str, ...]


class Logs(logging.Handler):
    """Gives each node its log, adds the warnings to the history, and fails the run at an unexpected exception."""

    def __init__(self, life: Life, *, level: int):
        super().__init__()
        self._life, self._shown_level = life, level

    def emit(self, record: logging.LogRecord) -> None:
        if (host := PROCESS.get()) is None:
            return
        host.log.append(record.getMessage())
        if record.levelno >= self._shown_level:
            self._life.note(host.name, "logs", record.getMessage())
        if record.levelno >= logging.WARNING:
            self._life.oracles.check_log(host, record.getMessage())
        if record.levelno >= logging.ERROR and record.exc_info:
            self._life.fail("RUNS", f"{host.name} logs: {record.getMessage()}: {record.exc_info[1]!r}")


def draw(rng: random.Random, bug: Bug | None) -> Scenario:
    if bug is not None:
        return Scenario(ALWAYS | dict.fromkeys(bug.steps, 2.0))
    return Scenario(
        steps=draw_weights(rng, tuple(STEPS), rng.uniform(0.2, 0.7)) | ALWAYS,
        count=rng.choice((6, 10, 16)),
        validators=rng.choice((1, 1, 1, 1, 2)),
        first_blocks=rng.choice((2, 30, 70)),
        writes_segments=rng.random() < 0.9,
    )


def simulate(seed: int, bug: Bug | None = None, *, trace: int = 0, store: Store | None = None) -> Outcome:
    """Run one life in a temporary directory. With ``trace``, the history has all that the nodes log."""
    scenario, loop = draw(random.Random(f"{seed}/scenario"), bug), SimulatedLoop(random.Random(f"{seed}/loop"))
    # A world without segments overwrites its index, so it cannot use a bucket that forbids that.
    drawn = draw_store(random.Random(f"{seed}/store"), must_overwrite=not scenario.writes_segments)
    scenario = dataclasses.replace(scenario, store=store or (LENIENT if bug else drawn))

    async def live(folder: Path) -> Life:
        life, root = Life(seed, scenario, folder, loop), logging.getLogger()
        patch.setattr("obstore.store.S3Store", functools.partial(Client, life.bucket.objects, life.bucket))
        patch.setattr(lease_loop, "FileLeaseStore", lambda _path: PROCESS.get().site.lease)
        patch.setattr(root, "handlers", [Logs(life, level=logging.INFO if trace else logging.WARNING)])
        level = root.level
        root.setLevel(logging.INFO)
        try:
            await life.run()
        finally:
            root.setLevel(level)
        return life

    with (
        tempfile.TemporaryDirectory(prefix="agentworld-simulation-", dir=MEMORY if MEMORY.is_dir() else None) as folder,
        pytest.MonkeyPatch.context() as patch,
        asyncio.Runner(loop_factory=lambda: loop) as runner,
    ):
        random.seed(seed)  # the nodes draw their turns at the bucket from it
        _shorten_pages(patch)
        if bug is not None:
            bug.patch(patch)
        life = runner.run(live(Path(folder)))
    return Outcome(
        seed=seed,
        violation=None if life.violation is None else str(life.violation),
        invariant=None if life.violation is None else life.violation.invariant,
        lines=tuple(life.history.lines()),
        digest=life.digest,
        events=loop.events,
        reached=life.reached,
    )


def _shorten_pages(patch: pytest.MonkeyPatch) -> None:
    rows = layout.PAGE_ROWS
    for name, module in list(sys.modules.items()):
        if name.startswith("agentworld") and vars(module).get("PAGE_ROWS") == rows:
            patch.setattr(module, "PAGE_ROWS", PAGE_ROWS)
