"""Choose the version under which a module is registered. A version can be registered only once."""

from __future__ import annotations

from collections.abc import Mapping

from agentworld_client.gateway import GatewayClient
from agentworld_client.governance.client import read_record
from agentworld_core.codec import Value, decode_value
from agentworld_core.world.modules.genesis_modules import next_version
from agentworld_core.world.modules.state_records import ActiveRecord, RegistryRecord


async def choose_version(client: GatewayClient, manifest: Mapping[str, Value], *, is_placeholder: bool) -> str:
    """Return the version number under which to publish a module.

    The version in ``manifest`` is used if it is free. Otherwise the result is the version of an identical module that
    is already registered, or else the next free version.

    ``is_placeholder`` means that the build chose the version and not the author, as for Python rules. Such a version is
    used as it is only if the world has no version of the module yet.
    """
    module_id, version = str(manifest["module_id"]), str(manifest["version"])
    active = await read_record(client, ActiveRecord, module_id)
    if active is not None and (is_placeholder or active.version == version):
        # A control plane asks on every pass, so an unchanged module must not cost a listing of all versions.
        record = await read_record(client, RegistryRecord, module_id, active.version)
        if record is not None and record.manifest == {**manifest, "version": active.version}:
            return active.version
    registered = await _read_manifests(client, module_id)
    if not registered or (version not in registered and not is_placeholder):
        return version
    start = version if active is None else active.version
    for candidate in (start, version, *registered):
        if registered.get(candidate) == {**manifest, "version": candidate}:
            return candidate
    return await _find_free_version(client, module_id, start)


async def _find_free_version(client: GatewayClient, module_id: str, version: str) -> str:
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
        for entry in await client.state_entries(prefix, most=None)
    }
