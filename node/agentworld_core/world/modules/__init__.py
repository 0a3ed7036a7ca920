"""Modules: user-supplied WebAssembly code that is stored in the world state and runs in a deterministic sandbox.

A module subscribes to actions and events. A *reducer* keeps state between calls, and a *pure* module does not. The
action or event that causes a call is its *trigger*. Calls are metered in *fuel*, which manifests call gas.

Start with ``execution`` for how modules are called, ``apply`` for how their events change the state, and ``governance``
for how they are installed.
"""
