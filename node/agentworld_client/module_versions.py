"""Choose the version under which a module is registered. A version can be registered only once."""

from __future__ import annotations

from collections.abc import Mapping

from agentworld_client.gateway import GatewayClient
from agentworld_client.governance import read_record
from agentworld_core.codec import Value, decode_value
from agentworld_core.world.modules.genesis_modules import next_version
from agentworld_core.world.modules.state_records import ActiveRecord, RegistryRecord


async def choose_version(client: GatewayClient, manifest: Mapping[str, Value], *, is_placeholder: bool) -> str:
    """Return the version to publish a module under: one that it already has in the world, or else a free one.

    The manifest's own version is used if it is free. ``is_placeholder`` means that the author did not choose that
    version, as with Python rules, so it is used only for the first version of a module.
    """
    module_id, version = str(manifest["module_id"]), str(manifest["version"])
    registered = await _read_manifests(client, module_id)
    if not registered or (version not in registered and not is_placeholder):
        return version
    active = await read_record(client, ActiveRecord, module_id)
    start = version if active is None else active.version
    for candidate in (start, version, *registered):
        if registered.get(candidate) == {**manifest, "version": candidate}:
            return candidate
    return await find_free_version(client, module_id, start)


async def find_free_version(client: GatewayClient, module_id: str, version: str) -> str:
    """Return this version if it is not registered, or else the first one after it that is not."""
    while await read_record(client, RegistryRecord, module_id, version) is not None:
        version = next_version(version)
    return version


async def _read_manifests(client: GatewayClient, module_id: str) -> dict[str, dict[str, Value]]:
    prefix = RegistryRecord.key(module_id, "").decode()
    return {
        entry["key"].removeprefix(prefix): RegistryRecord.from_value(
            decode_value(bytes.fromhex(entry["value_cbor"]))
        ).manifest
        for entry in await client.state_entries(prefix)
    }
