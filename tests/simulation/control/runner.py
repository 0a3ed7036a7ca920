"""Run the steps of one seed on the operator or the supervisor, and shrink a sequence that fails."""

from __future__ import annotations

import asyncio
import dataclasses
import logging
import os
import random
import secrets
import tempfile
import time
import traceback
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import pytest

from agentworld_core.hashing import content_id
from tests.simulation.command import Outcome, PlantedBug
from tests.simulation.control import shortcuts
from tests.simulation.control.backups import KnownProblems, troubles_of
from tests.simulation.control.cluster import SimulatedCluster
from tests.simulation.control.cluster_oracles import ClusterOracles
from tests.simulation.control.edits import MACHINE, SIMULATED_CLUSTER, Step, draw_steps, run_step
from tests.simulation.control.machine import SimulatedMachine
from tests.simulation.control.oracles import Oracles, require
from tests.simulation.control.party import PARTY, PartyOracles, SimulatedParty, draw_party_steps
from tests.simulation.control.plane import SimulatedPlane
from tests.simulation.control.remedies import complaints, follow_remedy
from tests.simulation.control.tools import CLIENT_SIDE, SERVER_SIDE
from tests.simulation.control.user import WORLD, User
from tests.simulation.kernel import Violation
from tests.unit.operator.slow_nodes import Delays

Script = Callable[[User], Awaitable[None]]

MAX_REMEDIES = 25
_DAY_MS = 86_400_000
_ORACLES = {SimulatedMachine: Oracles, SimulatedCluster: ClusterOracles, SimulatedParty: PartyOracles}
_MEMORY = "/dev/shm" if os.path.isdir("/dev/shm") else None


@dataclass(frozen=True)
class Bug(PlantedBug):
    """A fault of an earlier release, which ``patch`` brings back."""

    patch: Callable[[pytest.MonkeyPatch], None]
    needs_restore: bool = False

    def can_show_in(self, seed: int, /) -> bool:
        return not self.needs_restore or any(name in ("restore", "restore-from") for name, _ in steps_of(seed))


def plane_of(seed: int) -> str:
    if seed % 10 == 7:
        return PARTY
    return MACHINE if seed % 5 == 4 else SIMULATED_CLUSTER


def steps_of(seed: int) -> list[Step]:
    rng = random.Random(f"{seed}/steps")
    return draw_party_steps(rng) if plane_of(seed) == PARTY else draw_steps(rng, plane_of(seed))


def simulate(seed: int, bug: Bug | None = None, *, trace: int = 0, steps: Sequence[Step] | None = None) -> Outcome:
    """Run the steps of a seed, or other steps in the world of that seed. ``trace`` adds the statuses to the history."""

    async def script(user: User) -> None:
        for step in steps_of(seed) if steps is None else steps:
            await run_step(user, step)
            reached[f"edit {step[0]}"] += 1

    rng, reached = random.Random(f"{seed}/world"), Counter[str]()
    delays = None if plane_of(seed) == MACHINE else Delays(*(rng.choice([0, 1, 1, 3]) for _ in range(5)))
    replicas = rng.choice([1, 1, 2] if plane_of(seed) == PARTY else [1, 3, 4, 4, 4, 5])
    outcome = play(script, replicas=replicas, delays=delays, seed=seed, bug=bug, trace=trace)
    return dataclasses.replace(outcome, reached=outcome.reached + reached)


def play(
    script: Script, *, replicas: int, delays: Delays | None, seed: int = 0, bug: Bug | None = None, trace: int = 0
) -> Outcome:
    """Start a World, let a script edit it, and check the oracles. Without ``delays``, it runs on one machine."""
    with ExitStack() as stack:
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        stack.callback(logging.disable, logging.root.manager.disable)
        logging.disable(logging.CRITICAL)
        patch.setattr(secrets, "token_bytes", random.Random(f"{seed}/keys").randbytes)
        shortcuts.install(patch)
        if bug is not None:
            bug.patch(patch)
        if delays is None:
            plane = SimulatedMachine(Path(stack.enter_context(tempfile.TemporaryDirectory(dir=_MEMORY)), "aurora"))
        else:
            plane = (SimulatedParty if plane_of(seed) == PARTY else SimulatedCluster)(patch, delays)
            plane.tool = SERVER_SIDE if seed % 2 else CLIENT_SIDE
        patch.setattr(time, "time_ns", lambda: plane.now_ms * 1_000_000)
        run = _Run(plane, seed, trace=trace)
        violation = asyncio.run(run.play(replicas, script))
    lines = [*run.user.notes, *(f"  {' '.join(key)}: {text}" for key, text in complaints(plane) if violation)]
    return Outcome(
        seed=seed,
        invariant=violation and violation.invariant,
        violation=violation and str(violation),
        events=plane.steps,
        digest=content_id(repr((plane.steps, list(plane.chain))).encode())[:16],
        reached=run.oracles.reached,
        lines=tuple(lines),
    )


class _Run:
    def __init__(self, plane: SimulatedPlane, seed: int, *, trace: int):
        self.plane, self.user, self._trace = plane, User(plane, seed), trace
        self.oracles = _ORACLES[type(plane)](plane, self.user)
        self._known = KnownProblems(plane, self.oracles.reached)
        plane.on_reconcile = self._check

    def _check(self) -> None:
        if self._trace:
            texts = [text[: 400 * self._trace] for key, text in complaints(self.plane) if key == WORLD]
            self.user.notes.append(f"    step {self.plane.steps}, epoch {len(self.plane.chain)}: {texts[:1]}")
        self.oracles.check()
        self._known.check()

    async def play(self, replicas: int, script: Script) -> Violation | None:
        try:
            self.plane.prepare()
            self.user.commit({WORLD: {**self.plane.first_spec, "validators": {"replicas": replicas}}})
            await self.plane.settle()
            await script(self.user)
            await self._converge()
            await self._stay_quiet()
        except Violation as violation:
            return violation
        except Exception as error:  # noqa: BLE001 - the controller would report ReconcileFailed
            places = [f"{Path(item.filename).name}:{item.lineno}" for item in traceback.extract_tb(error.__traceback__)]
            return Violation("ERROR", f"{error!r} at {' < '.join(reversed(places[-4:]))}")
        return None

    async def _converge(self) -> None:
        """End the faults of machines, but no edit. Then follow the remedies until no status complains."""
        self.user.notes.append("the edits stop")
        self.plane.heal()
        troubles_of(self.plane).clear()
        for _ in range(MAX_REMEDIES):
            self._end_schedule_of_offline_keys()
            await self.plane.settle()
            # The overlap of a rotation ends, and a wait passes its deadline.
            if not any(complaints(self.plane)) or not (phrase := follow_remedy(self.user)):
                self.plane.skip(2 * _DAY_MS - self.plane.now_ms % _DAY_MS + _DAY_MS // 2)
                await self.plane.settle()
                phrase = follow_remedy(self.user)
            if phrase is None:
                break
            self.oracles.reached["remedy followed"] += 1
        remaining = [f"{' '.join(key)}: {text}" for key, text in complaints(self.plane)]
        require(not remaining, "CONVERGES", f"no remedy helps: {remaining[:1]}")
        self.oracles.check_at_rest()

    def _end_schedule_of_offline_keys(self) -> None:
        """Remove a short schedule that would ask the key holders for another signature whenever days pass."""
        is_offline = any("publicKey" in key["spec"] for key in self.plane.resources("MembershipKey").values())
        if is_offline and "keyRotation" in self.user.spec["validators"]:
            self.user.edit(WORLD, {"validators": {"keyRotation": None}})

    async def _stay_quiet(self) -> None:
        if isinstance(self.oracles, ClusterOracles):
            await self.oracles.check_objects()
            await self.oracles.check_quiet()


def shrink(seed: int, bug: Bug | None = None) -> tuple[list[Step], Outcome]:
    """Return the fewest steps found that violate the same oracle as the seed's, and their outcome."""
    steps, best = steps_of(seed), simulate(seed, bug)
    if not best.violation:
        return steps, best
    sizes = [len(steps) >> shift for shift in range(1, len(steps).bit_length())]
    # An edit and its undoing can only be removed together, so the last passes try pairs at every position.
    for size, stride in [*((size, size) for size in sizes), (2, 1), (1, 1)]:
        start = 0
        while start < len(steps):
            fewer = steps[:start] + steps[start + size :]
            outcome = simulate(seed, bug, steps=fewer)
            if outcome.invariant == best.invariant:
                steps, best = fewer, outcome
            else:
                start += stride
    return steps, best
