"""Command list of ``agentworld``, and its output formats."""

from __future__ import annotations

import json
import sys
from enum import StrEnum
from typing import Any

from agentworld_core.terminal import visible

SECTIONS: dict[str, dict[str, tuple[str, str]]] = {
    "Run a world on this machine": {
        "up": ("commands.up", "Start a world: a small one unless you say more"),
        "status": ("commands.submit", "Show how a world and its nodes are"),
        "list": ("commands.up", "List the worlds of this machine"),
        "init": ("commands.up", "Write the manifests of a small world, to edit them"),
        "apply": ("commands.up", "Change a world that runs, from its manifests"),
        "time": ("commands.time", "Pause a world, let it make one step, or let it run faster"),
        "share": ("commands.share", "Invite others into a world: links to look and to play"),
        "down": ("commands.up", "Stop a world; its data stays"),
        "restore": ("commands.restore", "Make a world again from its bucket"),
        "fork": ("commands.fork", "Begin another future: a world of your own, from any height of any world"),
        "reset": ("commands.up", "Start a world over: delete its past and its keys"),
    },
    "Run a world with others": {
        "card": ("commands.party", "Make the keys of your party, and a card that says who you are"),
        "found": ("commands.party", "Found a world with the parties of some cards"),
        "invite": ("commands.party", "Print the invitation to a shared world"),
        "join": ("commands.party", "Run your part of a shared world, by its invitation"),
    },
    "Act in a world": {
        "keys": ("commands.keys", "Make and look at keys"),
        "submit": ("commands.submit", "Sign and submit actions"),
        "head": ("commands.head", "Show the newest block"),
        "follow": ("commands.follow", "Show what happens, block by block"),
        "events": ("commands.follow", "Print what has happened as a table"),
        "types": ("commands.types", "Print the actions and events of a world as types for Python or TypeScript"),
        "mcp": ("commands.mcp", "Let language models live in a world, by the Model Context Protocol"),
    },
    "Audit a world": {
        "observe": ("commands.observe", "Watch a world from anywhere, with one address and the hash of its genesis"),
        "show": ("commands.observe", "Look at an archive in a browser"),
        "verify": ("commands.verify", "Check or replay a world, trusting nothing but its genesis"),
        "inspect": ("commands.inspect", "Look at a block, a value or a receipt, with what proves it"),
        "diff": ("commands.verify", "Show what changed in the state between two heights"),
        "compare": ("commands.verify", "Find where two sources of a world part"),
        "export": ("commands.verify", "Write a world into an archive"),
        "import": ("commands.verify", "Make the data folder of a node from an archive"),
        "directory": ("commands.directory", "Who could sign at which height, with the proof"),
        "audit": ("commands.audit", "A node's log of accepted and refused keys"),
        "evidence": ("commands.evidence", "Proofs that a validator voted twice"),
        "records": ("commands.mcp", "Check records of what models read and did against the ledger"),
        "revocations": ("commands.revocations", "See whether all validators know which keys are revoked"),
    },
    "Change its rules": {
        "dev": ("commands.dev", "Write rules: each save is in force a moment later"),
        "module": ("commands.proposal", "Try, bring in and look at modules"),
        "proposal": ("commands.proposal", "Propose, approve and apply changes"),
        "governance": ("commands.governance", "Sign who is a member and which keys count, also without a network"),
        "effect": ("commands.effect", "What modules ask for outside of the world"),
    },
    "Look after nodes": {
        "node": ("commands.node", "Run one node"),
        "network": ("commands.network", "See who is connected, who has what, and what is wrong"),
        "consensus": ("commands.consensus", "See how the next block is decided"),
        "writer": ("commands.consensus", "Choose the writer, which orders the actions"),
        "alerts": ("commands.alerts", "See whether alerts arrive, and test where they go"),
        "dead-letters": ("commands.alerts", "Alerts that no sink took: see them, send them again, drop them"),
        "store": ("commands.store", "Check, mend and shrink the data folder of a node"),
        "version": ("app", "Print the version"),
    },
}

MODULES = {name: module for section in SECTIONS.values() for name, (module, _) in section.items()}


# Output formats, and JSON output; tables are in ``output``, which is slower to import.


class Output(StrEnum):
    """The forms of output."""

    table = "table"
    json = "json"


def print_json(value: Any) -> None:
    """Prints one JSON document on one line of standard output."""
    print_line(json.dumps(value, separators=(",", ":"), default=str))


def print_line(line: str) -> None:
    """Prints a line on standard output at once."""
    sys.stdout.write(visible(line) + "\n")
    sys.stdout.flush()
