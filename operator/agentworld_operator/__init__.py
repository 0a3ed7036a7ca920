"""The Kubernetes operator, which turns Worlds and their related resources into running worlds.

The operator is level-triggered: a watch event only queues the affected World. The reconcile then reads the current
state, plans without side effects, applies the differences, and patches the status once. If nothing has to change, it
writes nothing.

To follow a World from the watch event to its pods, read ``watches``, ``controller`` and ``reconcile.world``, in this
order.
"""
