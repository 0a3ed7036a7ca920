"""The names and labels of the Secrets in which the operator records the modules that it manages."""

from __future__ import annotations

from collections.abc import Iterable

from agentworld_operator.resources.objects import Object, label, name_of

MODULE_WORLD_LABEL = "agentworld.dev/module-world"
MODULE_LABEL = "agentworld.dev/module"


def record_name(world_name: str, module_id: str) -> str:
    """Return the name of a module's record. It is unambiguous, because ids contain no dots."""
    return f"{world_name}.module.{module_id}"


def recorded_ids(world_name: str, secrets: Iterable[Object]) -> list[str]:
    """Return the ids of the modules of a World that have a record among these Secrets."""
    ids = {name_of(secret): label(secret, MODULE_LABEL) for secret in secrets}
    return [module_id for name, module_id in ids.items() if name == record_name(world_name, module_id)]
