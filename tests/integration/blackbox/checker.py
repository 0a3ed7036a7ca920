"""Check a recorded history for violations of safety and liveness.

A correct history is consistent with a single ledger that contains every acknowledged action exactly once. The checker
reads only the history, and knows nothing about how nodes reach consensus.
"""

from __future__ import annotations

import bisect
import itertools
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from agentworld_core.consensus.schedule import LEADER_ATTEMPTS
from tests.integration.blackbox.history import Block, History, Read, Trouble, Usage

CHECKS = {
    "LOST": "an action that was acknowledged is not in the ledger, or not where the receipt said",
    "DOUBLED": "an action is in the ledger twice",
    "INVENTED": "an action is in the ledger that nobody sent",
    "ORDER": "an action was sent after another was acknowledged, and is in an earlier block or the same",
    "OVERTAKEN": "an action is in the ledger behind one that the same agent signed later",
    "FORK": "two blocks of one height were shown",
    "BACK": "a node showed a head that is lower, or of a lower term, than one it had shown before",
    "GAP": "a follower was handed blocks that do not follow each other",
    "LINK": "a block does not follow its parent",
    "STALE": "a block has a lower term than its parent, or a term two holders, or one who writes after turns began",
    "UNEQUAL": "nodes have different ledgers in the end",
    "REPLAY": "replay from outside gives another head",
    "STUCK": "no action was acknowledged in time after all was healed",
    "HALTED": "no block came for half of --patience during expensive actions, a failing beat or CPU starvation",
    "DELAYED": "light actions waited behind another client's expensive actions",
    "REFUSED": "a correct action was refused or set aside",
    "UNCORRECTED": "corrected rules were not committed in time while the beat failed, or beats did not resume",
    "UNREADY": "a node was not ready in time after all was healed",
    "SILENT": "a node without room for data did not say so",
    "EXIT": "a node ended that nobody had told to, or did not end well that was told to",
    "TRACE": "a node's log holds an error that nobody expected",
    "ACCUSED": "an honest validator is accused of having voted twice",
    "UNUSED": "no result arrived on one of the two routes for submissions",
    "GROWS": "a gateway that keeps a window of the blocks takes ever more memory, disk or descriptors",
}
MIN_GROWTH_CHECK_SECONDS = 900.0
"""Minimum duration for the growth check. In a shorter run, caches and retention windows are still filling up."""
ALLOWED_GROWTH = {"memory": 16, "disk": 176, "descriptors": 16}
"""Allowed growth of the peak usage from the first half of a run to the second, on top of 10% (MiB, or descriptors).

The block log is pruned in segments of 16 MiB, each of which releases blobs of twice that size. Deleted small blobs
leave the disk only when their pack of 128 MiB is full. Disk usage therefore levels off only in a run that writes
several times the allowed growth.
"""
# These faults leave all nodes running and connected, so the world must keep committing blocks while they last.
OVERLOAD_KINDS = ("expensive", "beat", "starve")
# A light action should be in one of the next three blocks. Two more are allowed because the runner sees blocks late.
MAX_BLOCKS_WAITED = 5
MAX_REPORTED = 5
"""Maximum number of violations reported per check. A single bug can cause thousands."""


@dataclass(frozen=True)
class Violation:
    """A failed check (a key of CHECKS), with a description of where it failed."""

    check: str
    detail: str

    def __str__(self) -> str:
        return f"{self.check}: {self.detail} ({CHECKS[self.check]})"


def check_history(history: History, *, patience: float) -> list[Violation]:
    """Return the violations in a history, at most MAX_REPORTED for each check.

    ``patience`` is the time in seconds that the world may take to acknowledge an action after a fault has been healed.
    """
    ledger = max(history.ledgers.values(), key=len, default=[])
    reported: list[Violation] = []
    checks = (
        _actions(history, ledger),
        _order(history),
        _overtaken(history, ledger),
        _forks(history),
        _backwards(history.reads),
        _gaps(history.follows),
        _chain(ledger),
        _equal(history.ledgers),
        _replay(history, ledger),
        _stuck(history, patience),
        _halted(history, max_gap=patience / 2),
        _delayed(history, ledger),
        _refused(history),
        _growing(history.usage),
        (Violation(check, detail) for check, detail in history.noted),
    )
    for violations in checks:
        by_kind: dict[str, int] = {}
        for violation in violations:
            by_kind[violation.check] = by_kind.get(violation.check, 0) + 1
            if by_kind[violation.check] <= MAX_REPORTED:
                reported.append(violation)
    return reported


def _actions(history: History, ledger: Sequence[Block]) -> Iterator[Violation]:
    places: dict[str, int] = {}
    for block in ledger:
        for action_id in block.actions:
            if action_id in places:
                yield Violation("DOUBLED", f"{action_id} at heights {places[action_id]} and {block.height}")
            elif action_id not in history.sent:
                yield Violation("INVENTED", f"{action_id} at height {block.height}")
            places.setdefault(action_id, block.height)
    for ack in history.acknowledged:
        place = places.get(ack.action_id)
        if place != ack.height:
            where = "nowhere" if place is None else f"at height {place}"
            yield Violation("LOST", f"{ack.action_id}, of height {ack.height} as {ack.node} said, is {where}")


def _order(history: History) -> Iterator[Violation]:
    """Check real-time order: an action that is first sent after another was acknowledged must be in a later block."""
    acks = sorted(history.acknowledged, key=lambda ack: ack.ended)
    ends = [ack.ended for ack in acks]
    highest = list(itertools.accumulate((ack.height for ack in acks), max))
    for ack in acks:
        before = bisect.bisect_left(ends, history.sent.get(ack.action_id, float("-inf")))
        if before and highest[before - 1] >= ack.height:
            yield Violation("ORDER", f"{ack.action_id} is in {ack.height}, sent after {highest[before - 1]} was seen")


def overtaken_actions(signed: Sequence[str], places: Mapping[str, int]) -> list[str]:
    """Return the actions of an agent that are positioned in the ledger after an action that it signed later."""
    committed = [action_id for action_id in signed if action_id in places]
    earliest = list(itertools.accumulate([places[action_id] for action_id in reversed(committed)], min))[::-1]
    return [action_id for action_id, first in zip(committed, earliest, strict=True) if first < places[action_id]]


def _overtaken(history: History, ledger: Sequence[Block]) -> Iterator[Violation]:
    places = {action_id: place for place, action_id in enumerate(one for block in ledger for one in block.actions)}
    for agent, signed in history.signed.items():
        for before, after in itertools.pairwise([one for one in signed if one in places]):
            if places[after] < places[before]:
                yield Violation("OVERTAKEN", f"{before} of {agent} stands behind {after}")


def _forks(history: History) -> Iterator[Violation]:
    shown: dict[int, tuple[str, str, str]] = {}
    reads = itertools.chain(history.reads, *history.follows.values())
    seen: list[tuple[str, Read | Block]] = [(read.node, read) for read in reads if read.height]
    seen += [(node, block) for node, ledger in history.ledgers.items() for block in ledger]
    for node, item in seen:
        first = shown.setdefault(item.height, (item.block_hash, item.state_root, node))
        if first[:2] != (item.block_hash, item.state_root):
            detail = f"{first[0][:12]} at {first[2]}, {item.block_hash[:12]} at {node}"
            yield Violation("FORK", f"height {item.height}: {detail}")


def _backwards(reads: Sequence[Read]) -> Iterator[Violation]:
    """Check monotonic reads: the height and term of a node never decrease between reads that do not overlap."""
    for node in sorted({read.node for read in reads}):
        own = [read for read in reads if read.node == node]
        ended = sorted(own, key=lambda read: read.ended)
        ends = [read.ended for read in ended]
        highest = list(itertools.accumulate(((read.height, read.term) for read in ended), _elementwise_max))
        for read in own:
            before = bisect.bisect_left(ends, read.began)
            if before and (read.height < highest[before - 1][0] or read.term < highest[before - 1][1]):
                height, term = highest[before - 1]
                yield Violation("BACK", f"{node}: {read.height} of term {read.term} after {height} of term {term}")


def _elementwise_max(one: tuple[int, int], other: tuple[int, int]) -> tuple[int, int]:
    return max(one[0], other[0]), max(one[1], other[1])


def _gaps(follows: Mapping[str, Sequence[Read]]) -> Iterator[Violation]:
    for node, blocks in follows.items():
        for before, after in itertools.pairwise(blocks):
            if after.height != before.height + 1:
                yield Violation("GAP", f"{node} handed out {after.height} after {before.height}")


def _chain(ledger: Sequence[Block]) -> Iterator[Violation]:
    holders: dict[int, str] = {}
    for height, block in enumerate(ledger, 1):
        if block.height != height:
            yield Violation("LINK", f"height {block.height} stands in the place of {height}")
        if block.attempt < LEADER_ATTEMPTS and holders.setdefault(block.term, block.proposer) != block.proposer:
            yield Violation("STALE", f"height {height}: {block.proposer} in the term of {holders[block.term]}")
    for parent, block in itertools.pairwise(ledger):
        if block.parent_hash != parent.block_hash:
            yield Violation("LINK", f"height {block.height} names another parent")
        if block.term < parent.term:
            yield Violation("STALE", f"height {block.height}: term {block.term} after {parent.term}")
        if block.term == parent.term and block.attempt < LEADER_ATTEMPTS <= parent.attempt:
            yield Violation("STALE", f"height {block.height}: {block.proposer} after others had proposed in its term")


def _equal(ledgers: Mapping[str, Sequence[Block]]) -> Iterator[Violation]:
    tips = {node: ledger[-1] if ledger else None for node, ledger in ledgers.items()}
    if len(set(tips.values())) > 1:
        said = (f"{node} at {tip.height} {tip.state_root[:12]}" for node, tip in tips.items() if tip is not None)
        yield Violation("UNEQUAL", ", ".join(said))


def _replay(history: History, ledger: Sequence[Block]) -> Iterator[Violation]:
    if history.replayed is None:
        yield Violation("REPLAY", "it was not done")
    elif not ledger or history.replayed != (ledger[-1].height, ledger[-1].state_root):
        yield Violation("REPLAY", f"it gives height {history.replayed[0]} and root {history.replayed[1][:12]}")


def _stuck(history: History, patience: float) -> Iterator[Violation]:
    for trouble in history.troubles:
        took = recovery_seconds(history, trouble)
        interrupted = any(
            trouble.healed < other.began < trouble.healed + (took or patience) for other in history.troubles
        )
        if not interrupted and (took is None or took > patience):
            when = "never" if took is None else f"after {took:.1f} s"
            yield Violation("STUCK", f"{trouble.kind} of {', '.join(trouble.nodes)}: healed, and {when} an action")


def _halted(history: History, *, max_gap: float) -> Iterator[Violation]:
    for trouble in history.troubles:
        if trouble.kind in OVERLOAD_KINDS and (gap := longest_block_gap(history, trouble)) > max_gap:
            yield Violation("HALTED", f"{trouble.kind} of {', '.join(trouble.nodes)}: no block for {gap:.1f} s")


def _delayed(history: History, ledger: Sequence[Block]) -> Iterator[Violation]:
    """Report a flood if most of its blocks were committed while a light action waited for too long.

    A single late action proves nothing: its node may have stalled on a busy machine. A mempool that serves actions in
    order of arrival, however, keeps the light clients waiting during almost all of the flood.
    """
    expensive = set(history.expensive)
    seen = _first_seen(history)
    for trouble in history.troubles:
        if trouble.kind != "expensive":
            continue
        flood_heights = [
            block.height
            for block in ledger
            if trouble.began <= seen.get(block.height, -1) <= trouble.healed and expensive.intersection(block.actions)
        ]
        unfair_heights: set[int] = set()
        for ack in history.acknowledged:
            sent = history.sent.get(ack.action_id, ack.began)
            waited_for = [height for height in flood_heights if sent < seen[height] and height < ack.height]
            if len(waited_for) > MAX_BLOCKS_WAITED:
                unfair_heights.update(waited_for)
        if 2 * len(unfair_heights) > len(flood_heights):
            yield Violation("DELAYED", f"by {len(unfair_heights)} of the {len(flood_heights)} blocks of a flood")


def _refused(history: History) -> Iterator[Violation]:
    for ack in history.acknowledged:
        if ack.refusal:
            yield Violation("REFUSED", f"{ack.action_id} at height {ack.height}: {ack.refusal}")
    for action_id in history.set_aside:
        yield Violation("REFUSED", f"{action_id} was set aside")


def _first_seen(history: History) -> dict[int, float]:
    """Return, for each height, the time at which a client first saw it."""
    seen: dict[int, float] = {}
    for item in itertools.chain(history.acknowledged, history.reads, *history.follows.values()):
        seen[item.height] = min(item.ended, seen.get(item.height, item.ended))
    return seen


def longest_block_gap(history: History, trouble: Trouble) -> float:
    """Return the longest time during a fault in which no client saw a new block, in seconds."""
    times = sorted(at for at in _first_seen(history).values() if trouble.began < at < trouble.healed)
    return max(later - earlier for earlier, later in itertools.pairwise([trouble.began, *times, trouble.healed]))


def _growing(usage: Sequence[Usage]) -> Iterator[Violation]:
    """Check for leaks by comparing each node's peak usage in the two halves of a run.

    Both halves include full retention windows and restarts, so their peaks should be similar.
    """
    for node in sorted({item.node for item in usage}):
        own = [item for item in usage if item.node == node]
        began, ended = own[0].at, own[-1].at
        if ended - began < MIN_GROWTH_CHECK_SECONDS:
            continue
        for kind, allowed in ALLOWED_GROWTH.items():
            halves: tuple[list[float], list[float]] = ([], [])
            for item in own:
                halves[item.at > (began + ended) / 2].append(getattr(item, kind))
            first, second = map(max, halves)
            if second > 1.1 * first + allowed:
                yield Violation("GROWS", f"{node}: {kind} of {first:.0f} at most, and later of {second:.0f}")


def recovery_seconds(history: History, trouble: Trouble) -> float | None:
    """Return the seconds from the healing of a fault to the next acknowledgment, or None if there was none."""
    ends = [ack.ended for ack in history.acknowledged if ack.ended > trouble.healed]
    return min(ends) - trouble.healed if ends else None
