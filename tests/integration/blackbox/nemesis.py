"""Draw faults from a seed, inject them into machines, and heal them."""

from __future__ import annotations

import asyncio
import dataclasses
import itertools
import random
import signal
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from tests.integration.blackbox.machines import RUNNER, addresses
from tests.integration.blackbox.throttle import Throttle
from tests.integration.blackbox.world import MachineCluster
from tests.waiting import until
from tests.wan.network import Shape

HOUR = 3600
START_SECONDS = 300.0
LEADER = "writer"
"""Placeholder for the name of the node that is the leader when the fault is injected."""

KINDS = {
    "kill": "SIGKILL, and a start again",
    "terminate": "SIGTERM, and a start again",
    "kill-all": "SIGKILL to all at once",
    "blink": "SIGSTOP for less than the lease",
    "freeze": "SIGSTOP for longer than the lease",
    "isolate": "hears no other node and is heard by none; clients reach it",
    "cut-off": "reaches nobody, clients neither",
    "split": "two halves that do not hear each other",
    "rift": "two halves for so long that connections are given up",
    "shatter": "no two nodes hear each other",
    "deaf": "hears no other node, and is heard",
    "mute": "is heard by no other node, and hears",
    "loss": "every node loses packets",
    "narrow": "little gets through each link to a node",
    "distant": "the links of one node or of all nodes have a long round trip, and may also be slow or lose packets",
    "disk": "no byte is free in the data folder",
    "disks": "no byte is free at two nodes",
    "clock": "the wall clock is an hour off, or half a minute",
    "expensive": "expensive actions: a client floods the world with actions that need much fuel or CPU time",
    "beat": "failing beat: governance activates rules that exhaust fuel or time at every beat, then corrects them",
    "starve": "CPU starvation: the writer or all nodes get a few hundredths of a core, with a backlog of actions",
}
# Faults that `overload.py` submits as input. Nothing is done to a machine for them.
INPUT_KINDS = ("expensive", "beat")
# Faults that need the emulated network.
LINK_KINDS = ("loss", "narrow", "distant")
DISTANT_LINKS = (
    Shape(round_trip_ms=250),
    Shape(round_trip_ms=80, mbit_per_second=1),
    Shape(round_trip_ms=250, loss_percent=1),
    Shape(round_trip_ms=600, loss_percent=3, mbit_per_second=0.5),
    Shape(round_trip_ms=3000, mbit_per_second=0.1),
)
# "beat" and "starve" last longer than the gap between blocks that the checker allows by default.
SPANS = {
    "blink": (0.5, 2.0),
    "rift": (40.0, 70.0),
    "beat": (16.0, 20.0),
    "starve": (20.0, 30.0),
    "distant": (15.0, 40.0),
}
MILLICORES = (40, 80)
SPAN = (4.0, 10.0)


@dataclass(frozen=True, kw_only=True)
class Fault:
    """A fault: its kind (see KINDS), its targets (node names or WRITER), its duration, and its magnitude if any.

    The magnitude of a "distant" fault is the shape of its ``links``.
    """

    kind: str
    nodes: tuple[str, ...]
    seconds: float
    amount: int = 0
    links: Shape | None = None

    def lasting(self, seconds: float) -> Fault:
        """Return a copy with another duration."""
        return dataclasses.replace(self, seconds=seconds)

    def __str__(self) -> str:
        amount = f" by {self.amount}" if self.amount else ""
        if self.kind == "starve":
            amount = f" to {self.amount / 1000:g} cores"
        if self.links is not None:
            amount = f" ({self.links})"
        return f"{self.kind}{amount} of {', '.join(self.nodes)} for {self.seconds:.1f} s"


def draw(rng: random.Random, kind: str, names: Sequence[str]) -> Fault:
    """Draw the targets, duration and magnitude of a fault of this kind from `rng`."""
    one = LEADER if rng.random() < 0.5 else rng.choice(names)
    many = tuple(rng.sample(list(names), len(names)))
    seconds = round(rng.uniform(*SPANS.get(kind, SPAN)), 1)
    nodes = {
        "kill-all": many,
        "split": many[: len(many) // 2],
        "rift": many[: len(many) // 2],
        "shatter": many,
        "loss": many,
        "disks": many[:2],
        "expensive": many,
        "beat": many,
    }.get(kind, (one,))
    if kind in ("kill", "freeze") and rng.random() < 0.3:
        nodes = many[:2]
    amount = {
        "loss": rng.choice((5, 15, 30)),
        "narrow": rng.choice((10_000, 50_000)),
        "clock": rng.choice((HOUR, -HOUR, 30, -30)),
    }.get(kind, 0)
    if kind == "starve":
        nodes = many if rng.random() < 0.7 else (LEADER,)
        amount = rng.choice(MILLICORES)
    if kind == "distant":
        return Fault(kind=kind, nodes=rng.choice((many, nodes)), seconds=seconds, links=rng.choice(DISTANT_LINKS))
    return Fault(kind=kind, nodes=nodes, seconds=seconds, amount=amount)


def plan(seed: int, names: Sequence[str], kinds: Sequence[str] = tuple(KINDS)) -> Iterator[tuple[Fault, ...]]:
    """Yield an endless sequence of one or two simultaneous faults. Every kind occurs before any is repeated."""
    rng = random.Random(seed)
    while True:
        for kind in rng.sample(list(kinds), len(kinds)):
            faults = [draw(rng, kind, names)]
            if rng.random() < 0.25:
                faults.append(draw(rng, rng.choice(kinds), names))
            yield tuple(faults)


def restarts(names: Sequence[str]) -> Iterator[tuple[Fault, ...]]:
    """Yield endless rolling restarts, with SIGKILL and SIGTERM in alternating rounds."""
    for kind in itertools.cycle(("kill", "terminate")):
        for name in names:
            yield (Fault(kind=kind, nodes=(name,), seconds=1.0),)


class Nemesis:
    """Injects faults into machines. ``heal`` undoes all of them."""

    def __init__(self, cluster: MachineCluster):
        self._machines = cluster.machines
        self._network = cluster.network
        self._usual_links = cluster.usual_links
        self._restart: dict[str, None] = {}
        self._frozen: set[str] = set()
        self._throttles: dict[str, Throttle] = {}

    def ended(self, name: str) -> bool:
        """Return whether a fault has killed or stopped this node and is not healed yet."""
        return name in self._restart

    def targets(self, fault: Fault, leader: str) -> tuple[str, ...]:
        """Return the names of the fault's targets, with WRITER replaced by `writer`."""
        return tuple(dict.fromkeys(leader if name == LEADER else name for name in fault.nodes))

    async def inject(self, fault: Fault, names: Sequence[str]) -> None:
        """Inject the fault into the named machines."""
        chosen = [self._machines[name] for name in names]
        if fault.kind in ("kill", "kill-all", "terminate"):
            self._restart |= dict.fromkeys(names)
            for machine in chosen:
                if machine.runs:
                    machine.signal(signal.SIGTERM if fault.kind == "terminate" else signal.SIGKILL)
        elif fault.kind in ("blink", "freeze"):
            self._frozen.update(names)
            self._unthrottle(names)  # a throttle would wake the process up again
            for machine in chosen:
                if machine.runs:
                    machine.signal(signal.SIGSTOP)
        elif fault.kind == "starve":
            for machine in chosen:
                if machine.name not in self._frozen and machine.name not in self._throttles:
                    self._throttles[machine.name] = Throttle(machine, fault.amount / 1000)
        elif fault.kind in ("disk", "disks"):
            for machine in chosen:
                await asyncio.to_thread(machine.fill_disk)
        elif fault.kind == "clock":
            for machine in chosen:
                machine.set_clock(fault.amount)
        elif fault.kind in LINK_KINDS:
            self._shape_links(fault, names)
        elif fault.kind not in INPUT_KINDS:
            for name, blocked in self._find_blocked(fault, names).items():
                await asyncio.to_thread(self._machines[name].block, blocked)

    async def heal(self) -> None:
        """Undo all process, network, disk and clock faults, and wait until the restarted nodes respond."""
        self._unthrottle(list(self._throttles))
        self._frozen.clear()
        if self._network is not None:
            self._network.shape(self._usual_links)
        for name, machine in self._machines.items():
            if machine.runs:
                machine.signal(signal.SIGCONT)
            if name in self._restart and machine.runs:  # it was signaled but has not exited yet
                await machine.ended()
            await asyncio.to_thread(machine.block, ())
            await asyncio.to_thread(machine.empty_disk)
            machine.set_clock(0)
            if not machine.runs:
                machine.start()
        # Startup time depends on the test machine, so it must not count as the world's recovery time.
        for name in self._restart:
            await until(self._machines[name].answers, f"{name} answers", seconds=START_SECONDS)
        self._restart.clear()

    def _unthrottle(self, names: Sequence[str]) -> None:
        for name in names:
            if name in self._throttles:
                self._throttles.pop(name).stop()

    def _shape_links(self, fault: Fault, names: Sequence[str]) -> None:
        """Change the links of the named machines. A fault never lowers the run's constant packet loss."""
        hosts = [self._machines[name].host for name in names]
        if fault.kind == "loss":
            shape = Shape(loss_percent=fault.amount)
        elif fault.kind == "narrow":
            shape = Shape(mbit_per_second=fault.amount * 8 / 1e6)
        else:
            shape = fault.links
        shape = dataclasses.replace(shape, loss_percent=max(shape.loss_percent, self._usual_links.loss_percent))
        if fault.kind == "distant":
            self._network.shape(shape, hosts)
        else:
            for source, target in itertools.product(self._network.hosts, hosts):
                self._network.shape_direction(source, target, shape)

    def _find_blocked(self, fault: Fault, names: Sequence[str]) -> dict[str, tuple[str, ...]]:
        """Return the addresses that each machine no longer hears during a partition."""
        inside = [self._machines[name] for name in names]
        outside = [machine for name, machine in self._machines.items() if name not in names]
        near, far = addresses(inside), addresses(outside)
        match fault.kind:
            case "isolate" | "split" | "rift":
                return {m.name: far for m in inside} | {m.name: near for m in outside}
            case "cut-off":
                return {m.name: (*far, RUNNER) for m in inside} | {m.name: near for m in outside}
            case "shatter":
                return {m.name: tuple(a for a in (*near, *far) if a != m.address) for m in inside}
            case "deaf":
                return {m.name: far for m in inside}
            case "mute":
                return {m.name: near for m in outside}
        raise ValueError(f"fault.kind is {fault.kind}; use one of {', '.join(KINDS)}")
