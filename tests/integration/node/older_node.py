"""The command line of a node that speaks libp2p alone, as those of the releases do with a node of today."""

from __future__ import annotations

from agentworld_node import node
from agentworld_node.cli import main
from tests.integration.network.older import OlderNetwork

if __name__ == "__main__":
    node.TlsNetwork = OlderNetwork
    main()
