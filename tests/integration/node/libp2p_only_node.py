"""Run the CLI with a network that speaks only libp2p."""

from __future__ import annotations

from agentworld_cli import main
from agentworld_node import node
from tests.integration.network.libp2p_only import Libp2pOnlyNetwork

if __name__ == "__main__":
    node.TlsNetwork = Libp2pOnlyNetwork
    main()
