"""The faults of the whole-node simulator. Each is a coroutine that injects the fault, waits, and then reverts it.

``--help`` prints the docstrings of the functions in FAULTS, so keep each to one line.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any

from tests.simulation.nodes.network import CALM
from tests.unit.node.material import peer_id

if TYPE_CHECKING:
    from tests.simulation.nodes.machine import Machine
    from tests.simulation.nodes.world import World

LEASE_SECONDS = 3.0
SLIGHTLY_MS, HOUR_MS = 2_000, 3_600_000
EXIT_SECONDS = 15.0
"""The longest time that a node takes to exit after a disk failure."""
Fault = Callable[["World", random.Random], Coroutine[Any, Any, None]]


def choose_machines(world: World, rng: random.Random) -> list[Machine]:
    """Choose the machines that a fault affects: usually one, sometimes the leader's, sometimes several."""
    machines = list(world.machines.values())
    if rng.random() < 0.3:
        writing = [
            machine for machine in machines if machine.node is not None and machine.node.leader()[0] == machine.name
        ]
        if writing:
            return writing[:1]
    return rng.sample(machines, rng.choice((1, 1, 1, 2, len(machines))))


async def kill(world: World, rng: random.Random) -> None:
    """Kill some node processes and restart them."""
    await _crash_and_restart(world, rng, lambda machine: machine.crash(power=False))


async def power_cut(world: World, rng: random.Random) -> None:
    """Cut the power of some machines, which loses or tears unsynced writes."""
    await _crash_and_restart(world, rng, lambda machine: machine.crash(power=True))


async def power_cut_within(world: World, rng: random.Random) -> None:
    """Cut the power of some machines in the middle of a disk operation."""
    await _crash_and_restart(world, rng, lambda machine: machine.cut_power_in(rng.randint(1, 40)))


async def _crash_and_restart(world: World, rng: random.Random, crash: Callable[[Machine], None]) -> None:
    chosen = choose_machines(world, rng)
    for machine in chosen:
        if machine.runs:
            crash(machine)
    await asyncio.sleep(rng.choice((0.1, 1.0, rng.uniform(0, 8))))
    for machine in chosen:
        machine.start_again()


async def stop(world: World, rng: random.Random) -> None:
    """Stop a node gracefully, as SIGTERM does, and restart it."""
    (machine, *_) = choose_machines(world, rng)
    await machine.stop()
    await asyncio.sleep(rng.uniform(0, 3))
    machine.start_again()


async def wipe(world: World, _rng: random.Random) -> None:
    """Erase the gateway's disk, so that it must sync from its peers."""
    world.machines["g0"].wipe()


async def pause(world: World, rng: random.Random) -> None:
    """Suspend some processes for up to two lease durations, and resume them."""
    processes = [machine.process for machine in choose_machines(world, rng)]
    names = [process.name for process in processes if process is not None]
    world.note("world", "pauses", " ".join(names))
    for process in processes:
        if process is not None:
            process.pause()
    await asyncio.sleep(rng.uniform(0.1, 2 * LEASE_SECONDS))
    world.note("world", "resumes", " ".join(names))
    for process in processes:
        if process is not None:
            process.resume()


async def split(world: World, rng: random.Random) -> None:
    """Partition the network into two groups."""
    names = list(world.machines)
    rng.shuffle(names)
    cut = rng.randrange(1, len(names))
    groups = (names[:cut], names[cut:])
    world.note("network", "splits", " | ".join(" ".join(group) for group in groups))
    world.hub.partition(*([peer_id(name) for name in group] for group in groups))
    await asyncio.sleep(rng.uniform(0.5, 8))
    world.note("network", "joins", "")
    world.hub.heal()


async def one_way(world: World, rng: random.Random) -> None:
    """Drop all messages in some directions, without breaking the connections."""
    names = list(world.machines)
    pairs = {(peer_id(a), peer_id(b)) for a in names for b in names if a != b and rng.random() < 0.3}
    world.note("network", "deaf", f"{len(pairs)} directions")
    world.hub.silent |= pairs
    await asyncio.sleep(rng.uniform(0.5, 6))
    world.hub.silent -= pairs


async def slow_disk(world: World, rng: random.Random) -> None:
    """Make the thread work of some nodes up to a thousand times slower."""
    for machine in choose_machines(world, rng):
        process = machine.process
        if process is not None:
            world.note(machine.name, "slow", "")
            process.slowness = rng.choice((20.0, 200.0, 1000.0))
    await asyncio.sleep(rng.uniform(0.5, 5))
    for machine in world.machines.values():
        if machine.process is not None:
            machine.process.slowness = 1.0


async def disk_error(world: World, rng: random.Random) -> None:
    """Fail a node's next fsync, which makes it exit, and restart it."""
    (machine, *_) = choose_machines(world, rng)
    machine.excused = "a sync fails"
    machine.disk.failing_syncs = 1
    world.note(machine.name, "disk", "the next sync fails")
    await asyncio.sleep(rng.uniform(0.5, 4))
    machine.disk.failing_syncs = 0
    machine.start_again()


async def disk_full(world: World, rng: random.Random) -> None:
    """Leave a node without free disk space for a while."""
    (machine, *_) = choose_machines(world, rng)
    machine.excused = "the disk is full"
    machine.disk.capacity = 0
    world.note(machine.name, "disk", "full")
    await asyncio.sleep(rng.uniform(0.5, 6))
    world.note(machine.name, "disk", "has room again")
    machine.disk.capacity = None
    machine.start_again()


async def lease_away(world: World, rng: random.Random) -> None:
    """Make the lease service unavailable for a while."""
    world.note("lease", "away", "")
    world.lease.away = True
    await asyncio.sleep(rng.uniform(0.5, 3 * LEASE_SECONDS))
    world.lease.away = False
    world.note("lease", "back", "")


async def lease_edited(world: World, rng: random.Random) -> None:
    """Edit or delete the lease, as an administrator might."""
    record = world.lease.record
    if rng.random() < 0.3:
        world.lease.delete()
    elif record is not None:
        holder = rng.choice(("stranger", None, *world.material.validators))
        world.lease.edit(holder, max(0, record.term + rng.choice((-1, 0, 1, 5))))


async def wall_clock(world: World, rng: random.Random) -> None:
    """Skew the wall clocks of some or all nodes by two seconds or an hour, then correct them."""
    chosen, skew_ms = choose_machines(world, rng), rng.choice((-SLIGHTLY_MS, SLIGHTLY_MS, -HOUR_MS, HOUR_MS))
    for machine in chosen:
        world.note(machine.name, "clock", f"{skew_ms} ms off")
        machine.set_clock(skew_ms)
    await asyncio.sleep(rng.uniform(0.5, 6))
    for machine in chosen:
        machine.set_clock(0)


FAULTS: dict[str, Fault] = {
    "kill": kill,
    "power-cut": power_cut,
    "power-cut-within": power_cut_within,
    "stop": stop,
    "wipe": wipe,
    "pause": pause,
    "split": split,
    "one-way": one_way,
    "slow-disk": slow_disk,
    "disk-error": disk_error,
    "disk-full": disk_full,
    "lease-away": lease_away,
    "lease-edited": lease_edited,
    "wall-clock": wall_clock,
}


async def heal(world: World) -> None:
    """Revert all remaining faults and restart the nodes that are down."""
    world.hub.heal()
    world.hub.silent.clear()
    world.hub.conditions = CALM
    world.lease.away = False
    for machine in world.machines.values():
        machine.set_clock(0)
        machine.disk.failing_syncs, machine.disk.capacity = 0, None
        machine.disk.cancel_power_cut()
        if machine.process is not None:
            machine.process.resume()
            machine.process.slowness = 1.0
        machine.start_again()
    # An earlier disk fault may still make a node exit. After this wait, any exit is a violation.
    await asyncio.sleep(EXIT_SECONDS)
    for machine in world.machines.values():
        machine.excused = ""
        machine.start_again()
