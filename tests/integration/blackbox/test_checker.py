"""Tests of the history checker, with valid histories and with planted violations."""

import dataclasses
from collections.abc import Callable

import pytest

from tests.integration.blackbox.checker import CHECKS, MAX_REPORTED, check_history, overtaken_actions, recovery_seconds
from tests.integration.blackbox.history import Acknowledged, Block, History, Read, Trouble, Usage

NODES = ("v0", "v1", "v2", "v3")
HEIGHT = 20
PATIENCE = 10.0


def block(height: int, **changes: object) -> Block:
    """Return a block with two actions. The term changes every five blocks."""
    made = Block(
        height=height,
        block_hash=f"hash-{height}",
        parent_hash=f"hash-{height - 1}",
        state_root=f"root-{height}",
        term=1 + height // 5,
        attempt=0,
        proposer=NODES[height // 5 % 4],
        actions=(f"a{height}", f"b{height}"),
    )
    return dataclasses.replace(made, **changes)  # type: ignore[arg-type]


def read(node: str, height: int, at: float, **changes: object) -> Read:
    made = Read(
        node=node,
        height=height,
        block_hash=f"hash-{height}",
        state_root=f"root-{height}",
        term=1 + height // 5,
        began=at,
        ended=at + 0.1,
    )
    return dataclasses.replace(made, **changes)  # type: ignore[arg-type]


def valid_history() -> History:
    """Return a valid history: one block per second, which all nodes report, and one killed node."""
    blocks = [block(height) for height in range(1, HEIGHT + 1)]
    history = History()
    for one in blocks:
        for name in one.actions:
            history.sent[name] = one.height - 0.9
            ended = one.height + 0.05
            ack = Acknowledged(action_id=name, height=one.height, node="v0", began=ended - 0.95, ended=ended)
            history.acknowledged.append(ack)
    history.reads = [read(node, height, height + 0.1) for height in range(1, HEIGHT + 1) for node in NODES]
    history.follows = {node: [read(node, one.height, one.height) for one in blocks] for node in NODES}
    history.ledgers = {node: list(blocks) for node in NODES}
    history.troubles = [Trouble(kind="kill", nodes=("v1",), began=4.0, healed=6.0)]
    history.replayed = (HEIGHT, f"root-{HEIGHT}")
    return history


def everywhere(history: History, height: int, **changes: object) -> None:
    """Change a block in the ledgers of all nodes, as if it had been committed that way."""
    for ledger in history.ledgers.values():
        ledger[height - 1] = dataclasses.replace(ledger[height - 1], **changes)  # type: ignore[arg-type]


def moved(history: History) -> None:
    everywhere(history, 7, actions=("a7",))
    everywhere(history, 8, actions=("a8", "b8", "b7"))


def acknowledged_again(history: History) -> None:
    history.acknowledged.append(Acknowledged(action_id="a4", height=5, node="v2", began=8.0, ended=8.1))


def forked_ledger(history: History) -> None:
    history.ledgers["v3"][4] = block(5, block_hash="another")


def forked_follower(history: History) -> None:
    history.follows["v1"][4] = read("v1", 5, 5.0, block_hash="another")


def hole(history: History) -> None:
    for ledger in history.ledgers.values():
        del ledger[11]


def replayed_to_another_root(history: History) -> None:
    history.replayed = (HEIGHT, "another")


def not_replayed(history: History) -> None:
    history.replayed = None


def stuck_for_long(history: History) -> None:
    history.acknowledged = [ack for ack in history.acknowledged if not 6 <= ack.ended < 18]


def stuck_for_ever(history: History) -> None:
    history.acknowledged = [ack for ack in history.acknowledged if ack.ended < 6]


def halted(history: History, kind: str = "starve") -> None:
    history.troubles.append(Trouble(kind=kind, nodes=NODES, began=15.5, healed=HEIGHT + PATIENCE))
    late = Acknowledged(action_id="a20", height=HEIGHT, node="v1", began=20.0, ended=HEIGHT + PATIENCE + 1)
    history.acknowledged.append(late)


def flood(history: History, *, waits_from: int, waits_until: int) -> None:
    """Add a flood in the blocks 3 to 18, and make one light action wait from one height to another."""
    history.troubles = [Trouble(kind="expensive", nodes=NODES, began=2.5, healed=18.5)]
    history.expensive = [f"b{height}" for height in range(3, 19)]
    history.sent[f"a{waits_until}"] = waits_from - 0.5


def refused(history: History) -> None:
    history.acknowledged[5] = dataclasses.replace(history.acknowledged[5], refusal="rule_failed: purses failed")


def used(minutes: int, **by_minute: Callable[[int], float]) -> list[Usage]:
    """Return a gateway's usage for each minute. It is constant except for the resources in `by_minute`."""
    flat = {"memory": 100.0, "disk": 10.0, "descriptors": 50.0}
    return [
        Usage(node="g0", at=60.0 * minute, **flat | {kind: take(minute) for kind, take in by_minute.items()})
        for minute in range(minutes)
    ]


MISTAKES: dict[str, tuple[Callable[[History], object], str]] = {
    "lost": (lambda history: everywhere(history, 7, actions=("a7",)), "LOST"),
    "moved": (moved, "LOST"),
    "acknowledged at two heights": (acknowledged_again, "LOST"),
    "doubled": (lambda history: everywhere(history, 9, actions=("a9", "b9", "a3")), "DOUBLED"),
    "doubled in a block": (lambda history: everywhere(history, 9, actions=("a9", "b9", "a9")), "DOUBLED"),
    "invented": (lambda history: everywhere(history, 9, actions=("a9", "b9", "nobody-sent-this")), "INVENTED"),
    "forked reads": (lambda history: history.reads.append(read("v2", 11, 11.5, block_hash="another")), "FORK"),
    "forked ledger": (forked_ledger, "FORK"),
    "forked follower": (forked_follower, "FORK"),
    "another root": (lambda history: history.reads.append(read("v2", 11, 11.5, state_root="another")), "FORK"),
    "gone back": (lambda history: history.reads.append(read("v2", 9, 15.0)), "BACK"),
    "lower term": (lambda history: history.reads.append(read("v2", 15, 15.5, term=1)), "BACK"),
    "skipped": (lambda history: history.follows["v1"].pop(6), "GAP"),
    "handed out again": (lambda history: history.follows["v1"].insert(6, history.follows["v1"][5]), "GAP"),
    "sent after but ordered before": (lambda history: history.sent.update(a10=15.0), "ORDER"),
    "overtaken": (lambda history: history.signed.update(ada=["a4", "a7", "lost", "b5"]), "OVERTAKEN"),
    "another parent": (lambda history: everywhere(history, 12, parent_hash="hash-9"), "LINK"),
    "hole": (hole, "LINK LOST"),
    "fenced off": (lambda history: everywhere(history, 12, term=1, proposer="v0"), "STALE"),
    "two leaders": (lambda history: everywhere(history, 12, proposer="v1"), "STALE"),
    "after the turns": (lambda history: everywhere(history, 11, proposer="v1", attempt=3), "STALE"),
    "behind": (lambda history: history.ledgers["v3"].pop(), "UNEQUAL"),
    "replayed to another root": (replayed_to_another_root, "REPLAY"),
    "not replayed": (not_replayed, "REPLAY"),
    "stuck for long": (stuck_for_long, "STUCK"),
    "stuck for ever": (stuck_for_ever, "STUCK"),
    "halted": (halted, "HALTED"),
    "delayed": (lambda history: flood(history, waits_from=4, waits_until=19), "DELAYED"),
    "refused": (refused, "REFUSED"),
    "set aside": (lambda history: history.set_aside.append("a5"), "REFUSED"),
    "noted": (lambda history: history.noted.append(("EXIT", "v2")), "EXIT"),
    "leaking": (lambda history: history.usage.extend(used(31, memory=lambda minute: 100 + 2.5 * minute)), "GROWS"),
    "never pruned": (lambda history: history.usage.extend(used(31, disk=lambda minute: 5 + 20 * minute)), "GROWS"),
    "left open": (lambda history: history.usage.extend(used(31, descriptors=lambda minute: 50 + 2 * minute)), "GROWS"),
}
"""Each function that plants a mistake in a valid history, with the checks that must report it."""


def checks_of(history: History) -> set[str]:
    return {violation.check for violation in check_history(history, patience=PATIENCE)}


def test_valid_history_has_no_violations():
    assert check_history(valid_history(), patience=PATIENCE) == []


def test_other_validators_may_propose_after_the_leaders_attempts():
    history = valid_history()
    for height, proposer in ((12, "v1"), (13, "v3"), (14, "v0")):
        everywhere(history, height, proposer=proposer, attempt=3)
    assert check_history(history, patience=PATIENCE) == []


@pytest.mark.parametrize(("plant", "checks"), MISTAKES.values(), ids=MISTAKES)
def test_planted_violation_is_reported(plant, checks):
    history = valid_history()
    plant(history)
    assert checks_of(history) == set(checks.split())


def test_every_check_has_a_planted_violation():
    noted_by_the_runner = {"UNREADY", "SILENT", "TRACE", "ACCUSED", "UNCORRECTED", "UNUSED"}
    assert set().union(*(checks.split() for _, checks in MISTAKES.values())) | noted_by_the_runner == set(CHECKS)


def test_blocks_may_stop_when_starvation_comes_with_another_fault():
    history = valid_history()
    halted(history, "starve+split")
    assert checks_of(history) == set()


def test_one_late_action_during_a_flood_is_tolerated():
    history = valid_history()
    flood(history, waits_from=4, waits_until=11)
    assert checks_of(history) == set()


def test_bounded_growth_and_growth_in_short_runs_are_tolerated():
    history = valid_history()
    history.usage = used(31, memory=lambda minute: 80 + 40 * min(minute, 10) / 10, disk=lambda minute: 5 + minute % 12)
    assert checks_of(history) == set()
    history.usage = used(10, disk=lambda minute: 5 + 60 * minute)
    assert checks_of(history) == set(), "it is too early to tell"


def test_overlapping_reads_may_return_in_any_order():
    history = valid_history()
    history.reads.append(read("v2", 9, 10.15, ended=30.0))  # began before the read of 10 had ended
    assert checks_of(history) == set()


def test_unacknowledged_action_may_be_lost_or_committed():
    history = valid_history()
    history.sent |= {"never": 3.0, "unheard": 3.0}
    everywhere(history, 9, actions=("a9", "b9", "unheard"))
    assert checks_of(history) == set()


def test_recovery_is_not_checked_if_another_fault_interrupts_it():
    history = valid_history()
    stuck_for_long(history)
    history.troubles.append(Trouble(kind="freeze", nodes=("v2",), began=8.0, healed=17.5))
    assert checks_of(history) == set()


def test_recovery_time_is_measured_from_healing():
    history = valid_history()
    assert recovery_seconds(history, history.troubles[0]) == pytest.approx(0.05)


def test_reported_violations_are_capped_per_check():
    history = valid_history()
    for height in range(1, HEIGHT + 1):
        everywhere(history, height, actions=())
    assert len(check_history(history, patience=PATIENCE)) == MAX_REPORTED


def test_all_actions_overtaken_by_one_later_action_are_found():
    places = {"first": 0, "fourth": 1, "second": 2, "third": 3, "fifth": 4}
    assert overtaken_actions(["first", "second", "lost", "third", "fourth", "fifth"], places) == ["second", "third"]
