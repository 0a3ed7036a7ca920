"""The fast mode of an in-process world: the same rules in CPython, without signatures, blocks or WebAssembly.

An action takes one of two paths, which share one mutable state (``draft``):

- The kernel executes built-in actions, beats, events and every unusual case. It calls the scripts in this interpreter
  (``scripts``), so its refusals, limits and order of events are those of a real world.
- ``shortcut`` executes the common case without the kernel: an action that one script handles, and whose events no
  module receives.

``chain`` puts the actions into unsigned blocks, and ``journal`` builds their receipts and events only on demand.
"""
