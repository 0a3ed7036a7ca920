"""Choose the delivered actions that a gateway sends again, in case a receiver or a relay has dropped them.

A pending action is far more often queued at the leader than lost, and the gateway cannot tell which. It therefore
probes: it repeats a few actions of the senders that make no progress, less and less often. If the probe is committed
while all other waiting actions stay pending, then the validators lack those too, and the next repeat is a large one.

A repeat always starts with a sender's oldest pending action. A receiver that got only later nonces would commit them,
and would then have to refuse the earlier ones.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from itertools import islice

from agentworld_core.backoff import backoff_delay
from agentworld_core.dataclass import dataclass
from agentworld_core.ordering.mempool import PendingAction
from agentworld_core.ordering.turns import round_robin
from agentworld_node.gateway.backlog import take_fitting

PROBE_ACTIONS = 32
PROBE_BYTES = 16 * 1024
MAX_REPEAT_ACTIONS = 1024
MAX_REPEAT_BYTES = 1024 * 1024
MAX_PAUSE_ROUNDS = 4


@dataclass
class _Stall:
    """A sender's oldest pending action, how often it was repeated, and the round in which it is due again."""

    action_id: str
    due_round: int
    repeats: int = 0


class Repeats:
    """Decides in rounds. The caller starts a round only if everything sent before the previous one was delivered."""

    def __init__(self, client_of: Callable[[PendingAction], str]):
        self._client_of = client_of
        self._round = 0
        self._stalls: dict[int, _Stall] = {}
        # The actions that were pending in the previous round.
        self._repeated: set[str] = set()
        self._not_repeated: set[str] = set()

    def select(self, sent: Mapping[str, PendingAction]) -> list[PendingAction]:
        """Start a round, and return the actions to repeat. ``sent`` has the pending ones that were sent, in order."""
        self._round += 1
        by_sender: dict[int, list[PendingAction]] = {}
        for entry in sent.values():
            by_sender.setdefault(entry.sender, []).append(entry)
        self._stalls = {sender: self._stall_of(entries[0]) for sender, entries in by_sender.items()}
        is_loss = bool(self._repeated) and sent.keys().isdisjoint(self._repeated) and sent.keys() >= self._not_repeated
        # Clients take turns, and so do their senders. Otherwise one lost action would wait for the repeat of a flood.
        clients: dict[str, list[list[PendingAction]]] = {}
        for sender, stall in sorted(self._stalls.items(), key=lambda item: item[1].due_round):
            is_due = is_loss or stall.due_round <= self._round
            if is_due and (delivered := list(filter(self._is_delivered, by_sender[sender]))):
                clients.setdefault(self._client_of(delivered[0]), []).append(delivered)
        turns = round_robin(round_robin(map(iter, senders)) for senders in clients.values())
        count, size = (MAX_REPEAT_ACTIONS, MAX_REPEAT_BYTES) if is_loss else (PROBE_ACTIONS, PROBE_BYTES)
        chosen = take_fitting(islice(turns, count), size)
        for sender in {entry.sender for entry in chosen}:
            stall = self._stalls[sender]
            stall.repeats += 1
            stall.due_round = self._round + backoff_delay(stall.repeats, initial=1, maximum=MAX_PAUSE_ROUNDS)
        self._repeated = {entry.action.action_id for entry in chosen}
        self._not_repeated = sent.keys() - self._repeated
        return chosen

    def _stall_of(self, oldest: PendingAction) -> _Stall:
        stall = self._stalls.get(oldest.sender)
        if stall is None or stall.action_id != oldest.action.action_id:
            return _Stall(oldest.action.action_id, due_round=self._round + 1)
        return stall

    def _is_delivered(self, entry: PendingAction) -> bool:
        return entry.action.action_id in self._not_repeated or entry.action.action_id in self._repeated
