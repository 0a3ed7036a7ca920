"""Run the CLI with a node that reloads its files ten times as often, for tests that wait for many policy changes."""

from __future__ import annotations

from agentworld_cli import main
from agentworld_node import node

if __name__ == "__main__":
    node.RELOAD_INTERVAL_SECONDS /= 10
    main()
