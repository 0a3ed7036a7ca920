"""List the changes of a module's rows with their values.

Most changes are listed in an event. The rows that a world starts with are only in its genesis, and the rows that a
rollback restores are only in the state before it.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import takewhile
from typing import Any

from agentworld_client.audit.checkpoint import prove_genesis
from agentworld_client.audit.history import fetch_events, state_at
from agentworld_client.events import EventFilter
from agentworld_client.formats.event_records import BlockRecords, Record
from agentworld_client.formats.json_format import document
from agentworld_client.source import WorldSource
from agentworld_core.codec import decode_value
from agentworld_core.ledger.genesis import chain_from_genesis
from agentworld_core.messages import Genesis
from agentworld_core.world.kernel import replay_events
from agentworld_core.world.modules.apply import MODULE_ROLLED_BACK
from agentworld_core.world.modules.state_records import EarlierRow, RowRecord
from agentworld_util.columns import as_fields

GENESIS_EVENT = "genesis"
"""The value of the column ``event`` for a row that the world starts with."""


def read_initial_rows(genesis: Genesis, wanted: EventFilter) -> Iterator[Record]:
    """Yield a record at height 0 for each selected row of the genesis."""
    prove_genesis(genesis)
    records = BlockRecords({"height": 0, "timestamp_ms": genesis.created_at_ms})
    for key, data in chain_from_genesis(genesis).tree.items(b"row/"):
        _, module_id, path = key.decode().split("/", 2)
        if wanted.takes_row(module_id, path):
            value = document(decode_value(data))
            yield _create_record(records, value, name=GENESIS_EVENT, cause="", module_id=module_id, path=path)


async def read_row_changes(source: WorldSource, block: Mapping[str, Any], wanted: EventFilter) -> list[Record]:
    """Return a record for each selected row that the events of a block have changed."""
    records, changes = BlockRecords(block), []
    for event in block["events"]:
        kind, cause, module_id = event["kind"], event["caused_by"], event["payload"]["module_id"]
        rows = await _find_restored_rows(source, event) if kind == MODULE_ROLLED_BACK else event["payload"]["rows"]
        changes += [
            _create_record(records, value, name=kind, cause=cause, module_id=module_id, path=path)
            for path, value in rows.items()
            if wanted.takes_row(module_id, path)
        ]
    return changes


def _create_record(records: BlockRecords, value: Any, *, name: str, cause: str, module_id: str, path: str) -> Record:
    table, _, key = path.partition("/")
    fields = {} if value is None else as_fields(value)
    return records.create(name, fields, cause=cause, module_id=module_id, table=table, key=key, deleted=value is None)


async def _find_restored_rows(source: WorldSource, rollback: Mapping[str, Any]) -> dict[str, Any]:
    """Return the new value of each row that a rollback has changed, by ``TABLE/KEY``. A deleted row is None."""
    height, module_id = rollback["tick"], rollback["payload"]["module_id"]
    tree = await state_at(source, await source.genesis(), height - 1)
    events = await fetch_events(source, await source.block(height))
    tree = replay_events(tree, takewhile(lambda event: event.event_id < rollback["event_id"], events))
    prefix, restored = EarlierRow.key(module_id, ""), {}
    for key, data in tree.items(prefix):
        path, value = key[len(prefix) :].decode(), decode_value(data)
        if tree.get(RowRecord.key(module_id, path)) != (None if value is None else data):
            restored[path] = document(value)
    return restored
