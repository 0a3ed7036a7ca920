"""Distribute directories and revocations."""
