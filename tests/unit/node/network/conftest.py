"""The adapter comes before what tests import of libp2p, which cannot be imported whole with our packages."""

import agentworld_node.network.libp2p  # noqa: F401
