"""Network of a node: a port, its adapter on TLS streams, and libp2p as a guest of that."""
