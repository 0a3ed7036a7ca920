"""Plan rolling updates: select the next validator to replace, or explain why the rollout must wait.

Validators are replaced one at a time, and each must be healthy again before the next is replaced. A change that breaks
nodes therefore stops the rollout after one validator, instead of taking down the quorum.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from agentworld_core.dataclass import dataclass
from agentworld_core.manifests.world_spec import UpdateStrategySpec
from agentworld_core.membership.directory import is_quorum
from agentworld_core.membership.parties import members_by_party, party_of_id
from agentworld_core.messages import Directory

RESTARTED_AT = "agentworld.dev/restarted-at"
"""The annotation that requests a rolling restart of all nodes. Each new value requests another restart."""

MAX_CONCURRENT_ROLLOUTS = 3
"""The maximum number of Worlds that roll out a new default image at the same time."""

_TURN_EXPIRY_MS = 600_000
"""The time after which a World loses its turn (its slot among the concurrent rollouts) unless it renews it.

This frees the turn of a World that was deleted, or that another operator has taken over.
"""

_STUCK_MS = 600_000
"""A rollout that has replaced no pod for this long is stuck."""

PARTY_TURN_MS = 120_000
"""The length of the time slot in which one party of a shared world may replace a validator or rotate its key.

The slots rotate among the parties by wall-clock time, so the parties need no coordination.
"""

_PARTY_START_WINDOW_MS = 30_000
"""A party starts a replacement only within this time from the start of its turn.

Clocks differ by at most 60 s, so the next party has at least 30 s to notice that a validator is down.
"""


@dataclass(frozen=True, kw_only=True)
class RolloutNode:
    """The state of one validator that should be running, as input for planning a rollout.

    - ``outdated``: its pod must be replaced.
    - ``is_leader``: it currently orders actions.
    - ``problem``: why the validator is not fully healthy, according to its own status. Empty if it is healthy.
    - ``votes``: it can vote now, which is possible even with a ``problem``.
    - ``keep_reason``: why its pod must not be deleted. Empty if it may be deleted.
    - ``unconnected_peers``: the names of the validators to which it has no connection.
    """

    name: str
    outdated: bool = False
    is_leader: bool = False
    problem: str = ""
    votes: bool = False
    keep_reason: str = ""
    unconnected_peers: tuple[str, ...] = ()


@dataclass(frozen=True, kw_only=True)
class RolloutStep:
    """The next step of a rollout: either the name of the validator to ``replace``, or a ``wait_reason`` for the user.

    ``held`` is true if the rollout is on hold, as opposed to in progress and waiting for a node. ``until_ms`` is the
    time at which to check again if no event triggers a check sooner.
    """

    replace: str = ""
    wait_reason: str = ""
    held: bool = False
    until_ms: int | None = None


def rollout_hold(strategy: UpdateStrategySpec, *, now_ms: int) -> RolloutStep | None:
    """Return a step that puts the rollout on hold if it is paused or outside its maintenance window, or else None.

    Such a hold applies to all pods, including gateways and observers.
    """
    if strategy.pause:
        return RolloutStep(
            held=True, wait_reason="spec.updateStrategy.pause is true; the rollout continues when you set it to false"
        )
    window = strategy.window
    if window is None:
        return None
    opens_ms = window.next_open_ms(now_ms)
    if opens_ms == now_ms:
        return None
    message = f"spec.updateStrategy.window is closed; the rollout continues at {window.start} UTC"
    return RolloutStep(held=True, wait_reason=message, until_ms=opens_ms)


def validator_rollout_hold(strategy: UpdateStrategySpec, *, now_ms: int) -> RolloutStep | None:
    """Return a step that puts the rollout on hold if validators must not be replaced now, or else None.

    This is the case if the rollout is paused, its maintenance window is closed, or the strategy is ``OnDelete``.
    """
    held = rollout_hold(strategy, now_ms=now_ms)
    if held is None and strategy.type == "OnDelete":
        message = "spec.updateStrategy.type is OnDelete; each validator is replaced when you delete its pod"
        return RolloutStep(held=True, wait_reason=message)
    return held


def next_step(
    nodes: Sequence[RolloutNode], strategy: UpdateStrategySpec, *, now_ms: int, followers: str = ""
) -> RolloutStep | None:
    """Return the next step of a rollout, or None if no validator is outdated.

    ``followers`` is a message that names the gateways or observers that are being replaced, or empty if there are none.
    Healthy validators wait for them, so that a broken change fails on nodes that have no vote.
    """
    outdated = [node for node in nodes if node.outdated]
    if not outdated:
        return None
    if held := validator_rollout_hold(strategy, now_ms=now_ms):
        return held
    # Every updated validator must be healthy first. If one does not recover, the next one would not recover either.
    for node in nodes:
        if node.problem and not node.outdated:
            return RolloutStep(wait_reason=f"{node.name} {node.problem}")
    candidate, *others = sorted(outdated, key=_replacement_order)
    if candidate.keep_reason:
        return RolloutStep(wait_reason=f"{candidate.name} {candidate.keep_reason}")
    for node in others:
        if _blocks_replacement(node, candidate):
            return RolloutStep(wait_reason=f"{node.name} {node.problem}")
    # Only a healthy candidate also waits for the followers and for missing connections.
    if not candidate.problem:
        wait_reason = followers or _describe_missing_connection(nodes, candidate)
        if wait_reason:
            return RolloutStep(wait_reason=wait_reason)
    return RolloutStep(replace=candidate.name)


def _replacement_order(node: RolloutNode) -> tuple[bool, bool, bool, bool]:
    """Return the sort key that decides which outdated validator is replaced first.

    Validators whose pods must be kept come after all others. Unhealthy and non-voting validators go first, because
    restarting them costs the least. The leader goes last, so that the lease moves only once.
    """
    is_healthy = not node.problem
    return bool(node.keep_reason), is_healthy, node.votes, node.is_leader


def _blocks_replacement(node: RolloutNode, candidate: RolloutNode) -> bool:
    """Return whether ``candidate`` must not be replaced because another validator, ``node``, is in a worse state."""
    if not node.problem:
        return False
    if not candidate.problem:
        return True
    return candidate.votes and not node.votes


def wait_for_other_parties(
    directory: Directory, member_id: str, *, present: Collection[str], now_ms: int
) -> RolloutStep | None:
    """Return a waiting step if a validator of a shared world must not be replaced now, and None if it may be.

    The validator waits while other members are down and the quorum depends on it. It also waits for its party's time
    slot, because the parties take turns by the wall clock. ``present`` holds the ids of the members that can vote. A
    validator that cannot vote never waits.
    """
    party_order, members = list(members_by_party(directory)), [member.member_id for member in directory.members]
    if not party_order or member_id not in present or member_id not in members:
        return None
    absent = [name for name in members if name not in present]
    # If no member is down, proceed even if the quorum needs all of them, as with three parties. Waiting would not help,
    # and the world only pauses briefly for each replacement.
    if absent and not is_quorum(directory, [name for name in present if name != member_id]):
        message = f"the quorum needs {member_id} while other validators are unavailable: {', '.join(absent)}"
        return RolloutStep(wait_reason=message)
    turn_ms = next_party_turn_ms(party_order, party_of_id(member_id), now_ms=now_ms)
    if turn_ms == now_ms:
        return None
    message = (
        f"the parties take turns replacing validators, and party {party_of_id(member_id)} has its turn every"
        f" {PARTY_TURN_MS * len(party_order) // 60_000} minutes"
    )
    return RolloutStep(wait_reason=message, until_ms=turn_ms)


def next_party_turn_ms(party_order: Sequence[str], party: str, *, now_ms: int) -> int:
    """Return the Unix time at which a party's next time slot begins, or ``now_ms`` if it has just begun."""
    cycle_ms = PARTY_TURN_MS * len(party_order)
    since_turn_start_ms = (now_ms - PARTY_TURN_MS * party_order.index(party)) % cycle_ms
    return now_ms if since_turn_start_ms < _PARTY_START_WINDOW_MS else now_ms - since_turn_start_ms + cycle_ms


def _describe_missing_connection(nodes: Sequence[RolloutNode], candidate: RolloutNode) -> str:
    """Return a message that names validators that are not connected directly, or an empty string if there are none.

    Connections of ``candidate`` itself are ignored. Two unconnected validators might reach each other only through the
    candidate, so replacing it could halt the world. This happens after restarts, because DNS names may resolve to the
    old pods for half a minute.
    """
    for node in nodes:
        unconnected = [name for name in node.unconnected_peers if candidate.name not in (node.name, name)]
        if unconnected:
            return f"{node.name} is not yet connected to {', '.join(unconnected)}"
    return ""


@dataclass(kw_only=True)
class _Turn:
    """The progress of a World that holds a turn: one of the limited slots for rolling out a new default image.

    ``seen_ms`` is when the turn was last renewed. ``progress_ms`` is when the list of ``outdated`` pods last changed.
    ``image_failed_ms`` is when a pod with the new image was last seen failing.
    """

    seen_ms: int
    progress_ms: int
    outdated: tuple[str, ...] = ()
    image_failed_ms: int | None = None

    def is_stuck(self, now_ms: int) -> bool:
        return now_ms - self.progress_ms >= _STUCK_MS

    def is_released(self, now_ms: int) -> bool:
        """Return whether this rollout has stopped counting toward the limit on concurrent rollouts.

        This is the case if it has made no progress for ten minutes, and no pod has failed with the new image in that
        time.
        """
        # A failure is remembered for a while, because a pod that is being restarted briefly shows no error.
        image_fails = self.image_failed_ms is not None and now_ms - self.image_failed_ms < _STUCK_MS
        return self.is_stuck(now_ms) and not image_fails


class RolloutTurns:
    """Limits how many Worlds roll out a new default image at the same time. Worlds are named ``namespace/name``.

    Each of the limited slots is called a turn, and a World must hold one to replace pods. A stuck rollout counts toward
    the limit only if its pods fail with the new image. That keeps a broken image from reaching every World, while a
    quota or a missing machine in one World does not block the others. Turns are kept in memory only.
    """

    def __init__(self) -> None:
        self._taken: dict[str, _Turn] = {}

    @property
    def taken(self) -> list[str]:
        """The sorted names of the Worlds that hold a turn (a rollout slot)."""
        return sorted(self._taken)

    def has(self, world: str) -> bool:
        """Return whether the World holds a turn (a rollout slot)."""
        return world in self._taken

    def take(self, world: str, *, now_ms: int) -> bool:
        """Acquire or renew a turn (a rollout slot) for the World, and return whether it holds one.

        Turns that have not been renewed for ten minutes are dropped first.
        """
        self._taken = {name: turn for name, turn in self._taken.items() if now_ms - turn.seen_ms < _TURN_EXPIRY_MS}
        if world not in self._taken and len(self.ahead_of(world, now_ms=now_ms)) >= MAX_CONCURRENT_ROLLOUTS:
            return False
        self._taken.setdefault(world, _Turn(seen_ms=now_ms, progress_ms=now_ms)).seen_ms = now_ms
        return True

    def ahead_of(self, world: str, *, now_ms: int) -> list[str]:
        """Return the Worlds whose rollouts count toward the limit when ``world`` requests a turn.

        All stuck rollouts in another namespace count as one. They may have a common cause there, such as a missing pull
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
        """Return whether the World holds a turn and has not replaced a pod for ten minutes."""
        return world in self._taken and self._taken[world].is_stuck(now_ms)

    def observe(self, world: str, *, outdated: tuple[str, ...], image_fails: bool, now_ms: int) -> None:
        """Record the progress of a World's rollout: which pods are outdated, and whether the new image fails.

        Does nothing if the World holds no turn (rollout slot).
        """
        turn = self._taken.get(world)
        if turn is None:
            return
        if outdated != turn.outdated:
            turn.outdated, turn.progress_ms = outdated, now_ms
        if image_fails:
            # The turn must not expire, even if the failing pod was the last one to replace.
            turn.image_failed_ms = turn.seen_ms = now_ms

    def resume(self, world: str, *, now_ms: int) -> bool:
        """Acquire or renew the World's turn (rollout slot), and return whether it may replace a validator now.

        Unlike ``take``, this makes a World compete for a new turn if its rollout was stuck and had stopped counting
        toward the limit. Other Worlds may have filled its slot in the meantime.
        """
        if world in self._taken and self._taken[world].is_released(now_ms):
            self.end(world)
        return self.take(world, now_ms=now_ms)

    def end(self, world: str) -> None:
        """Give up the World's turn (rollout slot), if it holds one."""
        self._taken.pop(world, None)
