"""Command list of ``agentworld``, and its output formats."""

from __future__ import annotations

import json
import sys
from enum import StrEnum
from typing import Any

from agentworld_core.terminal import visible

SECTIONS: dict[str, dict[str, tuple[str, str]]] = {
    "Run a world on this machine": {
        "up": ("worlds", "Start a world: a small one unless you say more"),
        "status": ("agents", "Show how a world and its nodes are"),
        "list": ("worlds", "List the worlds of this machine"),
        "init": ("worlds", "Write the manifests of a small world, to edit them"),
        "apply": ("worlds", "Change a world that runs, from its manifests"),
        "time": ("holding", "Pause a world, let it make one step, or let it run faster"),
        "share": ("sharing", "Invite others into a world: links to look and to play"),
        "down": ("worlds", "Stop a world; its data stays"),
        "restore": ("restoring", "Make a world again from its bucket"),
        "fork": ("forking", "Begin another future: a world of your own, from any height of any world"),
        "reset": ("worlds", "Start a world over: delete its past and its keys"),
    },
    "Run a world with others": {
        "card": ("parties", "Make the keys of your party, and a card that says who you are"),
        "found": ("parties", "Found a world with the parties of some cards"),
        "invite": ("parties", "Print the invitation to a shared world"),
        "join": ("parties", "Run your part of a shared world, by its invitation"),
    },
    "Act in a world": {
        "keys": ("keys", "Make and look at keys"),
        "submit": ("agents", "Sign and submit actions"),
        "head": ("head", "Show the newest block"),
        "follow": ("following", "Show what happens, block by block"),
        "events": ("following", "Print what has happened as a table"),
        "types": ("client_types", "Print the actions and events of a world as types for Python or TypeScript"),
        "mcp": ("models", "Let language models live in a world, by the Model Context Protocol"),
    },
    "Audit a world": {
        "observe": ("observing", "Watch a world from anywhere, with one address and the hash of its genesis"),
        "show": ("observing", "Look at an archive in a browser"),
        "verify": ("auditing", "Check or replay a world, trusting nothing but its genesis"),
        "inspect": ("inspecting", "Look at a block, a value or a receipt, with what proves it"),
        "diff": ("auditing", "Show what changed in the state between two heights"),
        "compare": ("auditing", "Find where two sources of a world part"),
        "export": ("auditing", "Write a world into an archive"),
        "import": ("auditing", "Make the data folder of a node from an archive"),
        "directory": ("directories", "Who could sign at which height, with the proof"),
        "audit": ("audit_log", "A node's log of accepted and refused keys"),
        "evidence": ("evidence", "Proofs that a validator voted twice"),
        "records": ("models", "Check records of what models read and did against the ledger"),
        "revocations": ("revocations", "See whether all validators know which keys are revoked"),
    },
    "Change its rules": {
        "dev": ("developing", "Write rules: each save is in force a moment later"),
        "module": ("governance", "Try, bring in and look at modules"),
        "proposal": ("governance", "Propose, approve and apply changes"),
        "governance": ("signing", "Sign who is a member and which keys count, also without a network"),
        "effect": ("effects", "What modules ask for outside of the world"),
    },
    "Look after nodes": {
        "node": ("nodes", "Run one node"),
        "network": ("network", "See who is connected, who has what, and what is wrong"),
        "consensus": ("consensus", "See how the next block is decided"),
        "writer": ("consensus", "Choose the writer, which orders the actions"),
        "alerts": ("alerts", "See whether alerts arrive, and test where they go"),
        "dead-letters": ("alerts", "Alerts that no sink took: see them, send them again, drop them"),
        "store": ("store", "Check, mend and shrink the data folder of a node"),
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
