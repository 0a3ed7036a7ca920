"""The optional libp2p transport: TCP, Noise, yamux, gossipsub 1.1, Kademlia, and framed streams for requests.

It serves programs that use other libp2p implementations. The libp2p host runs on a trio event loop in a separate
thread. No input from a peer can terminate the process: if the host crashes, it is restarted.
"""

from agentworld_node.network.libp2p.lazy_import import lazy_imports

with lazy_imports():
    from agentworld_node.network.libp2p.adapter import Libp2pAdapter

__all__ = ["Libp2pAdapter"]
