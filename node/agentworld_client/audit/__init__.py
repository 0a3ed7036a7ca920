"""Verify, replay, compare and export a world."""
