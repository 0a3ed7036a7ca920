"""Pure planning logic that the operator and the local supervisor share.

From a world's manifests and its observed state, these modules derive the nodes, the genesis, the node configuration,
and the next step of a membership change or a rolling update. They perform no I/O.
"""
