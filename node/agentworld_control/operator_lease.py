"""The names on the Lease with which an operator claims a namespace. The kubectl plugin reads it too."""

LEASE = "operator.agentworld.dev"
"""The name of the Lease in every namespace that has Worlds.

It cannot collide with a World's Leases, because their names contain no dots.
"""

RENEWS_ON_DEMAND = "agentworld.dev/renews-on-demand"
"""The annotation that names the holder, if it renews the Lease only while it changes something or when it is asked."""

ELECTION = "agentworld.dev/election"
"""The annotation with the ``namespace/name`` of the Lease that the holder's installation renews all the time."""

CONTENDER = "agentworld.dev/contender"
"""The annotation with which another operator asks whether the holder is alive. A renewal removes it."""
