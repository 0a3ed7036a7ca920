"""Admission of actions: verify the actions from clients and from gossip, and add them to the mempool."""
