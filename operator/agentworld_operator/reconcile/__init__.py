"""The steps of a World's reconcile, which read from and write to the API server and the nodes.

Start with ``world``, which runs the steps in order. The objects and statuses that they write are built in the ``plan``
package, which does no I/O.
"""
