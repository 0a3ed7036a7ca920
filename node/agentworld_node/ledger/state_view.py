"""Query the world state at one height as JSON: single values with Merkle proofs, and paginated lists."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from agentworld_client.events import module_state
from agentworld_client.formats.json_format import document
from agentworld_core.codec import decode_value, encode
from agentworld_core.dataclass import dataclass
from agentworld_core.ledger.chain import ChainState
from agentworld_core.world.modules.state_records import ModuleStateRecord
from agentworld_core.world.tree import Tree


@dataclass(frozen=True)
class StateView:
    """The world state after one block, with the height and the hashes that identify it."""

    height: int
    block_hash: str
    state_root: str
    tree: Tree

    @classmethod
    def of(cls, chain: ChainState) -> StateView:
        """Return a view of the state at the head of a chain."""
        return cls(chain.height, chain.block_hash, chain.state_root, chain.tree)

    def identity(self) -> dict[str, Any]:
        """Return the JSON fields that identify this state in every response."""
        return {"height": self.height, "block_hash": self.block_hash, "state_root": self.state_root}

    def read(self, key: str, *, proof: bool) -> dict[str, Any]:
        """Return the JSON response for the value under a key, with a Merkle proof if ``proof`` is set."""
        encoded_key = key.encode()
        data = self.tree.get(encoded_key)
        response: dict[str, Any] = {"key": key, "found": data is not None, **self.identity()}
        if data is not None:
            response |= _value_fields(key, data)
        if proof:
            response["proof"] = encode(self.tree.prove(encoded_key)).hex()
        return response

    def entries(
        self,
        prefix: str,
        *,
        after: str,
        limit: int,
        max_bytes: int,
        since: StateView | None = None,
        convert: Callable[[dict[str, Any]], Any] = lambda entry: entry,
    ) -> dict[str, Any]:
        """Return one page of the entries whose keys start with ``prefix`` and sort after ``after``, as JSON.

        With an earlier state in ``since``, only the entries that differ from it are listed, with the old value in
        ``before``.

        A page has at most ``limit`` entries and about ``max_bytes`` bytes, but the first entry is included even if it
        is larger. ``next`` is the value of ``after`` for the next page, or None on the last page. Each entry is passed
        through ``convert`` before the next one is decoded.
        """
        entries: list[Any] = []
        key = ""
        next_key: str | None = None
        size = 0
        start, last = prefix.encode(), after.encode()
        changes: Iterable[tuple[bytes, bytes | None, bytes | None]]
        if since is None:
            changes = ((encoded_key, None, data) for encoded_key, data in self.tree.items(start, after=last))
        else:
            changes = self.tree.changes(since.tree, start, after=last)
        for encoded_key, before, data in changes:
            size += len(before or b"") + len(data or b"")
            if len(entries) == limit or (entries and size > max_bytes):
                next_key = key
                break
            key = encoded_key.decode()
            entry = {"key": key}
            if before is not None:
                entry["before"] = document(decode_value(before))
            entries.append(convert(entry if data is None else entry | _value_fields(key, data)))
        return {"prefix": prefix, **self.identity(), "entries": entries, "next": next_key}


def _value_fields(key: str, data: bytes) -> dict[str, Any]:
    """Return the JSON fields for a state value: its decoded form, and its CBOR encoding in hexadecimal.

    For the state record of a module, the field ``state`` also holds the module's own state, decoded.
    """
    value = decode_value(data)
    fields = {"value": document(value), "value_cbor": data.hex()}
    if key.startswith(ModuleStateRecord.KEY.format("")) and isinstance(value, dict):
        fields["state"] = document(module_state(value["state"]))
    return fields
