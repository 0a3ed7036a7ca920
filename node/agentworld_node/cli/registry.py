"""The list of ``agentworld`` commands, with the sections and summaries of ``agentworld --help``, and all aliases.

The list lets the program show its help without importing any command. To add a command, list it here and create
``commands/NAME.py``.
"""

from __future__ import annotations

import keyword

SECTIONS: dict[str, dict[str, str]] = {
    "Run a world on this machine": {
        "up": "Create or resume a world",
        "status": "Show the status of a world and its nodes",
        "list": "List the worlds on this machine",
        "init": "Create world.yaml with the manifests of a minimal world",
        "apply": "Apply manifests to a running world",
        "time": "Pause, step, resume or speed up a world",
        "share": "Share a world through links for viewing and playing",
        "down": "Stop a world and keep its data",
        "restore": "Restore a world from its bucket",
        "fork": "Create a new world from any height of another world",
        "reset": "Delete the blocks and keys of a world, to start over",
    },
    "Run a world with other parties": {
        "card": "Create your party's keys and its public identity card",
        "bootstrap": "Create a shared world from the cards of its parties",
        "invite": "Print the invitation to a shared world",
        "join": "Join a shared world by invitation, and run your nodes",
    },
    "Act in a world": {
        "keys": "Generate, show, replace and list keys",
        "submit": "Sign and submit actions",
        "head": "Show the latest block",
        "follow": "Stream blocks and their events",
        "events": "Print past events as CSV or JSON",
        "types": "Generate Python or TypeScript types for actions and events",
        "mcp": "Run a Model Context Protocol (MCP) server for LLM agents",
    },
    "Audit a world": {
        "observe": "Follow a remote world with a local read-only node",
        "show": "View an archive in the web UI",
        "verify": "Verify or replay a world, trusting only its genesis",
        "inspect": "Show a block, state value or receipt, with its proof",
        "diff": "Show how the state changed between two heights",
        "compare": "Find where two copies or forks of a world diverge",
        "export": "Export a world to an archive",
        "import": "Create a node's data directory from an archive",
        "directory": "Show, verify and restore the membership directory",
        "audit": "Follow, export and verify a node's audit log",
        "evidence": "List and verify proofs that a validator voted twice",
        "transcripts": "Verify the transcripts of LLM agents against the ledger",
        "revocations": "Check that all validators agree on the revoked keys",
    },
    "Change rules and membership": {
        "dev": "Develop rules, reloading them on every save",
        "module": "Build, test, publish and list modules",
        "proposal": "Propose, approve and apply changes",
        "governance": "Prepare and sign membership changes and key revocations",
        "effect": "List and settle the external effects that modules request",
    },
    "Operate nodes": {
        "node": "Run a single node",
        "network": "Show peers, locate content and diagnose connectivity",
        "consensus": "Show the state of the current consensus round",
        "leader": "Transfer leadership to another validator",
        "alerts": "Check alert delivery, and send a test alert",
        "dead-letters": "List, replay and delete undelivered alerts",
        "store": "Check, repair, copy and clean up a node's data directory",
        "version": "Print the version",
    },
}

ALIASES = {
    "agentworld bootstrap": "found",
    "agentworld leader": "writer",
    "agentworld transcripts": "records",
    "agentworld proposal dry-run": "shadow",
    "agentworld inspect rows --prefix": "--begins",
    "agentworld mcp --rate-limit": "--limit",
    "kubectl agentworld leader": "writer",
    "kubectl agentworld restart": "roll",
}
"""The commands and options that were released under another name, each with that name.

Both names behave identically. Command lists and shell completion of commands offer only the current name.
"""

_RUN = "To run rules, use `agentworld dev FILE`. To start a world, use `agentworld up`."
_LOGS = "A local world writes the files nodes/*/log in its data directory, which `agentworld list` shows."
GUESSES = {
    "help": "Use `agentworld --help`, or `agentworld COMMAND --help`.",
    "run": _RUN,
    "start": _RUN,
    "serve": _RUN,
    "stop": "To stop a world, use `agentworld down`.",
    "log": _LOGS,
    "logs": _LOGS,
}
"""Commands that other tools have and ``agentworld`` does not, each with a pointer to its counterpart."""


def _module_name(command: str) -> str:
    """Return the full name of the module that implements a command."""
    name = command.replace("-", "_")
    if keyword.iskeyword(name):
        name += "_"
    return f"agentworld_node.cli.commands.{name}"


MODULES = {command: _module_name(command) for section in SECTIONS.values() for command in section}
"""The module of each top-level command, by its name or alias."""
MODULES |= {alias: MODULES[name] for name in MODULES if (alias := ALIASES.get(f"agentworld {name}"))}
