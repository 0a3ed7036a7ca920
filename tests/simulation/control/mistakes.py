"""Invalid and contradictory manifests, and references to objects that do not exist.

A mistake is an ordinary commit or patch, so the other edits pile up on it, and ``undo`` and ``apply-old`` take it back
or repeat it. The simulated API server stores every mistake, also one that today's CRDs refuse, as an older CRD would.
"""

from __future__ import annotations

import dataclasses
import random
import re
from collections.abc import Iterator

from tests.simulation.control import fields
from tests.simulation.control.edits import BACKUP_KEYS, EDITS, SIMULATED_CLUSTER, edit
from tests.simulation.control.remedies import remedy
from tests.simulation.control.user import NAME, ControlPlane, Key, Spec, User, merged

MISSING = "nowhere"
"""The name of every object that a mistake refers to."""

_MISTYPED_RECIPIENT = "age1pl6z54s6m67jfs8ht3nkl6r40ca2qc3l8g8hftmvp5aesr48kpks455zxq"
_MISSING_ENTRY = {"name": MISSING, "key": "entry"}
_MISSING_VARIABLE = {"env": [{"name": "PASSWORD", "valueFrom": {"secretKeyRef": _MISSING_ENTRY}}]}
_MISSING_VOLUME = {
    "volumes": [{"name": "extra", "configMap": {"name": MISSING}}],
    "volumeMounts": [{"name": "extra", "mountPath": "/extra"}],
}


@dataclasses.dataclass(frozen=True)
class Mistake:
    """A wrong ``setting`` of one kind. A status reports it with the text ``named``, and the patch ``fix`` ends it."""

    kind: str
    setting: Spec
    named: str
    fix: Spec | None = None

    def is_in(self, spec: Spec) -> bool:
        return merged(spec, self.setting) == spec

    @property
    def is_invalid(self) -> bool:
        """Whether the setting is wrong by itself. Other objects decide about the rest."""
        return self.named.startswith("spec.") and self.named != "spec.validators.replicas"

    @property
    def correction(self) -> Spec:
        return self.fix or fields.without(self.setting)


MISTAKES = [
    Mistake(
        "World",
        {"backup": {"recipients": [_MISTYPED_RECIPIENT]}},
        "spec.backup.recipients",
        {"backup": {"recipients": [str(BACKUP_KEYS[0].to_public())]}},
    ),
    Mistake("World", {"sequencer": {"leaseDuration": "1s"}}, "spec.sequencer"),
    Mistake("World", {"network": {"port": 8080}}, "spec.network.port"),
    Mistake("World", {"gateway": {"access": {"players": {"audience": "aurora"}}}}, "spec.gateway.access.players"),
    Mistake("World", {"logging": {"colour": True}}, "spec.logging.colour"),
    Mistake("World", {"validators": {"replicas": 0}}, "spec.validators.replicas", {"validators": {"replicas": 4}}),
    Mistake(
        "World",
        {"governance": {"keys": ["secuirty"], "threshold": 1}},
        "secuirty",
        {"governance": {"keys": None, "threshold": None}},
    ),
    Mistake("World", {"validators": {"template": _MISSING_VARIABLE}}, MISSING),
    Mistake("World", {"validators": {"template": _MISSING_VOLUME}}, MISSING),
    Mistake("World", {"trust": {"caBundle": {"configMapKeyRef": _MISSING_ENTRY}}}, MISSING),
    Mistake("World", {"gateway": {"tls": {"secretRef": {"name": MISSING}}}}, MISSING, {"gateway": {"tls": None}}),
    Mistake("Validator", {"weight": 0}, "spec.weight"),
    Mistake("Validator", {"nodeSelector": {"spot": True}}, "spec.nodeSelector"),
    Mistake("Validator", {"identity": {"secretRef": _MISSING_ENTRY}}, MISSING, {"identity": None}),
    Mistake("MembershipKey", {"rotation": {"interval": "1h", "overlap": "1h"}}, "spec.rotation"),
    Mistake("MembershipKey", {"rotation": {"window": {"start": "25:00", "end": "05:00"}}}, "spec.rotation"),
    Mistake("WorldModule", {"approval": "Sometimes"}, "spec.approval"),
    Mistake(
        "WorldModule", {"source": {"entry": "../rules.py"}}, "spec.source.entry", {"source": {"entry": "rules.py"}}
    ),
    Mistake("AgentKey", {"publicKey": "0" * 63, "banned": None}, "spec.publicKey", {"publicKey": None, "banned": True}),
]

STRAY_MANIFESTS: list[dict[Key, Spec]] = [
    {("Validator", "twin"): {"world": NAME, "validatorId": f"{NAME}-0"}},
    {("Validator", "settings"): {"world": NAME}},
    {("MembershipKey", "stray"): {"world": NAME, "purpose": "Governance", "validator": f"{NAME}-0"}},
    {("WorldModule", "stray"): {"world": NAME, "source": {"configMapRef": {"name": MISSING}, "entry": "rules.py"}}},
]
"""New resources that cannot be accepted. Only their deletion helps."""

_FORBIDDEN_CHANGES: dict[str, list[Spec]] = {
    "World": [{"worldId": "borealis"}, {"genesis": {"randomSeed": "other"}}, {"join": {}}],
    "Validator": [{"validatorId": "other"}, {"roles": ["storage"]}, {"world": "borealis"}],
    "MembershipKey": [{"generation": 1_000}, {"world": "borealis"}],
}


def corrected(key: Key, spec: Spec) -> Spec:
    """Return a spec without its invalid settings, which is what the simulated API server validates."""
    if key == ("MembershipKey", "stray"):
        return merged(spec, {"validator": None})
    for mistake in MISTAKES:
        if mistake.kind == key[0] and mistake.is_invalid and mistake.is_in(spec):
            spec = merged(spec, mistake.correction)
    return spec


def present_mistakes(plane: ControlPlane) -> Iterator[tuple[Key, Mistake]]:
    """Yield each wrong setting that a resource has now."""
    for mistake in MISTAKES:
        for name, resource in sorted(plane.resources(mistake.kind).items()):
            if mistake.is_in(resource["spec"]):
                yield (mistake.kind, name), mistake


@edit(6, [SIMULATED_CLUSTER])
async def mistype(user: User, rng: random.Random) -> None:
    """Make a manifest of any kind invalid or contradictory. Often a pod is lost, or an urgent edit follows."""
    mistake = rng.choice([item for item in MISTAKES if user.plane.resources(item.kind)])
    user.edit((mistake.kind, rng.choice(sorted(user.plane.resources(mistake.kind))[:2])), mistake.setting)
    await user.plane.wait(rng.choice([0, 1, 3]))
    for name in rng.sample(["restart", "evict", "evict", "revoke", "hibernate", "protect"], rng.randrange(4)):
        await EDITS[name].run(user, rng)
        await user.plane.wait(rng.choice([0, 1]))


@edit(2, [SIMULATED_CLUSTER])
async def add_stray(user: User, rng: random.Random) -> None:
    """Add a resource that is invalid, or that contradicts the others."""
    user.commit(rng.choice(STRAY_MANIFESTS))


@edit(1, [SIMULATED_CLUSTER])
async def try_forbidden(user: User, rng: random.Random) -> None:
    """Change an immutable field, which the API server refuses."""
    kind = rng.choice(sorted(_FORBIDDEN_CHANGES))
    if names := sorted(user.plane.resources(kind)):
        user.edit((kind, names[0]), rng.choice(_FORBIDDEN_CHANGES[kind]))


@edit(4, [SIMULATED_CLUSTER])
async def correct(user: User, rng: random.Random) -> None:
    """Correct one mistake, and keep the edits that were made since."""
    if present := list(present_mistakes(user.plane)):
        key, mistake = rng.choice(present)
        user.edit(key, mistake.correction)


@remedy(rf"(?s).*(InvalidSpec|{MISSING}).*")
def correct_named(user: User, reporter: Key, match: re.Match[str]) -> None:
    for key, mistake in list(present_mistakes(user.plane)):
        if mistake.named in match[0]:
            user.edit(key, mistake.correction)
    for key in [key for manifests in STRAY_MANIFESTS for key in manifests if key in user.git]:
        if " ".join(key) in match[0] or key == reporter:
            user.commit({key: None})
