"""The recovery point: the longest time that a committed block waits before it is written to the bucket.

The default follows from the genesis, which never changes. Neither an upgrade nor a restore can therefore increase the
time that a world may lose, and the control plane needs no record of the release that created the world.
"""

from __future__ import annotations

from agentworld_core.messages import Genesis

DEFAULT_MS = 30_000
FIRST_VERSION_WITH_DEFAULT = 6
EARLIER_DEFAULT_MS = 10_000
"""The default of a world that began with an earlier protocol version."""


def recovery_point_ms(configured_ms: int | None, genesis: Genesis) -> int:
    """Return a world's recovery point, given the value of ``spec.backup.recoveryPoint`` if it is set."""
    if configured_ms is not None:
        return configured_ms
    return DEFAULT_MS if genesis.parameters.rules >= FIRST_VERSION_WITH_DEFAULT else EARLIER_DEFAULT_MS
