"""Whether a node needs more and more memory: an hour of a town of 1,000 people."""

from __future__ import annotations

from collections.abc import Iterator
from statistics import mean

from tests.bench.harness import Case, Setting
from tests.bench.processes import memory_mib
from tests.bench.town import PAUSE, begin, town_of

RATE = 100
OWN = "RssAnon"
"""Memory that belongs to no file: the kernel takes the pages of files away when others need room."""
SPAN = 5


def cases(setting: Setting) -> Iterator[Case]:
    """Yields the memory of a node in the last minutes, against that from minute 15 on."""
    minutes, settled = setting.size(60, 2), setting.size(15, 0)
    sizes: list[float] = []
    with town_of(RATE * PAUSE, setting.folder / "lasting") as world:
        begin(world, RATE * PAUSE)
        for minute in range(minutes):
            world.load(setting.size(60, 1) * RATE, chunk=10, in_flight=16, rate=RATE)
            sizes.append(mean(memory_mib(pid, OWN) for pid in world.pids))
            print(f"lasting   minute {minute + 1}: {sizes[-1]:.1f} MiB", flush=True)
        yield Case(
            id="lasting",
            case=f"memory but for files of a town at {RATE} actions a second, minutes {minutes - SPAN} to {minutes}",
            peer=f"minutes {settled} to {settled + SPAN}",
            ours=lambda: mean(sizes[-SPAN:]),
            theirs=lambda: mean(sizes[settled : settled + SPAN]),
            goal=1.05,
            kind="cost",
            unit="MiB",
            check=world.wrong,
        )
