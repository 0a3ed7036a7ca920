"""Quotas and admission policies, which refuse some of the operator's writes until the administrator lifts them."""

from __future__ import annotations

import random
import re
from dataclasses import dataclass

from tests.simulation.control.edits import EDITS, SIMULATED_CLUSTER, edit
from tests.simulation.control.remedies import remedy
from tests.simulation.control.user import Key, User

_KINDS = (*["Secret"] * 5, *["ConfigMap"] * 2, "Pod", "PersistentVolumeClaim", "Service", "Validator", "MembershipKey")


@dataclass(frozen=True)
class Refusal:
    """Refuses these verbs for one kind, as long as at least ``limit`` objects of that kind exist."""

    kind: str
    verbs: tuple[str, ...]
    limit: int = 0

    def explain(self, verb: str, kind: str, *, count: int) -> str:
        if kind != self.kind or verb not in self.verbs or count < self.limit:
            return ""
        return "exceeded quota: games" if self.limit else "denied by the policy games"


@edit(6, [SIMULATED_CLUSTER])
async def refuse(user: User, rng: random.Random) -> None:
    """Let a quota or a policy refuse the operator's writes of one kind and patch a resource, or end the refusal."""
    if user.plane.refusals:
        lift(user)
        return
    kind = rng.choice(_KINDS)
    quota = Refusal(kind, ("create",), limit=len(user.plane.resources(kind)) + rng.choice([0, 0, 1]))
    policies = [Refusal(kind, ("create", "update")), Refusal(kind, ("create", "update", "delete"))]
    user.plane.refusals = [rng.choice([quota, quota, *policies])]
    user.notes.append(f"the cluster gets {user.plane.refusals[0]}")
    await EDITS[rng.choice(["schedule", "patch-validator", "revoke", "rotate"])].run(user, rng)
    if rng.random() < 0.3:
        await EDITS["evict"].run(user, rng)


def lift(user: User) -> None:
    user.notes.append("the administrator lifts the quota or the policy")
    user.plane.refusals = []


@remedy(r"exceeded quota: games|denied by the policy games")
def ask_the_administrator(user: User, _key: Key, _match: re.Match[str]) -> None:
    if user.plane.refusals:
        lift(user)
