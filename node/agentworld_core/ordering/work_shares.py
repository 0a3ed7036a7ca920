"""Share the time of a node between agents by the work that they cause.

Work is measured in fuel. A call with all its fuel takes about as long as the commit of a small block, so a fair order
is not enough: an action that arrives while such calls run must wait for them. The node therefore has to be idle for
most of the time.

The work of a call above ``FREE_WORK`` is a debt, which the agent repays while it has nothing waiting. An agent with a
large debt is *heavy*. An agent is *light* if it would not be heavy even if it repaid half as fast. The gap between the
two keeps equally busy agents from holding each other back. While a light agent is active, all heavy agents share one
short *turn*, which is followed by a *rest*. Otherwise nothing is held back. Only a player can be heavy.

Every validator keeps these accounts from the blocks that it has executed, so a new leader continues where the old one
stopped, and a follower expects no block during a rest. The accounts need not agree, and never change a result.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Container, Iterable, Iterator, Sequence

from agentworld_core.bounded_dict import BoundedDict
from agentworld_core.dataclass import dataclass

FREE_WORK = 1_000_000
"""A call with up to this much work is cheap. The rate limits and the mempool's round-robin share such calls."""
WORK_PER_MS = 1_000_000
"""Converts a measured time to work."""
REPAID_PER_MS = 10_000
HEAVY_DEBT = 20_000_000
MAX_DEBT = 300_000_000
"""More than the fuel of a block, so that an agent gains nothing by sending its calls in bursts."""
ACTIVE_MS = 15_000
"""An agent is active for this long after a call."""
TURN_WORK = 20_000_000
TURN_WORK_PER_AGENT = 2_000_000
"""The work that an agent could repay during the shortest rest. A turn has at least this much for each heavy agent.

With a fixed turn, one light agent would reduce a world of hundreds of busy agents to a few calls in each block.
"""
REST_FACTOR = 4
"""A rest is this many times as long as the turn before it."""
MIN_BLOCK_REST_MS = 200
"""With a shorter rest between blocks, the action of a light agent would often wait for the default block interval."""
MAX_REST_MS = 1000
"""Well below the propose timeout, because a validator that has restarted knows of no rest."""
CROWD = 8
"""With more heavy agents, the rest shrinks in proportion. One visitor must not slow down a whole busy simulation."""
MAX_AGENTS = 4096


@dataclass(slots=True)
class _Account:
    """The recent work of an agent. ``slow_debt`` is repaid half as fast as ``debt``."""

    updated_ms: int
    debt: int = 0
    slow_debt: int = 0
    expected_work: int = 0
    is_waiting: bool = False

    def repay_until(self, now_ms: int) -> None:
        repaid = max(0, now_ms - self.updated_ms) * REPAID_PER_MS
        self.debt, self.slow_debt = max(0, self.debt - repaid), max(0, self.slow_debt - repaid // 2)
        self.updated_ms = max(self.updated_ms, now_ms)

    def charge(self, work: int) -> None:
        # A cheap call lowers the debt. An agent that always has cheap calls waiting would otherwise stay heavy forever.
        self.debt = min(max(0, self.debt + work - FREE_WORK), MAX_DEBT)
        self.slow_debt = min(max(0, self.slow_debt + work - FREE_WORK), MAX_DEBT)
        # The estimate falls slowly, or one cheap call would let a block of expensive ones into the next turn.
        self.expected_work = max(work, self.expected_work * 7 // 8)


class WorkShares:
    """The accounts of the agents that have made expensive calls, and the end of the heavy agents' rest."""

    def __init__(self, *, min_rest_ms: int = 0, is_player: Callable[[str], bool] = lambda _agent_id: True):
        self._is_player = is_player
        self.rest_until_ms = 0
        self._min_rest_ms = min_rest_ms
        self._accounts: BoundedDict[str, _Account] = BoundedDict(max_size=MAX_AGENTS)
        self._active_at_ms: OrderedDict[str, int] = OrderedDict()
        self.queue: BoundedDict[str, None] = BoundedDict(max_size=MAX_AGENTS)
        """The heavy agents that have calls waiting, in the order in which they are served."""

    def note_waiting(self, agent_id: str, now_ms: int) -> None:
        """Record that a call has arrived from an agent that had none waiting."""
        if (account := self._accounts.get(agent_id)) is not None:
            account.repay_until(now_ms)
            account.is_waiting = True
            self._requeue(agent_id, account)

    def note_active(self, agent_ids: Iterable[str], now_ms: int) -> None:
        """Record that these agents have just been served."""
        active = self._active_at_ms
        for agent_id in agent_ids:
            active[agent_id] = now_ms
            active.move_to_end(agent_id)
        while len(active) > MAX_AGENTS:
            active.popitem(last=False)

    def charge(
        self, calls: Sequence[tuple[str, int]], now_ms: int, *, took_ms: int, waiting: Container[str] = ()
    ) -> None:
        """Charge calls that together took ``took_ms``, and start a rest for the part that heavy agents have caused.

        Each call is an agent and its work. ``waiting`` has the agents that have further calls waiting.
        """
        heavy_work = 0
        for agent_id, work in calls:
            if work > FREE_WORK or agent_id in self._accounts:
                account = self._charge_agent(agent_id, work, now_ms=now_ms, is_waiting=agent_id in waiting)
                if work > FREE_WORK and self._is_heavy(agent_id, account):
                    heavy_work += work
        # A rest is never extended, or a stream of agents that are just becoming heavy could starve the others.
        if heavy_work and now_ms >= self.rest_until_ms:
            rest_ms = REST_FACTOR * took_ms * heavy_work // sum(work for _, work in calls)
            rest_ms = min(max(rest_ms, self._min_rest_ms), MAX_REST_MS)
            self.rest_until_ms = now_ms + rest_ms * CROWD // max(CROWD, len(self.queue))

    def active_agents(self, now_ms: int) -> Iterator[str]:
        """Yield the agents that were served in the last ``ACTIVE_MS``, the latest first."""
        for agent_id, at_ms in reversed(self._active_at_ms.items()):
            if now_ms - at_ms >= ACTIVE_MS:
                return
            yield agent_id

    def is_light(self, agent_id: str) -> bool:
        """Return whether an agent causes so little work that heavy agents must leave time free for it."""
        account = self._accounts.get(agent_id)
        return account is None or account.slow_debt <= HEAVY_DEBT

    def expected_work(self, agent_id: str) -> int:
        """Return an estimate of the work of an agent's next call."""
        account = self._accounts.get(agent_id)
        return FREE_WORK if account is None else max(FREE_WORK, account.expected_work)

    def _charge_agent(self, agent_id: str, work: int, *, now_ms: int, is_waiting: bool) -> _Account:
        account = self._accounts.pop(agent_id, None) or _Account(now_ms)
        if not account.is_waiting:  # a follower may first see an action in its block
            account.repay_until(now_ms)
        account.charge(work)
        account.updated_ms, account.is_waiting = now_ms, is_waiting
        if account.slow_debt:
            self._accounts[agent_id] = account
        self._requeue(agent_id, account)
        return account

    def _is_heavy(self, agent_id: str, account: _Account) -> bool:
        # All agents have accounts, because a follower may execute an action without learning who has sent it.
        return account.debt > HEAVY_DEBT and self._is_player(agent_id)

    def _requeue(self, agent_id: str, account: _Account) -> None:
        self.queue.pop(agent_id, None)
        if account.is_waiting and self._is_heavy(agent_id, account):
            self.queue[agent_id] = None
