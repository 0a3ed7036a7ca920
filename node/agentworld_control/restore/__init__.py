"""Key backup and restore."""
