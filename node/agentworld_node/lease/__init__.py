"""Leader election by lease: the lease stores, the loop that acquires and renews a lease, and planned handovers.

The main lease elects the leader, which wire messages call the *writer*.
Further leases elect the node that runs a background task. The election rules are in ``agentworld_core.ordering.lease``.
"""
