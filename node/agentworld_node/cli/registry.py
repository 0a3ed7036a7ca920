"""The list of ``agentworld`` commands, with the sections, order and summaries of ``agentworld --help``.

The list lets the program show its help without importing any command. To add a command, list it here and create
``commands/NAME.py``.
"""

from __future__ import annotations

import keyword

SECTIONS: dict[str, dict[str, str]] = {
    "Run a world on this machine": {
        "up": "Start a world: a small one unless you say more",
        "status": "Show how a world and its nodes are",
        "list": "List the worlds of this machine",
        "init": "Write the manifests of a small world, to edit them",
        "apply": "Change a world that runs, from its manifests",
        "time": "Pause a world, let it make one step, or let it run faster",
        "share": "Invite others into a world: links to look and to play",
        "down": "Stop a world; its data stays",
        "restore": "Make a world again from its bucket",
        "fork": "Begin another future: a world of your own, from any height of any world",
        "reset": "Start a world over: delete its past and its keys",
    },
    "Run a world with others": {
        "card": "Make the keys of your party, and a card that says who you are",
        "found": "Found a world with the parties of some cards",
        "invite": "Print the invitation to a shared world",
        "join": "Run your part of a shared world, by its invitation",
    },
    "Act in a world": {
        "keys": "Make and look at keys",
        "submit": "Sign and submit actions",
        "head": "Show the newest block",
        "follow": "Show what happens, block by block",
        "events": "Print what has happened as a table",
        "types": "Print the actions and events of a world as types for Python or TypeScript",
        "mcp": "Let language models live in a world, by the Model Context Protocol",
    },
    "Audit a world": {
        "observe": "Watch a world from anywhere, with one address and the hash of its genesis",
        "show": "Look at an archive in a browser",
        "verify": "Check or replay a world, trusting nothing but its genesis",
        "inspect": "Look at a block, a value or a receipt, with what proves it",
        "diff": "Show what changed in the state between two heights",
        "compare": "Find where two sources of a world part",
        "export": "Write a world into an archive",
        "import": "Make the data folder of a node from an archive",
        "directory": "Who could sign at which height, with the proof",
        "audit": "A node's log of accepted and refused keys",
        "evidence": "Proofs that a validator voted twice",
        "records": "Check records of what models read and did against the ledger",
        "revocations": "See whether all validators know which keys are revoked",
    },
    "Change its rules": {
        "dev": "Write rules: each save is in force a moment later",
        "module": "Try, bring in and look at modules",
        "proposal": "Propose, approve and apply changes",
        "governance": "Sign who is a member and which keys count, also without a network",
        "effect": "What modules ask for outside of the world",
    },
    "Look after nodes": {
        "node": "Run one node",
        "network": "See who is connected, who has what, and what is wrong",
        "consensus": "See how the next block is decided",
        "writer": "Choose the writer, which orders the actions",
        "alerts": "See whether alerts arrive, and test where they go",
        "dead-letters": "Alerts that no sink took: see them, send them again, drop them",
        "store": "Check, mend and shrink the data folder of a node",
        "version": "Print the version",
    },
}


def _module_name(command: str) -> str:
    """Return the full name of the module that implements a command."""
    name = command.replace("-", "_")
    if keyword.iskeyword(name):
        name += "_"
    return f"agentworld_node.cli.commands.{name}"


MODULES = {command: _module_name(command) for section in SECTIONS.values() for command in section}
