"""A node's ledger of committed blocks: commits, queries, retention, and recovery after a restart."""
