"""The steps of a run: everything that the manual tells a user to do, and the faults of machines.

A step is the name of an edit and a number, from which the edit draws its choices. It looks at the World when it runs,
so any part of a sequence is a valid sequence too, which the shrinker relies on.
"""

from __future__ import annotations

import dataclasses
import random
from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import Any

import pyrage

from tests.simulation.control import fields
from tests.simulation.control.defaults import DEFAULTS
from tests.simulation.control.user import NAME, WORLD, Key, Spec, User, merged

Step = tuple[str, int]
SIMULATED_CLUSTER, MACHINE, REAL_CLUSTER = "simulated cluster", "machine", "real cluster"
_ALL = (SIMULATED_CLUSTER, MACHINE, REAL_CLUSTER)
_CLUSTERS, _SIMULATED = (SIMULATED_CLUSTER, REAL_CLUSTER), (SIMULATED_CLUSTER, MACHINE)

_PENDING_REASONS = ("DirectoryPending", "SignaturesMissing")

BAD_TAG = "missing"
BACKUP_KEYS = [pyrage.x25519.Identity.generate() for _ in range(2)]
STORE = {"bucket": "worlds", "endpoint": "http://127.0.0.1:9", "secretRef": {"name": "s3"}}


@dataclasses.dataclass(frozen=True)
class Edit:
    """One kind of step. ``paths`` are the fields that it can set, each with its kind."""

    run: Callable[[Any, random.Random], Awaitable[None]]
    weight: int
    planes: Collection[str]
    paths: Collection[str]


EDITS: dict[str, Edit] = {}


def edit(weight: int, planes: Collection[str] = _ALL, **paths: str | Sequence[Spec]) -> Callable[[Any], Any]:
    """Register an edit. Each keyword is a kind, with the paths that the edit sets or with its settings."""

    def register(run: Any) -> Any:
        named = [
            f"{kind} {path}"
            for kind, value in paths.items()
            for path in (value.split() if isinstance(value, str) else [p for s in value for p in fields.paths_of(s)])
        ]
        EDITS[run.__name__.replace("_", "-")] = Edit(run, weight, planes, named)
        return run

    return register


def draw_steps(rng: random.Random, plane: str, *, bursts: int = 4) -> list[Step]:
    """Draw bursts of edits that overlap each other. Each sequence prefers a few kinds, so that they meet often."""
    names = [name for name, item in EDITS.items() if plane in item.planes and item.weight]
    favorites = rng.sample(names, 5)
    weights = [EDITS[name].weight * (6 if name in favorites else 1) for name in names]
    steps: list[Step] = [(name, rng.randrange(10_000)) for name in ("back-up", "go-offline") if rng.random() < 0.25]
    steps = [step for step in steps if step[0] in names]
    steps += [("settle", 1)] if steps else []
    for _ in range(bursts):
        for name in rng.choices(names, weights, k=rng.choice([2, 3, 4])):
            wait = ("wait-for-directory", 12) if rng.random() < 0.3 else ("wait", rng.choice([0, 1, 2, 3, 5, 8]))
            steps += [(name, rng.randrange(10_000)), wait]
            if rng.random() < (0.2 if wait[0] == "wait" else 0.5):
                steps += [("undo", 0), ("wait", rng.choice([0, 1, 3]))]
        steps.append(("settle", rng.randrange(2)))
    return [step for step in steps if step != ("wait", 0)]


async def run_step(user: User, step: Step) -> None:
    name, number = step
    if name not in EDITS:
        user.notes.append(f"{name} {number}")
    if name == "wait":
        await user.plane.wait(number)
    elif name == "wait-for-directory":
        for _ in range(number):
            if user.plane.condition(WORLD, "DirectoryConverged").get("reason") in _PENDING_REASONS:
                break
            await user.plane.wait(1)
    elif name == "settle":
        await user.plane.settle(sign=user.sign if number else None)
    else:
        await EDITS[name].run(user, random.Random(number))


def _pick(user: User, rng: random.Random, kind: str, **spec: Any) -> tuple[Key, dict[str, Any]] | None:
    """Choose a resource whose spec has these values. The first ones are preferred, so that edits meet each other."""
    found = sorted(user.plane.resources(kind).items())
    found = [item for item in found if all(item[1]["spec"].get(name, "") == value for name, value in spec.items())]
    if not found:
        return None
    name, resource = found[0] if rng.random() < 0.4 else rng.choice(found)
    return (kind, name), resource


def _toggle(user: User, key: Key, spec: Spec, setting: Spec) -> None:
    user.edit(key, fields.without(setting) if merged(spec, setting) == spec else setting)


# Taking edits back


@edit(8)
async def undo(user: User, _rng: random.Random) -> None:
    """Revert the latest commit or patch."""
    user.undo()


@edit(3)
async def apply_old(user: User, rng: random.Random) -> None:
    """Apply the manifests of an earlier commit, and prune the others."""
    if user.commits:
        user.commit_all(rng.choice(user.commits))


@edit(5, _CLUSTERS)
async def delete(user: User, rng: random.Random) -> None:
    """Delete a Validator or a MembershipKey. One that has a manifest is pruned, or comes back with the next sync."""
    if picked := _pick(user, rng, rng.choice(["Validator", "MembershipKey"])):
        if picked[0] in user.git and rng.random() < 0.5:
            user.commit({picked[0]: None})
        else:
            user.delete(picked[0])


# The World


@edit(9, World="validators.replicas")
async def scale(user: User, rng: random.Random) -> None:
    """Change the number of validators."""
    user.edit(WORLD, {"validators": {"replicas": rng.choice(user.plane.replica_counts)}})


@edit(8, World=fields.WORLD_SETTINGS)
async def configure(user: User, rng: random.Random) -> None:
    """Set or remove one setting of the pods, the Services or the nodes."""
    setting = rng.choice(fields.WORLD_SETTINGS)
    if user.plane.supports(setting):
        _toggle(user, WORLD, user.spec, setting)


@edit(1, _CLUSTERS, World=fields.ROLLOUT_SETTINGS)
async def hold_rollouts(user: User, rng: random.Random) -> None:
    """Hold rolling updates, or release them."""
    _toggle(user, WORLD, user.spec, rng.choice(fields.ROLLOUT_SETTINGS))


@edit(3, World=fields.GOVERNED_SETTINGS)
async def govern(user: User, rng: random.Random) -> None:
    """Change the fault model, the protocol version or a limit."""
    _toggle(user, WORLD, user.spec, rng.choice(fields.GOVERNED_SETTINGS))


@edit(3, [SIMULATED_CLUSTER], World="image.repository image.tag image.digest")
async def change_image(user: User, rng: random.Random) -> None:
    """Use another image, which may not exist."""
    images = [{"tag": "2"}, {"tag": BAD_TAG}, {"repository": "mirror/node"}, {"digest": "sha256:" + "a" * 64}]
    user.edit(WORLD, {"image": {"tag": None, "repository": None, "digest": None} | rng.choice(images)})


@edit(2, World="gateway.replicas observers.replicas")
async def scale_followers(user: User, rng: random.Random) -> None:
    """Change the number of gateways or observers."""
    section, count = rng.choice([("gateway", 1), ("gateway", 2), ("gateway", None), ("observers", 0), ("observers", 1)])
    user.edit(WORLD, {section: {"replicas": count}})


@edit(2, [SIMULATED_CLUSTER], World="gateway.tls.secretRef.name gateway.access.tokens")
async def protect(user: User, rng: random.Random) -> None:
    """Turn TLS on or off, or replace the default token."""
    tokens = [{"name": rng.choice(["team", "audit"]), "role": "Submit"}]
    setting = rng.choice([{"tls": {"secretRef": {"name": "tls"}}}, {"access": {"tokens": tokens}}])
    _toggle(user, WORLD, user.spec, {"gateway": setting})


@edit(3, World="hibernated")
async def hibernate(user: User, _rng: random.Random) -> None:
    """Hibernate the World, or wake it."""
    _toggle(user, WORLD, user.spec, {"hibernated": True})


@edit(1, World="paused")
async def pause(user: User, _rng: random.Random) -> None:
    """Pause the World, or resume it."""
    _toggle(user, WORLD, user.spec, {"paused": True})


@edit(1, _CLUSTERS)
async def annotate(user: User, rng: random.Random) -> None:
    """Restart the pods, or move the leader."""
    picked = _pick(user, rng, "Validator")
    if picked and rng.random() < 0.5:
        user.annotate(WORLD, "agentworld.dev/transfer-to", picked[0][1])
    else:
        user.annotate(rng.choice([WORLD, (picked or [WORLD])[0]]), "agentworld.dev/restarted-at", str(rng.random()))


_BACKUP_SETTINGS: list[Spec] = [
    {"storage": {"objectStore": {"bucket": "replica", "region": "eu-west-1", "pathStyle": True}}},
    {"storage": {"objectStore": {"credentials": "Secret"}, "pruneToBucket": True}},
    {"backup": {"recoveryPoint": "10s"}},
    {"backup": {"recipients": [str(BACKUP_KEYS[1].to_public())]}},
    *({"storage": {"objectStore": {"prefix": prefix}}} for prefix in ("second", "third", "fourth")),
]


@edit(4, [SIMULATED_CLUSTER], World=[*_BACKUP_SETTINGS, {"storage": {"objectStore": STORE}}])
async def back_up(user: User, rng: random.Random) -> None:
    """Turn the backup on or off, or change its bucket, its prefix or its recipients."""
    if "objectStore" not in user.spec.get("storage", {}):
        backup = {"recipients": [str(BACKUP_KEYS[0].to_public())]}
        user.edit(WORLD, {"storage": {"objectStore": {**STORE, "prefix": "first"}}, "backup": backup})
    elif rng.random() < 0.1:
        user.edit(WORLD, {"storage": {"objectStore": None, "pruneToBucket": None}, "backup": None})
    else:
        user.edit(WORLD, rng.choice(_BACKUP_SETTINGS))


@edit(2, _CLUSTERS)
async def recover_deleted(user: User, rng: random.Random) -> None:
    """Delete the World by accident, apply it again, and adopt its objects."""
    if user.spec.get("deletionPolicy") == "Delete" or not user.plane.is_retained():
        return
    uid = user.plane.resources("World")[NAME]["metadata"]["uid"]
    user.delete(WORLD)
    await user.plane.wait(rng.choice([0, 1, 3]))
    user.reapply()
    await user.plane.wait(rng.choice([0, 1]))
    user.annotate(WORLD, "agentworld.dev/adopt", uid)


_RESTORE_PATHS = "identityRef.name identityRef.key genesisHash newKeys ifMissing"


@edit(3, [SIMULATED_CLUSTER], World=" ".join(f"restore.{path}" for path in _RESTORE_PATHS.split()))
async def restore(user: User, rng: random.Random) -> None:
    """Wait for a complete backup, lose the cluster, and restore the World from its bucket."""
    if await lose_and_restore(user, rng, {"restore": {"from": None}}):
        await user.plane.wait_for_genesis()


async def lose_and_restore(user: User, rng: random.Random, changes: Spec) -> bool:
    """Apply a World with ``spec.restore`` and these changes to a new cluster, unless the backup stays incomplete."""
    await user.plane.settle(sign=user.sign)
    status = user.plane.resources("World")[NAME].get("status", {})
    if not user.plane.can_restore():
        return False
    options = rng.choice([{}, {}, {"ifMissing": "Create"}, {} if "join" in user.spec else {"newKeys": True}])
    declaration = {"genesisHash": status["genesisHash"], "identityRef": {"name": "backup-key", "key": "key.txt"}}
    user.notes.append("lose the cluster")
    user.plane.lose_cluster()
    user.commit({WORLD: changes | {"restore": declaration | options | changes["restore"]}})
    user.commits.clear()  # An earlier manifest would start a new world while the restore is unfinished.
    return True


# Validators


@edit(4, Validator="weight roles suspend drain")
async def patch_validator(user: User, rng: random.Random) -> None:
    """Suspend or drain a validator, change its weight or its roles, or take that back."""
    if picked := _pick(user, rng, "Validator"):
        settings = [{"suspend": True}, {"drain": True}, {"weight": 2}, {"roles": ["validator", "storage", "gateway"]}]
        _toggle(user, picked[0], picked[1]["spec"], rng.choice(settings))


@edit(3, Validator=[{"world": NAME}, *fields.VALIDATOR_SETTINGS])
async def declare_validator(user: User, rng: random.Random) -> None:
    """Add a Validator with a manifest of its own, or edit it."""
    key = ("Validator", rng.choice(["extra", "store"]))
    if key not in user.git:
        user.commit({key: {"world": NAME} | ({"roles": ["storage"]} if key[1] == "store" else {})})
    elif user.plane.supports(setting := rng.choice(fields.VALIDATOR_SETTINGS)):
        _toggle(user, key, user.git[key], setting)


@edit(3, _CLUSTERS, Validator="identity.secretRef.name identity.secretRef.key")
async def replace_identity(user: User, rng: random.Random) -> None:
    """Give a validator a new network identity, as after a leak."""
    if picked := _pick(user, rng, "Validator"):
        signer = user.generate_key()
        name = f"identity-{len(user.signers)}"
        user.plane.store("Secret", name, {"identity.pem": signer.pem().decode()})
        user.edit(picked[0], {"identity": {"secretRef": {"name": name, "key": "identity.pem"}}})


# Keys


@edit(5, MembershipKey="generation publicKey secretRef.name secretRef.key")
async def rotate(user: User, rng: random.Random) -> None:
    """Rotate a key to a generated key, to a key of the user, or to another offline key."""
    purpose = {"purpose": "Governance"} if rng.random() < 0.3 else {}
    if picked := _pick(user, rng, "MembershipKey", **purpose):
        spec = picked[1]["spec"]
        change: Spec = {"generation": spec.get("generation", 1) + 1}
        if "publicKey" in spec:
            change["publicKey"] = user.generate_key().public_key.hex()
        elif user.plane.supports({"secretRef": {}}) and ("secretRef" in spec or rng.random() < 0.2):
            signer = user.generate_key()
            change["secretRef"] = {"name": f"key-{len(user.signers)}", "key": "private.pem"}
            user.plane.store("Secret", change["secretRef"]["name"], {"private.pem": signer.pem().decode()})
        user.edit(picked[0], change)


@edit(3, MembershipKey=fields.ROTATION_SETTINGS)
async def schedule(user: User, rng: random.Random) -> None:
    """Change the rotation schedule of a key."""
    if picked := _pick(user, rng, "MembershipKey"):
        _toggle(user, picked[0], picked[1]["spec"], rng.choice(fields.ROTATION_SETTINGS))


@edit(5, MembershipKey="revoked")
async def revoke(user: User, rng: random.Random) -> None:
    """Revoke one of the keys that a MembershipKey lists in its status."""
    if picked := _pick(user, rng, "MembershipKey"):
        entries = picked[1]["spec"].get("revoked", [])
        listed = [row["keyId"] for row in (picked[1].get("status") or {}).get("keys", [])]
        if key_ids := [key_id for key_id in listed if all(entry["keyId"] != key_id for entry in entries)]:
            user.edit(picked[0], {"revoked": [*entries, {"keyId": rng.choice(key_ids), "reason": "leaked"}]})


@edit(2, MembershipKey="world purpose validator")
async def declare_key(user: User, rng: random.Random) -> None:
    """Move a validator's MembershipKey into git, under its own name or another one."""
    if picked := _pick(user, rng, "Validator"):
        validator = picked[0][1]
        key = ("MembershipKey", rng.choice([validator, f"{validator}-own"]))
        if not any(spec.get("validator") == validator for spec in user.git.values()):
            user.commit({key: {"world": NAME, "purpose": "Validator", "validator": validator}})


def _replace_governance(user: User, rng: random.Random, keys: dict[str, Spec], threshold: int) -> None:
    former = [key for key, spec in user.git.items() if spec.get("purpose") == "Governance" and key[1] not in keys]
    changes: dict[Key, Spec | None] = dict.fromkeys(former if rng.random() < 0.7 else ())
    new = {("MembershipKey", name): {"world": NAME, "purpose": "Governance", **spec} for name, spec in keys.items()}
    changes |= {key: spec for key, spec in new.items() if key not in user.git}
    user.commit({**changes, WORLD: {"governance": {"keys": [*keys] or None, "threshold": threshold}}})


@edit(3, World="governance.keys governance.threshold")
async def replace_governance(user: User, rng: random.Random) -> None:
    """Name other governance keys in one commit, which usually prunes the former ones."""
    names = rng.choice([[], ["ops"], ["security"], ["ops", "security"]])
    _replace_governance(user, rng, {name: {} for name in names}, rng.randint(1, len(names) or 1))


@edit(1)
async def go_offline(user: User, rng: random.Random) -> None:
    """Hand governance to two of three offline keys."""
    keys = {name: {"publicKey": user.generate_key().public_key.hex()} for name in ("ada", "bob", "eve")}
    _replace_governance(user, rng, keys, 2)


@edit(3)
async def sign(user: User, _rng: random.Random) -> None:
    """Sign the documents that wait for offline keys, whether or not the status asks for it."""
    user.sign()


# Modules and agents


@edit(3, [SIMULATED_CLUSTER], WorldModule="world moduleId source.configMapRef.name source.entry parameters approval")
async def deploy(user: User, rng: random.Random) -> None:
    """Add a WorldModule, change its source or its fields, or prune it."""
    key, version = ("WorldModule", rng.choice(["town", "looks"])), rng.randrange(3)
    if key in user.git and rng.random() < 0.25:
        user.commit({key: None})
        return
    source = f"{key[1]}-{version}"
    user.plane.store("ConfigMap", source, {"rules.py": f"{key[1]} {version}"})
    spec = {"world": NAME, "moduleId": key[1], "source": {"configMapRef": {"name": source}, "entry": "rules.py"}}
    options = {"parameters": rng.choice([None, {"TAX": 2}]), "approval": rng.choice([None, None, "Manual"])}
    user.commit({key: spec | options})


@edit(3, _CLUSTERS, AgentKey="world agentId publicKey banned")
async def assign_agent_key(user: User, rng: random.Random) -> None:
    """Assign a key to an agent, ban it, or prune its AgentKey."""
    key = ("AgentKey", rng.choice(["ada", "bob"]))
    assigned = {"publicKey": user.generate_key().public_key.hex(), "banned": None}
    change = rng.choice([assigned, assigned, {"publicKey": None, "banned": True}, None])
    user.commit({key: change and {"world": NAME, "agentId": key[1], **change}})


# Machines and time


@edit(3)
async def restart(user: User, _rng: random.Random) -> None:
    """Restart the operator or the supervisor."""
    user.notes.append("restart the control plane")
    user.plane.restart()


@edit(1, [SIMULATED_CLUSTER])
async def upgrade(user: User, rng: random.Random) -> None:
    """Upgrade the operator, which changes the default image, and may change the defaults of all Worlds."""
    number = rng.randrange(len(DEFAULTS))
    user.notes.append(f"upgrade the operator, with DEFAULTS[{number}]")
    user.plane.upgrade(DEFAULTS[number])


@edit(3, [SIMULATED_CLUSTER])
async def kill(user: User, rng: random.Random) -> None:
    """Kill the operator at one of its next writes."""
    user.notes.append("kill the operator soon")
    user.plane.kill_at_write(rng.randint(1, 15), before=rng.random() < 0.5)


@edit(2, _CLUSTERS)
async def evict(user: User, rng: random.Random) -> None:
    """Delete the pod of a validator."""
    if picked := _pick(user, rng, "Validator"):
        user.notes.append(f"delete Pod {picked[0][1]}")
        user.plane.delete_pod(picked[0][1])


@edit(3, _SIMULATED)
async def outage(user: User, rng: random.Random) -> None:
    """Take the machines of one or two validators away, or bring all machines back."""
    names = sorted(user.plane.resources("Validator"))
    away = [] if user.plane.away else rng.sample(names, min(len(names), rng.choice([1, 1, 2])))
    user.notes.append(f"machines that are away: {away}")
    user.plane.set_away(away)


@edit(2, _SIMULATED)
async def pass_time(user: User, rng: random.Random) -> None:
    """Let minutes, days or a month pass."""
    minutes = rng.choice([7, 7, 2 * 24 * 60, 31 * 24 * 60])
    user.notes.append(f"{minutes} minutes pass")
    user.plane.skip(minutes * 60_000)
