"""The parts that the simulated cluster and the simulated machine have in common, and that the oracles look at."""

from __future__ import annotations

import abc
from collections.abc import Callable, Collection, Mapping, Sequence
from types import MappingProxyType
from typing import Any

from agentworld_core.access import AccessPolicy
from agentworld_core.messages import Directory
from tests.simulation.control.user import ControlPlane, Spec
from tests.simulation.kernel import Violation

MAX_STEPS = 400
"""The number of steps within which a World must come to rest. A rolling update takes about ten for each pod."""


class SimulatedPlane(ControlPlane):
    """A control plane with fake nodes and a manual clock. ``on_reconcile`` runs right after each reconcile."""

    replica_counts: Sequence[int] = (1, 3, 4, 4, 4, 5, 6, 7, 7)
    first_spec: Mapping[str, Any] = MappingProxyType({})
    """The fields with which the World is created, apart from its replicas."""
    now_ms: int
    away: Collection[str] = ()
    steps = 0
    could_commit_when_polled = False
    on_reconcile: Callable[[], None]

    @abc.abstractmethod
    async def step(self) -> bool:
        """Reconcile if that is due, advance the nodes, and return whether anything has changed or is about to."""

    @property
    @abc.abstractmethod
    def chain(self) -> Sequence[Directory]:
        """All membership directories that have been active, oldest first."""

    @abc.abstractmethod
    def successors(self) -> list[Directory]:
        """Return the directories that the nodes hold for activation."""

    @abc.abstractmethod
    def private_key_ids(self) -> set[str]:
        """Return the IDs of the private keys that the control plane still stores."""

    @abc.abstractmethod
    def revoked_by_node(self) -> dict[str, Collection[str]]:
        """Return the revoked key IDs of each running node."""

    @abc.abstractmethod
    def policy_by_node(self) -> dict[str, AccessPolicy | None]:
        """Return the access policy that each running node enforces, or None for a node without one."""

    @abc.abstractmethod
    def can_commit(self) -> bool:
        """Return whether the nodes could commit a block now."""

    @abc.abstractmethod
    def is_done(self) -> bool:
        """Return whether the World's status says that no change is left."""

    @abc.abstractmethod
    def has_seen(self, resource: Spec | None) -> bool:
        """Return whether the control plane has acknowledged the current spec of a resource."""

    @abc.abstractmethod
    def set_away(self, names: Collection[str]) -> None:
        """Make these validators unavailable, and all others available."""

    @abc.abstractmethod
    def restart(self) -> None:
        """Restart the control plane, which discards all state that it has not stored."""

    def prepare(self) -> None:
        """Create the objects to which the drawn settings refer."""

    def heal(self) -> None:
        """End all faults of machines."""
        self.set_away(())

    def supports(self, _setting: Spec) -> bool:
        return True

    def skip(self, milliseconds: int) -> None:
        self.now_ms += milliseconds

    async def wait(self, steps: int) -> None:
        for _ in range(steps):
            await self.step()

    async def settle(self, *, sign: Callable[[], None] | None = None) -> None:
        """Run until nothing changes any more. With ``sign``, the holders of offline keys sign whenever all rests."""
        quiet, signed = 0, []
        for _ in range(MAX_STEPS):
            quiet = 0 if await self.step() else quiet + 1
            if quiet >= 3:
                if sign is None or self.drafts() == signed:
                    return
                quiet, signed = 0, self.drafts()
                sign()
        raise Violation("CONVERGES", f"the World does not come to rest in {MAX_STEPS} steps")
