"""Import our libp2p adapter before tests import libp2p, which cannot be imported in full with our dependencies."""

import agentworld_node.network.libp2p  # noqa: F401
