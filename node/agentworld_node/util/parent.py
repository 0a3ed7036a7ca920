"""How a node knows the supervisor that has started it."""

from __future__ import annotations

PARENT_VARIABLE = "AGENTWORLD_PARENT_PID"
"""The environment variable with the supervisor's process id. Only the nodes of a supervisor have it."""
