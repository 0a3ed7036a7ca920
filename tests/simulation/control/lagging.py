"""The operator's real cache and its fence, behind watches that deliver the events of some kinds late."""

from __future__ import annotations

import contextlib
import random
import types
from collections.abc import Collection
from typing import Any

from agentworld_operator.cache.changes import WorldKey
from agentworld_operator.cache.objects import ObjectCache
from agentworld_operator.cache.references import Reader, ReferenceCache
from agentworld_operator.kube import CHILD_KINDS, OWN_KINDS
from agentworld_operator.queue import Priority
from agentworld_operator.reconcile.context import Context
from agentworld_operator.runner import Runner, Work
from tests.simulation.control.edits import SIMULATED_CLUSTER, edit
from tests.simulation.control.user import NAME, User
from tests.unit.operator.fake_kube import FakeKube

KINDS = (*OWN_KINDS, *CHILD_KINDS)
_WORLD = WorldKey("default", NAME)
_LEADER: Any = types.SimpleNamespace(check_held=lambda *_: None, holding=lambda *_: contextlib.nullcontext())
_SCOPE: Any = types.SimpleNamespace(covers=KINDS.__contains__, follows_references=lambda _kind: False)


class LaggingCache:
    """A cache that gets no events of the kinds in ``late`` for some steps. ``steps`` counts them down.

    Reading through a cache makes a busy reconcile run twice, so the simulator does it only for these steps and a few
    more, in which the cache is complete.
    """

    def __init__(self, kube: FakeKube, late: Collection[str] = (), *, steps: int = 0):
        self.late, self.steps = late, steps
        self.is_stale = False
        """Whether the last reconcile has read nothing but a cache that may be outdated."""
        self.fresh_reads = 0
        self._kube, self._priority = kube, Priority.RESYNC
        self._objects = ObjectCache(self._on_change)
        caches: Any = types.SimpleNamespace(
            kube=kube, objects=self._objects, references=ReferenceCache(self._on_change)
        )
        self._runner = Runner(caches=caches, leadership=_LEADER, scope_of=lambda _namespace: _SCOPE)
        self._deliver(KINDS)
        self._priority = Priority.RESYNC

    def _on_change(self, _world: WorldKey, priority: Priority) -> None:
        self._priority = max(self._priority, priority)

    def _deliver(self, kinds: Collection[str]) -> None:
        for kind in kinds:
            listed = [obj for key, obj in self._kube.objects.items() if key[0] == kind]
            names, mark = {("default", obj["metadata"]["name"]) for obj in listed}, self._objects.mark
            self._objects.put_listed(kind, listed, mark=mark)
            self._objects.drop_unlisted(kind, _WORLD, names, mark=mark)

    async def run(self, work: Work[Any], context: Context) -> Any:
        """Run a reconcile as the controller does: an edit from the API server, and anything else from the cache."""
        late = self.late if self.steps > 0 else ()
        self._deliver([kind for kind in KINDS if kind not in late])
        is_edit, lists = self._priority >= Priority.EDIT, self._kube.reads["Validator"]
        self._priority = Priority.RESYNC
        result = await self._runner.run(work, context, reader=Reader(_WORLD, "World"), term=None, fresh=is_edit)
        is_fresh = self._kube.reads["Validator"] > lists
        self.fresh_reads += is_fresh
        self.is_stale = bool(late) and not is_fresh
        return result


@edit(4, [SIMULATED_CLUSTER])
async def lag(user: User, rng: random.Random) -> None:
    """Let the operator's watches of some kinds fall behind for a while."""
    late = rng.choice([KINDS, OWN_KINDS, CHILD_KINDS, rng.sample(KINDS, len(KINDS) // 2)])
    user.notes.append(f"the cache lags for {'everything' if late == KINDS else ', '.join(late)}")
    user.plane.cache = LaggingCache(user.plane.kube, late, steps=rng.choice([3, 6, 12]))
