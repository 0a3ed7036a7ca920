"""State of a world at a height, as JSON: single values with their proofs, and lists."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from agentworld_client.events import module_state
from agentworld_client.json_format import document
from agentworld_core.codec import decode_value, encode
from agentworld_core.dataclass import dataclass
from agentworld_core.ledger.chain import ChainState
from agentworld_core.world.modules.state_records import ModuleStateRecord
from agentworld_core.world.tree import Tree


@dataclass(frozen=True)
class Moment:
    """The state after a block."""

    height: int
    block_hash: str
    state_root: str
    tree: Tree

    @classmethod
    def of(cls, chain: ChainState) -> Moment:
        """Returns that of the head."""
        return cls(chain.height, chain.block_hash, chain.state_root, chain.tree)

    def identity(self) -> dict[str, Any]:
        """Return the fields with which every answer names the state that it is about."""
        return {"height": self.height, "block_hash": self.block_hash, "state_root": self.state_root}

    def read(self, key: str, *, proof: bool) -> dict[str, Any]:
        """Returns what the state holds under a key, with the proof on request."""
        name = key.encode()
        data = self.tree.get(name)
        answer: dict[str, Any] = {"key": key, "found": data is not None, **self.identity()}
        if data is not None:
            answer |= _shown(key, data)
        if proof:
            answer["proof"] = encode(self.tree.prove(name)).hex()
        return answer

    def entries(
        self,
        prefix: str,
        *,
        after: str,
        limit: int,
        max_bytes: int,
        since: Moment | None = None,
        convert: Callable[[dict[str, Any]], Any] = lambda entry: entry,
    ) -> dict[str, Any]:
        """Returns the entries whose keys begin with a prefix: those behind ``after``.

        With an earlier moment in ``since`` they are those that differ from it, with what was there as ``before``.

        At most ``limit`` and about ``max_bytes``, but at least one; ``next`` is what to go on after, null at the end.
        Each entry goes through ``convert`` before the next one is decoded.
        """
        entries: list[Any] = []
        key = ""
        going_on: str | None = None
        size = 0
        start, last = prefix.encode(), after.encode()
        found: Iterable[tuple[bytes, bytes | None, bytes | None]]
        if since is None:
            found = ((name, None, data) for name, data in self.tree.items(start, after=last))
        else:
            found = self.tree.changes(since.tree, start, after=last)
        for name, before, data in found:
            size += len(before or b"") + len(data or b"")
            if len(entries) == limit or (entries and size > max_bytes):
                going_on = key
                break
            key = name.decode()
            entry = {"key": key}
            if before is not None:
                entry["before"] = document(decode_value(before))
            entries.append(convert(entry if data is None else entry | _shown(key, data)))
        return {"prefix": prefix, **self.identity(), "entries": entries, "next": going_on}


def _shown(key: str, data: bytes) -> dict[str, Any]:
    """Returns a value of the state as JSON and as it is encoded; ``state`` is that of a module, in plain words."""
    value = decode_value(data)
    shown = {"value": document(value), "value_cbor": data.hex()}
    if key.startswith(ModuleStateRecord.KEY.format("")) and isinstance(value, dict):
        shown["state"] = document(module_state(value["state"]))
    return shown
