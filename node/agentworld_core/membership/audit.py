"""The hash-chained audit log of a node's membership changes.

Each entry is a JSON object on one line, and includes the hash of the previous entry. Changing, removing or inserting an
entry therefore changes all later hashes. The first entry links to the hash of the world's genesis.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from agentworld_core.codec import encode_value
from agentworld_core.errors import AgentWorldError, HashMismatch, InvalidField, StateMismatch
from agentworld_core.hashing import content_id

DIRECTORY, REVOCATION, RESTORE, COMPARISON, LOG = "directory", "revocation", "restore", "comparison", "log"
"""The kinds of entries. ``LOG`` is for events that concern the audit log itself."""
APPLIED, REFUSED = "applied", "refused"
"""The outcomes of an audit entry: the membership change was applied or refused.

An entry about a comparison of the nodes' revoked keys has the result of that comparison as its outcome instead.
"""

_FIELDS = {
    "sequence": int, "time_ms": int, "node_id": str, "kind": str, "about": dict, "asked_by": str, "outcome": str,
    "reason": str, "left_out": int, "previous_hash": str, "hash": str,
}  # fmt: skip
"""The required fields of an entry and their types. Later releases may add fields, which the hash covers too."""


class AuditChain:
    """The head of an audit log's hash chain, used to append entries or to verify them in order.

    Without a ``genesis_hash``, the first entry may link to any hash.
    """

    def __init__(self, genesis_hash: str = ""):
        self.sequence = 0
        self.hash = genesis_hash

    def add(self, facts: Mapping[str, Any]) -> dict[str, Any]:
        """Append an entry to the chain and return it: ``facts`` plus the sequence number and the hashes."""
        entry = {"sequence": self.sequence + 1, **facts, "previous_hash": self.hash}
        entry["hash"] = content_id(encode_value(entry))
        self.sequence, self.hash = entry["sequence"], entry["hash"]
        return entry

    def verify_next(self, line: bytes) -> dict[str, Any]:
        """Parse a log line, verify that it is the next entry of the chain, and advance the chain to it.

        Returns the entry, or raises an AgentWorldError. The first line may have any sequence number, because nodes
        delete old entries. If it is entry 1, it must link to the genesis.
        """
        entry = _parse_entry(line)
        if self.sequence > 0 or entry["sequence"] <= 1:
            if entry["sequence"] != self.sequence + 1:
                raise StateMismatch(f"must be {self.sequence + 1}", field="sequence", value=entry["sequence"])
            if self.hash and entry["previous_hash"] != self.hash:
                raise HashMismatch(f"must be {self.hash}", field="previous_hash", value=entry["previous_hash"])
        computed_hash = content_id(encode_value({name: value for name, value in entry.items() if name != "hash"}))
        if entry["hash"] != computed_hash:
            raise HashMismatch(f"the entry hashes to {computed_hash}", field="hash", value=entry["hash"])
        self.sequence, self.hash = entry["sequence"], entry["hash"]
        return entry


def to_line(entry: Mapping[str, Any]) -> bytes:
    """Serialize an audit entry as one line of JSON, without the trailing newline."""
    return json.dumps(entry, separators=(",", ":")).encode()


def _parse_entry(line: bytes) -> dict[str, Any]:
    try:
        entry = json.loads(line)
    except (ValueError, RecursionError) as error:
        raise InvalidField(f"is not valid JSON: {error}", field="entry") from error
    if not isinstance(entry, dict):
        raise InvalidField("must be a JSON object", field="entry")
    for name, kind in _FIELDS.items():
        if type(entry.get(name)) is not kind:
            raise InvalidField(f"is required and must be of type {kind.__name__}", field=name, value=entry.get(name))
    return entry


def is_entry(line: bytes) -> bool:
    """Return whether a line is a well-formed audit entry with a correct hash, regardless of its place in the chain."""
    try:
        AuditChain().verify_next(line)
    except AgentWorldError:
        return False
    return True
