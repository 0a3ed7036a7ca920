"""A simulated write-ahead log. A crash keeps all synced records and a random prefix of the sync in progress."""

from __future__ import annotations

from collections.abc import Callable

from agentworld_core.consensus.events import MarkVoteRecord, PersistVote
from agentworld_core.messages import BlockBundle, ProposalBody, Revocation
from tests.simulation.kernel import Kernel

Record = PersistVote | ProposalBody | Revocation | BlockBundle | MarkVoteRecord
_SYNC_MS = (1, 2, 5, 40, 250)
_SLOW_SYNC_MS = (250, 900, 2000)


class Disk:
    """An append-only log with group commit: one sync covers all records that were appended before it started."""

    def __init__(self, kernel: Kernel, name: str):
        self._kernel = kernel
        self._rng = kernel.rng(f"disk/{name}")
        self._syncing: list[tuple[Record, Callable[[], object]]] = []
        self._waiting: list[tuple[Record, Callable[[], object]]] = []
        self._life = 0
        self.slow_until = 0
        self.records: list[Record] = []
        self.signatures: dict[bytes, None] = {}

    def append(self, record: Record, then: Callable[[], object]) -> None:
        """Append a record and call ``then`` once it is durable, unless a crash comes first."""
        self._waiting.append((record, then))
        if not self._syncing:
            self._sync()

    def crash(self) -> None:
        """Lose the unsynced records, except for a random prefix of those that were being synced."""
        self._life += 1
        if self._syncing:
            self._kernel.reach("lost records")
            self._keep([record for record, _ in self._syncing[: self._rng.randrange(len(self._syncing) + 1)]])
        self._syncing, self._waiting = [], []

    def _keep(self, records: list[Record]) -> None:
        self.records += records
        self.signatures |= {record.vote.signature: None for record in records if isinstance(record, PersistVote)}

    def _sync(self) -> None:
        self._syncing, self._waiting = self._waiting, []
        life, slow = self._life, self.slow_until > self._kernel.now
        self._kernel.after(self._rng.choice(_SLOW_SYNC_MS if slow else _SYNC_MS), lambda: self._finish(life))

    def _finish(self, life: int) -> None:
        if life != self._life:
            return
        synced, self._syncing = self._syncing, []
        self._keep([record for record, _ in synced])
        for _, then in synced:
            if life == self._life:
                then()
        if life == self._life and self._waiting and not self._syncing:
            self._sync()
