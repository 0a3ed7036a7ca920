"""What the genesis of a new world fixes, against blocks of up to 512 actions once a second.

Four validators on this machine on each side, both worlds alive all the time.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator

from agentworld_core.planning.cluster import NEW_WORLD
from tests.bench.harness import Case, Setting
from tests.bench.processes import LoadRun
from tests.bench.validators import ACTORS, AGENTS, Validators

VALIDATORS = 4
CALM_RATE = 20
SLOW = dataclasses.replace(
    NEW_WORLD,
    block_interval_ms=1_000,
    max_batch_actions=512,
    max_batch_bytes=512 * 1024,
    journal_events_per_segment=256,
    snapshot_interval=64,
)


def cases(setting: Setting) -> Iterator[Case]:
    """Yields throughput, the time of an action that waits for the one before, and what a calm world costs."""
    many, few, calm = setting.size(8_000, 512), setting.size(15, 2), setting.size(100, 10)
    folder = setting.folder / "pace"
    folder.mkdir()
    with (
        Validators(folder / "new", count=VALIDATORS, parameters=NEW_WORLD) as ours,
        Validators(folder / "slow", count=VALIDATORS, parameters=SLOW) as theirs,
    ):
        for side in (ours, theirs):
            side.load(AGENTS - ACTORS, chunk=256, in_flight=6)  # all are registered before anybody moves

        def case(what: str, measure: Callable[[Validators], LoadRun], value: Callable[[LoadRun], float]) -> Case:
            return Case(
                id="pace",
                case=what,
                peer="512 actions a second",
                ours=lambda: value(measure(ours)),
                theirs=lambda: value(measure(theirs)),
                goal=None,
                check=lambda: ours.wrong() or theirs.wrong(),
            )

        yield case(
            "committed actions under load", lambda side: side.load(many, chunk=256, in_flight=6), lambda run: run.cost
        )
        yield case(
            "one action after the other", lambda side: side.load(few, chunk=1, in_flight=1, at=1), lambda run: run.cost
        )
        yield case(
            f"processor time of an action at {CALM_RATE} a second, all four",
            lambda side: side.load(calm, chunk=1, in_flight=16, rate=CALM_RATE),
            lambda run: run.cpu_cost,
        )
