"""Run the CLI with a network that speaks only libp2p, as a released node does when it talks to a current one."""

from __future__ import annotations

from agentworld_cli import main
from agentworld_node import node
from tests.integration.network.older import OlderNetwork

if __name__ == "__main__":
    node.TlsNetwork = OlderNetwork
    main()
