"""The files in a node's data directory: the SQLite databases, the audit log and the cache of past states."""
