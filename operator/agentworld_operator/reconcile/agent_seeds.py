"""Create the Secrets of ``spec.agentKeySecrets``, with the seeds from which agent programs derive their keys.

An agent's ID belongs permanently to its first key, so a new seed cannot replace a lost one. An annotation on the
genesis ConfigMap therefore lists the Secrets that have existed. If one of them is missing, it is reported and not
generated again.
"""

from __future__ import annotations

import dataclasses
import secrets
from collections.abc import Mapping

from agentworld_client.util.secret_files import parse_secret
from agentworld_control.restore.handoff import handoff_secret_name
from agentworld_core.dataclass import dataclass
from agentworld_operator.reconcile.scope import WorldScope
from agentworld_operator.resources.objects import Object, annotation, data_of, metadata, sinks_secret, to_base64

KNOWN_SEEDS = "agentworld.dev/agent-key-secrets"
"""Annotation on the genesis ConfigMap with the comma-separated names of the Secrets that must not be generated."""

_SEED_ENTRY = "seed"


@dataclass(frozen=True, kw_only=True)
class AgentSeeds:
    """The usable seeds by the name of their Secret, and a message for each Secret without one."""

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
        secret = secret or await _create_secret(scope, name, secrets.token_hex(32))
        if secret is None:
            continue  # The applier has recorded the reason for the status.
        if seed := _seed_in(secret):
            seeds[name] = seed
        else:
            problems.append(
                f"Secret {name} has no entry {_SEED_ENTRY} with 32 to 1024 ASCII characters; restore the entry, or"
                " choose a name that no Secret has"
            )
    names = sorted(name for name in world.spec.agent_key_secrets if name in seeds or name in known)
    await scope.applier.annotate(genesis, {KNOWN_SEEDS: ",".join(names)})
    return AgentSeeds(seeds=seeds, problems=tuple(problems))


async def restore_agent_seeds(scope: WorldScope, seeds: Mapping[str, str]) -> list[str]:
    """Create the Secrets for the seeds of a key backup. Return the names of the Secrets that hold a different seed."""
    conflicting = []
    for name, seed in seeds.items():
        secret = await _find_secret(scope, name) or await _create_secret(scope, name, seed)
        if secret is not None and _seed_in(secret) != seed:
            conflicting.append(name)
    return conflicting


async def _find_secret(scope: WorldScope, name: str) -> Object | None:
    # A Secret that the user has created or restored by hand lacks the World's labels, so the applier does not have it.
    namespace = scope.world.metadata.namespace
    return scope.applier.get("Secret", name) or await scope.context.kube.get("Secret", namespace, name)


async def _create_secret(scope: WorldScope, name: str, seed: str) -> Object | None:
    secret = {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": metadata(scope.world.metadata, name, component="agent-keys"),
        "type": "Opaque",
        "immutable": True,
        "data": {_SEED_ENTRY: to_base64(seed.encode())},
    }
    return await scope.applier.create(secret)


def _seed_in(secret: Object) -> str | None:
    return parse_secret(data_of(secret).get(_SEED_ENTRY, b""))
