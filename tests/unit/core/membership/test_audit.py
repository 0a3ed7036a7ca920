"""Tests for the hash chain of the audit log, which exposes the first changed, removed or inserted entry."""

import json
from typing import Any

import pytest

from agentworld_core.errors import AgentWorldError
from agentworld_core.membership.audit import APPLIED, DIRECTORY, AuditChain, is_entry, to_line

GENESIS = "a" * 64


def entry_fields(**changes: Any) -> dict[str, Any]:
    return {
        "time_ms": 5,
        "node_id": "v0",
        "kind": DIRECTORY,
        "about": {"epoch": 2},
        "asked_by": "",
        "outcome": APPLIED,
        "reason": "",
        "left_out": 0,
        **changes,
    }


def chain_of(count: int, genesis: str = GENESIS) -> list[bytes]:
    chain = AuditChain(genesis)
    return [to_line(chain.add(entry_fields(time_ms=number))) for number in range(count)]


def count_valid(lines: list[bytes], genesis: str = "") -> int:
    """Return the number of lines before the first one that fails verification."""
    chain = AuditChain(genesis)
    for number, line in enumerate(lines):
        try:
            chain.verify_next(line)
        except AgentWorldError:
            return number
    return len(lines)


def test_chain_verifies_from_the_genesis_or_from_any_later_entry():
    lines = chain_of(5)
    assert count_valid(lines, GENESIS) == count_valid(lines) == 5
    assert count_valid(lines[2:], GENESIS) == 3, "a node removes old entries"
    assert count_valid(lines, "b" * 64) == 0, "it is the log of another world"


@pytest.mark.parametrize(
    "spoil",
    [
        lambda lines: lines.pop(3),
        lambda lines: lines.insert(3, lines[2]),
        lambda lines: lines.__setitem__(3, lines[3].replace(b'"time_ms":3', b'"time_ms":4')),
        lambda lines: lines.__setitem__(3, chain_of(5, "b" * 64)[3]),
        lambda lines: lines.__setitem__(3, lines[3][:-5]),
        lambda lines: lines.__setitem__(3, b"[" * 100_000),
        lambda lines: lines.__setitem__(3, b"\xff"),
        lambda lines: lines.__setitem__(3, b"{}"),
        lambda lines: lines.__setitem__(3, b"1"),
    ],
)
def test_verification_stops_at_the_first_tampered_entry(spoil):
    lines = chain_of(5)
    spoil(lines)
    assert count_valid(lines) == 3


def test_unknown_fields_are_accepted_and_covered_by_the_hash():
    line = to_line(AuditChain(GENESIS).add(entry_fields(colour="red")))
    assert count_valid([line]) == 1
    assert count_valid([line.replace(b"red", b"tan")]) == 0


def test_entry_with_a_float_is_invalid():
    entry = json.loads(chain_of(1)[0])
    assert not is_entry(to_line({**entry, "about": {"epoch": 1.5}}))
