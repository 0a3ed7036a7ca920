"""Describe how a proposal would change a world's API: added, removed and changed actions, events and fields."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from agentworld_client.description import described_by, field_text, find_undeclared_tables
from agentworld_client.errors import GatewayError
from agentworld_client.gateway import GatewayClient
from agentworld_client.governance.client import read_record
from agentworld_core.codec import Value
from agentworld_core.errors import InvalidField, NotFound
from agentworld_core.hashing import content_id
from agentworld_core.world.modules.change_sets import ChangeSet, parse_changes
from agentworld_core.world.modules.manifest import parse_manifest
from agentworld_core.world.modules.sandbox import InvalidModule
from agentworld_core.world.modules.state_records import ActiveRecord, PreviousRecord, RegistryRecord


async def changes_for_clients(client: GatewayClient, changes: dict[str, Value], *, code: bytes = b"") -> list[str]:
    """Return one sentence for each way in which a change set alters the actions, events or tables of modules.

    ``code`` is the code of a new version, which need not be in the ledger yet.
    """
    if not changes:
        return []
    change_set, lines = parse_changes(changes), []
    versions = {change.module_id: "" for change in change_set.deactivate} | {
        change.module_id: change.version for change in change_set.activate
    }
    for change in change_set.rollback:
        if previous := await read_record(client, PreviousRecord, change.module_id):
            versions[change.module_id] = previous.version
    for module_id, version in sorted(versions.items()):
        active = await read_record(client, ActiveRecord, module_id)
        try:
            old = await _describe_version(client, module_id, active.version if active else "", None)
            new = await _describe_version(client, module_id, version, change_set, code=code)
        except (GatewayError, InvalidField, InvalidModule, NotFound) as error:
            lines.append(f"{module_id}: cannot determine the changes: {error}")
        else:
            for part in ("action", "event"):
                changed = _differences(part, old.get(f"{part}s", {}), new.get(f"{part}s", {}))
                lines += [f"{module_id}: {line}" for line in changed]
            # A renamed table starts empty, which is easy to miss.
            old_tables = old["rows"] if isinstance(old.get("rows"), list) else []
            for table in find_undeclared_tables(new, old_tables):
                lines.append(f"{module_id}: the table {table} is no longer used; its rows stay in the state")
    return lines


def describe_key_changes(changes: dict[str, Value]) -> list[str]:
    """Return a phrase for each key that a change set assigns, and for each agent that it bans."""
    return [assignment.describe() for assignment in parse_changes(changes).agent_keys] if changes else []


async def _describe_version(
    client: GatewayClient, module_id: str, version: str, changes: ChangeSet | None, *, code: bytes = b""
) -> Mapping[str, Any]:
    """Return the description of a module version that is registered or is part of ``changes``.

    The result is empty if ``version`` is empty. Raises NotFound for an unknown version.
    """
    if not version:
        return {}
    new_modules = (*changes.register, *changes.upgrade) if changes else ()
    proposed = next(
        (module for module in new_modules if (module.module_id, module.version) == (module_id, version)), None
    )
    if (record := proposed or await read_record(client, RegistryRecord, module_id, version)) is None:
        raise NotFound(f"version {version} does not exist")
    manifest = parse_manifest(record.manifest)
    if content_id(code) != manifest.wasm_hash:
        code = await client.blob(manifest.wasm_hash)
    description: Mapping[str, Any] = described_by([(manifest, code)])["modules"][module_id]
    return description


def _differences(noun: str, old: Mapping[str, Any], new: Mapping[str, Any]) -> Iterator[str]:
    """Yield a sentence for each difference between two sets of payload schemas. ``noun`` is "action" or "event"."""
    for kind in sorted({*old, *new}):
        old_fields, new_fields = (schemas.get(kind, {}).get("properties") for schemas in (old, new))
        if kind not in new:
            yield f"the {noun} {kind} is removed"
        elif kind not in old:
            yield f"the {noun} {kind} is added" + (f", with the fields {', '.join(new_fields)}" if new_fields else "")
        elif (old_fields is None) != (new_fields is None):
            yield f"{kind} " + (
                "no longer declares its fields"
                if new_fields is None
                else f"now declares its fields: {', '.join(new_fields)}"
            )
        elif old_fields is not None and new_fields is not None:
            yield from (f"{kind} no longer has the field {name}" for name in old_fields if name not in new_fields)
            for name in new_fields:
                now = field_text(new[kind], name)
                before = field_text(old[kind], name) if name in old_fields else ""
                if not before:
                    adjective = "required" if name in new[kind].get("required", ()) else "optional"
                    field = f"{adjective} field" if noun == "action" else "field"
                    yield f"{kind} has the new {field} {name}" + (f" ({now})" if noun == "action" else "")
                elif now != before:
                    yield f"the field {name} of {kind} changes from ({before}) to ({now})"
