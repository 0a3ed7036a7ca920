"""Pure functions that build a World's Kubernetes objects, and interpret the state of existing objects.

Nothing in this package does I/O. The ``reconcile`` package reads the inputs and writes the results.
"""
