"""Continuous backup to an object store."""
