"""Entry point of ``python -m agentworld_node``."""

from agentworld_cli import main

main()
