"""Helpers for the commands that start, change or share a world on this machine."""
