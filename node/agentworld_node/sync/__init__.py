"""Synchronization between nodes: blocks, snapshots, blobs and signed sets, and the discovery of peers."""
