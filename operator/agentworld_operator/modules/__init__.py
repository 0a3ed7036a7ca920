"""Reconcile of WorldModules: build their source in a pod, and activate the result through the world's governance.

Start reading at ``reconcile``.
"""
