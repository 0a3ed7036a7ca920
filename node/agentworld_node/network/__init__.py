"""Peer-to-peer networking: the Network interface, its TLS implementation, and an optional libp2p adapter."""
