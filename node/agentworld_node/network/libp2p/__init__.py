"""libp2p as a guest of the network: TCP, noise, yamux, gossipsub 1.1, Kademlia, and framed streams for requests.

It is for nodes that speak nothing else, and for programs on other implementations of libp2p. Its host lives with a trio
loop in a thread of its own. Nothing that a peer sends ends the process: a host that breaks down is started again.
"""

from agentworld_node.network.libp2p.lazy_import import lean_imports

with lean_imports():
    from agentworld_node.network.libp2p.adapter import Guest

__all__ = ["Guest"]
