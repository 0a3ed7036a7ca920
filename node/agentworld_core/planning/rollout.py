"""Roll of a change: which validator is replaced next, or what that waits for.

One at a time, so that a change that no node bears costs one validator and never the quorum.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from agentworld_core.dataclass import dataclass
from agentworld_core.manifests.world_spec import UpdateStrategySpec
from agentworld_core.membership.directory import is_quorum
from agentworld_core.membership.parties import members_by_party, party_of_id
from agentworld_core.messages import Directory

RESTARTED_AT = "agentworld.dev/restarted-at"
"""The annotation by which a person asks that all nodes start again; any other value asks once more."""

TURNS = 3
"""How many Worlds are rolled at a time for something that none of them asked for."""

_TURN_MS = 600_000
"""After this time without a word a turn is over: the World is gone, or somebody else looks after it."""

_STUCK_MS = 600_000
"""A rollout that has replaced no pod for this long is stuck."""

PARTY_TURN_MS = 120_000
_TO_BEGIN_MS = 30_000
"""Each party of a shared world has a turn by the clock, and begins only early in it. Clocks differ by 60 s at most, so
the next party has 30 s to see that a validator is away."""


@dataclass(frozen=True, kw_only=True)
class RollNode:
    """A validator that should run.

    ``lacks`` says what it lacks to do its part, by its own account; with ``votes`` it can vote all the same. ``keep``
    says why its pod has to stay, and ``strangers`` are those with which it has no connection.
    """

    name: str
    outdated: bool = False
    writes: bool = False
    lacks: str = ""
    votes: bool = False
    keep: str = ""
    strangers: tuple[str, ...] = ()


@dataclass(frozen=True, kw_only=True)
class RollStep:
    """The validator to replace now, or in words what the roll waits for.

    ``held`` says that nothing moves for now, and ``until_ms`` when to look again, where nothing else tells.
    """

    replace: str = ""
    waits: str = ""
    held: bool = False
    until_ms: int | None = None


def hold_of(strategy: UpdateStrategySpec, *, now_ms: int) -> RollStep | None:
    """Returns what keeps every pod as it is for now, None when nothing does."""
    if strategy.pause:
        return RollStep(held=True, waits="spec.updateStrategy.pause is set; they are replaced once it is false")
    window = strategy.window
    opens_ms = now_ms if window is None else window.next_open_ms(now_ms)
    if window is None or opens_ms == now_ms:
        return None
    says = f"spec.updateStrategy.window is closed; they are replaced from {window.start} UTC on"
    return RollStep(held=True, waits=says, until_ms=opens_ms)


def validators_wait(strategy: UpdateStrategySpec, *, now_ms: int) -> RollStep | None:
    """Returns what keeps the validators as they are, if not all pods; None when nothing does."""
    held = hold_of(strategy, now_ms=now_ms)
    if held is None and strategy.type == "OnDelete":
        says = "spec.updateStrategy.type is OnDelete; each is replaced when you delete its pod"
        return RollStep(held=True, waits=says)
    return held


def next_step(
    nodes: Sequence[RollNode], strategy: UpdateStrategySpec, *, now_ms: int, followers: str = ""
) -> RollStep | None:
    """Returns the next step of a roll, None when no validator is outdated.

    ``followers`` says which nodes without a vote are being replaced. They go first: a change that they cannot bear
    costs no vote.
    """
    outdated = [node for node in nodes if node.outdated]
    if not outdated:
        return None
    if held := validators_wait(strategy, now_ms=now_ms):
        return held
    # The one before has to be back; where it never comes back, the next would not either.
    for node in nodes:
        if node.lacks and not node.outdated:
            return RollStep(waits=f"{node.name} {node.lacks}")
    # Who does not vote has nothing to lose. The writer comes last, so that the lease moves once.
    first, *others = sorted(outdated, key=lambda node: (bool(node.keep), not node.lacks, node.votes, node.writes))
    if first.keep:
        return RollStep(waits=f"{first.name} {first.keep}")
    for node in others:
        if node.lacks and (not first.lacks or (first.votes and not node.votes)):
            return RollStep(waits=f"{node.name} {node.lacks}")
    waits = "" if first.lacks else followers or _who_has_not_met(nodes, first)
    return RollStep(waits=waits) if waits else RollStep(replace=first.name)


def wait_for_others(directory: Directory, member_id: str, *, present: Collection[str], now_ms: int) -> RollStep | None:
    """Returns what a validator of a shared world waits for before it is replaced, None when it may go now.

    ``present`` are the members that can vote. One that cannot has nothing to lose.
    """
    order, members = list(members_by_party(directory)), [member.member_id for member in directory.members]
    if not order or member_id not in present or member_id not in members:
        return None
    away = [name for name in members if name not in present]
    # Where all are needed, as among three parties, the world pauses for each; then at least not for long.
    if away and not is_quorum(directory, [name for name in present if name != member_id]):
        return RollStep(waits=f"the quorum needs {member_id} while others are away: {', '.join(away)}")
    round_ms = PARTY_TURN_MS * len(order)
    since_ms = (now_ms - PARTY_TURN_MS * order.index(party_of_id(member_id))) % round_ms
    if since_ms < _TO_BEGIN_MS:
        return None
    says = f"parties take turns, and that of {party_of_id(member_id)} comes every {round_ms // 60_000} minutes"
    return RollStep(waits=says, until_ms=now_ms - since_ms + round_ms)


def _who_has_not_met(nodes: Sequence[RollNode], first: RollNode) -> str:
    """Returns who would hear of each other only through the one that is to go; the world would stand still then.

    Names may lead to the pods of before for half a minute, so two that have just begun do not find each other at once.
    """
    for node in nodes:
        apart = [name for name in node.strangers if first.name not in (node.name, name)]
        if apart:
            return f"{node.name} has yet to meet {', '.join(apart)}"
    return ""


@dataclass(kw_only=True)
class _Turn:
    """The turn of one World. ``outdated`` has not changed since ``progress_ms``."""

    seen_ms: int
    progress_ms: int
    outdated: tuple[str, ...] = ()
    image_failed_ms: int | None = None

    def is_stuck(self, now_ms: int) -> bool:
        return now_ms - self.progress_ms >= _STUCK_MS

    def is_released(self, now_ms: int) -> bool:
        # A failure is remembered for a while, because a pod that is being tried again shows none for a moment.
        image_fails = self.image_failed_ms is not None and now_ms - self.image_failed_ms < _STUCK_MS
        return self.is_stuck(now_ms) and not image_fails


class Turns:
    """Limits how many Worlds, named ``namespace/name``, roll to a new default image at the same time.

    A stuck rollout counts towards the limit only if pods with the new image fail in it. That keeps a broken image from
    reaching every World, while a quota or a missing machine holds up no other World. The turns are kept in memory only.
    """

    def __init__(self) -> None:
        self._taken: dict[str, _Turn] = {}

    @property
    def taken(self) -> list[str]:
        """The Worlds whose turn it is."""
        return sorted(self._taken)

    def has(self, world: str) -> bool:
        """True while it is the turn of a World."""
        return world in self._taken

    def take(self, world: str, *, now_ms: int) -> bool:
        """Gives a World its turn, or goes on with it; False while it is that of others."""
        self._taken = {name: turn for name, turn in self._taken.items() if now_ms - turn.seen_ms < _TURN_MS}
        if world not in self._taken and len(self.ahead_of(world, now_ms=now_ms)) >= TURNS:
            return False
        self._taken.setdefault(world, _Turn(seen_ms=now_ms, progress_ms=now_ms)).seen_ms = now_ms
        return True

    def ahead_of(self, world: str, *, now_ms: int) -> list[str]:
        """Return the rollouts that count towards the limit for a World that asks for a turn.

        The stuck rollouts of another namespace count as one. They may share a cause there, such as a missing pull
        secret, and one tenant must not block the others.
        """
        counted, stuck_namespaces = [], set()
        for name in self.taken:
            turn, namespace = self._taken[name], name.partition("/")[0]
            if turn.is_released(now_ms):
                continue
            if turn.is_stuck(now_ms) and namespace != world.partition("/")[0]:
                if namespace in stuck_namespaces:
                    continue
                stuck_namespaces.add(namespace)
            counted.append(name)
        return counted

    def is_stuck(self, world: str, *, now_ms: int) -> bool:
        """Return whether a World has a turn and has replaced no pod for a long time."""
        return world in self._taken and self._taken[world].is_stuck(now_ms)

    def observe(self, world: str, *, outdated: tuple[str, ...], image_fails: bool, now_ms: int) -> None:
        """Record the state of a World's rollout, if it has a turn."""
        turn = self._taken.get(world)
        if turn is None:
            return
        if outdated != turn.outdated:
            turn.outdated, turn.progress_ms = outdated, now_ms
        if image_fails:
            # The turn must not expire, even if the failing pod was the last one to replace.
            turn.image_failed_ms = turn.seen_ms = now_ms

    def resume(self, world: str, *, now_ms: int) -> bool:
        """Return whether a World may replace a validator now. If its turn was released, it needs a new one."""
        if world in self._taken and self._taken[world].is_released(now_ms):
            self.end(world)
        return self.take(world, now_ms=now_ms)

    def end(self, world: str) -> None:
        """Ends the turn of a World, if it has one."""
        self._taken.pop(world, None)
