"""`make handover` notices an unclean exit and counts the violations. The world is a stub."""

import signal
import subprocess
import time

import pytest

from tests.integration.blackbox import handover
from tests.integration.blackbox.checker import MAX_REPORTED, Violation
from tests.integration.blackbox.handover import verdict
from tests.integration.blackbox.history import History, Read

NAMES = ("v0", "v1", "v2")


def seen(node: str, height: int, at: float, term: int = 1) -> Read:
    block_hash, root = f"hash-{height}", f"root-{height}"
    return Read(node=node, height=height, block_hash=block_hash, state_root=root, term=term, began=at, ended=at)


class StubNode:
    """A leader that hands over when signaled. It exits with `status`, or hangs until killed if that is None."""

    def __init__(self, world: StubWorld, status: int | None):
        self.world = world
        self.status = status
        self.did: list[str] = []

    def signal(self, number: signal.Signals) -> None:
        self.did.append(number.name)
        self.world.next_term(late=0.5)

    async def ended(self, *, seconds: float) -> int:
        if self.status is None:
            raise subprocess.TimeoutExpired("node", seconds)
        return self.status

    async def kill(self) -> None:
        self.did.append("kill")

    def start(self) -> None:
        self.did.append("start")


class StubWorld:
    """A stand-in for a running world, with followers' blocks and a leader that can be signaled."""

    def __init__(self, status: int | None = 0):
        self.history = History(follows={name: [seen(name, 1, time.monotonic())] for name in NAMES})
        self.node = StubNode(self, status)
        self.cluster = self
        self.nodes = NAMES
        self.term = 1

    def __getitem__(self, name: str) -> StubNode:
        assert name == "v0"
        return self.node

    async def leader(self, *, over: int) -> tuple[str, int]:
        assert over == self.term - 1, "a leader of a term that is over will not do"
        return "v0", self.term

    def next_term(self, *, late: float) -> None:
        """Let each follower see one more block of the current term, and `late` seconds later one of the next term."""
        now = max(time.monotonic(), *(blocks[-1].ended for blocks in self.history.follows.values()))
        self.term += 1
        for number, blocks in enumerate(self.history.follows.values()):
            height, lag = blocks[-1].height, number * 0.01
            blocks.append(seen("v0", height + 1, now + lag, self.term - 1))
            blocks.append(seen("v0", height + 2, now + late + lag, self.term))

    async def all_ready(self, *, seconds: float) -> dict[str, float]:
        return {}

    async def flows(self) -> None:
        pass


@pytest.mark.parametrize(
    ("status", "noted", "did"),
    [
        (0, [], ["SIGTERM", "start"]),
        (1, [("EXIT", "v0 ends with status 1 after SIGTERM, see its log")], ["SIGTERM", "start"]),
        (-11, [("EXIT", "v0 ends with status -11 after SIGTERM, see its log")], ["SIGTERM", "start"]),
        (None, [("EXIT", "v0 does not end within 60 s of SIGTERM")], ["SIGTERM", "kill", "start"]),
    ],
)
async def test_stop_measures_the_gap_and_notes_an_unclean_exit(status, noted, did):
    world, before = StubWorld(status), time.monotonic()
    took = await handover.stop(world, 0, print)
    assert 0.5 <= took <= time.monotonic() - before + 0.5
    assert (world.history.noted, world.node.did) == (noted, did)


def test_verdict_counts_stale_lost_and_doubled_writes_and_unclean_exits():
    assert verdict([]) == "handover: stale writes accepted 0, lost 0, doubled 0; ends that were not clean 0"
    found = [Violation("STALE", "")] + [Violation("LOST", "")] * 2 + [Violation("DOUBLED", "")] * MAX_REPORTED
    found += [Violation("EXIT", ""), Violation("GAP", "")]
    assert verdict(found) == (
        f"handover: stale writes accepted 1, lost 2, doubled {MAX_REPORTED} or more; ends that were not clean 1"
    )
