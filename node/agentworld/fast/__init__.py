"""The fast mode of an in-process world: the same rules in CPython, without signatures, blocks or WebAssembly.

An action or a beat takes one of two paths, which share one mutable state (``draft``):

- The kernel executes built-in actions, events and every unusual case. It calls the scripts in this interpreter
  (``scripts``), so its refusals, limits and order of events are those of a real world.
- ``shortcut`` executes the common case without the kernel: a beat, a registration or a custom action that one script
  handles, and whose events no module receives. ``outputs`` stores the changes of its rules.

``chain`` puts the actions into unsigned blocks, and ``journal`` builds their receipts and events only on demand.
``memory``, ``escapes`` and ``caches`` reset the objects of a script between its calls.
``payload_check`` remembers valid payloads. ``stand_ins`` postpones the build of a script for new parameter values.
"""
