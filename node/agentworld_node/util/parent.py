"""How a node knows the supervisor that has started it."""

from __future__ import annotations

PARENT_VARIABLE = "AGENTWORLD_PARENT_PID"
"""The environment variable with the process ID of the supervisor's fork server, which exits with the supervisor.

Only the nodes of a supervisor have it.
"""
