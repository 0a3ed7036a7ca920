"""Worlds on one machine: the supervisor, its node processes and its folder."""
