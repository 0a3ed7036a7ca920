"""Read many records of one type with few requests.

Each request lists the state from the first record that is still missing. The next page is twice as long as the number
of records that the last one has settled. Neighbors therefore share a request, and the records that lie between distant
ones are skipped.
"""

from __future__ import annotations

import bisect
from collections.abc import Iterable

from agentworld_client.gateway import GatewayClient
from agentworld_core.world.state import Record

MAX_PAGE_ENTRIES = 256


async def read_records[R: Record, N: (str, int)](
    client: GatewayClient, kind: type[R], names: Iterable[N]
) -> dict[N, R]:
    """Return the records that exist, by name. They may be from different heights."""
    name_of = {kind.key(name).decode(): name for name in names}
    keys, prefix = sorted(name_of), kind.KEY.partition("{")[0]
    records, settled, page_size = {}, 0, len(keys)
    while settled < len(keys):
        page_size = min(page_size, len(keys) - settled, MAX_PAGE_ENTRIES)
        page = await client.state_entries(prefix, after=_just_before(keys[settled]), most=page_size)
        for entry in page:
            if entry["key"] in name_of:
                records[name_of[entry["key"]]] = kind.decode(bytes.fromhex(entry["value_cbor"]))
        if len(page) < page_size:
            break
        reached = max(bisect.bisect_right(keys, page[-1]["key"]), settled + 1)
        settled, page_size = reached, 2 * (reached - settled)
    return records


def _just_before(key: str) -> str:
    """Return a text that sorts between a key and all lower ones. Every character of an ID sorts before the tilde."""
    return f"{key[:-1]}{chr(ord(key[-1]) - 1)}~"
