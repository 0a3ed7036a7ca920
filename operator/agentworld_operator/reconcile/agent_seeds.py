"""Create the Secrets of ``spec.agentKeySecrets``, with the seeds from which agent programs derive their keys.

An agent needs its old key to move to a new one, so a new seed cannot replace a lost one. An annotation on the genesis
ConfigMap therefore lists the Secrets that have existed. If one of them is missing, it is reported and not generated
again.

To rotate a seed, the user edits the Secret and keeps the old seed in the entry ``previous``. Each agent then moves
itself when it connects. Until all have, both seeds are needed, so both are backed up.
"""

from __future__ import annotations

import dataclasses
import secrets
from collections.abc import Mapping

from agentworld_client.identity.agent_keys import PREVIOUS_SEED_ENTRY, SEED_ENTRY
from agentworld_control.restore.handoff import handoff_secret_name
from agentworld_core.dataclass import dataclass
from agentworld_operator.reconcile.scope import WorldScope
from agentworld_operator.resources.objects import Object, annotation, data_of, metadata, sinks_secret, to_base64
from agentworld_util.secret_files import parse_secret

KNOWN_SEEDS = "agentworld.dev/agent-key-secrets"
"""Annotation on the genesis ConfigMap with the comma-separated names of the Secrets that must not be generated."""


@dataclass(frozen=True, kw_only=True)
class AgentSeeds:
    """The usable seeds, and a message for each unusable one.

    A seed is listed under the name of its Secret, and a previous seed under ``NAME/previous``.
    """

    seeds: Mapping[str, str] = dataclasses.field(repr=False)
    problems: tuple[str, ...]


async def ensure_agent_seeds(scope: WorldScope) -> AgentSeeds:
    """Create the Secrets that have never existed, and read all seeds. An existing Secret is never changed."""
    world, genesis = scope.world, scope.genesis_config_map
    if not genesis:
        return AgentSeeds(seeds={}, problems=())
    known = annotation(genesis, KNOWN_SEEDS).split(",")
    seeds, problems = {}, []
    for name in world.spec.agent_key_secrets:
        if name in (sinks_secret(world.name), handoff_secret_name(world.name)):
            problems.append(f"the operator uses the name {name} for another Secret; choose a different name")
            continue
        secret = await _find_secret(scope, name)
        if secret is None and name in known:
            problems.append(
                f"Secret {name} is missing, and a new seed would not give its agents their keys back; restore the"
                " Secret from a backup, or remove its name from the list to abandon these agents"
            )
            continue
        secret = secret or await _create_secret(scope, name, {SEED_ENTRY: secrets.token_hex(32)})
        if secret is None:
            continue  # The applier has recorded the reason for the status.
        if seed := _seed_in(secret):
            seeds[name] = seed
        else:
            problems.append(
                f"Secret {name} has no entry {SEED_ENTRY} with 32 to 1024 ASCII characters; restore the entry, or"
                " choose a name that no Secret has"
            )
        if previous := _seed_in(secret, PREVIOUS_SEED_ENTRY):
            seeds[f"{name}/{PREVIOUS_SEED_ENTRY}"] = previous
        elif PREVIOUS_SEED_ENTRY in data_of(secret):
            problems.append(
                f"the entry {PREVIOUS_SEED_ENTRY} of Secret {name} is not a seed of 32 to 1024 ASCII characters; put"
                " the old seed there, or remove the entry"
            )
    names = sorted(name for name in world.spec.agent_key_secrets if name in seeds or name in known)
    with scope.applier.noting_refusal(genesis):
        await scope.applier.annotate(genesis, {KNOWN_SEEDS: ",".join(names)})
    return AgentSeeds(seeds=seeds, problems=tuple(problems))


async def restore_agent_seeds(scope: WorldScope, seeds: Mapping[str, str]) -> list[str]:
    """Create the Secrets for the seeds of a key backup. Return the names of the Secrets that lack their seed."""
    conflicting = []
    for name, entries in group_by_secret(seeds).items():
        secret = await _find_secret(scope, name) or await _create_secret(scope, name, entries)
        if secret is None:
            continue
        # The user may have rotated the seed after the backup.
        if entries.get(SEED_ENTRY) not in (_seed_in(secret), _seed_in(secret, PREVIOUS_SEED_ENTRY)):
            conflicting.append(name)
    return conflicting


def group_by_secret(seeds: Mapping[str, str]) -> dict[str, dict[str, str]]:
    """Return the entries of each Secret, given the seeds as ``AgentSeeds`` lists them."""
    grouped: dict[str, dict[str, str]] = {}
    for path, seed in seeds.items():
        name, _, entry = path.partition("/")
        grouped.setdefault(name, {})[entry or SEED_ENTRY] = seed
    return grouped


async def _find_secret(scope: WorldScope, name: str) -> Object | None:
    # A Secret that the user has created or restored by hand lacks the World's labels, so the applier does not have it.
    namespace = scope.world.metadata.namespace
    return scope.applier.get("Secret", name) or await scope.context.kube.get("Secret", namespace, name)


async def _create_secret(scope: WorldScope, name: str, entries: Mapping[str, str]) -> Object | None:
    secret = {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": metadata(scope.world.metadata, name, component="agent-keys"),
        "type": "Opaque",
        "data": {entry: to_base64(seed.encode()) for entry, seed in entries.items()},
    }
    return await scope.applier.create(secret)


def _seed_in(secret: Object, entry: str = SEED_ENTRY) -> str | None:
    return parse_secret(data_of(secret).get(entry, b""))
