"""Peer discovery, and the synchronization of blocks, snapshots, blobs, key revocations and evidence between nodes."""
