"""Helpers for the commands that prepare and sign governance documents, and that found or join a shared world."""
