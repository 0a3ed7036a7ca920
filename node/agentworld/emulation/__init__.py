"""Make rules that run in CPython compute the same values as in their modules, which run MicroPython.

CPython's results depend on the process (the order of a set), on its version (``sum``, ``statistics``, Unicode) and on
the machine (``math``). Fast and native worlds therefore run a script with other built-ins and modules
(``environment``), and with the syntax that bypasses these rewritten (``rewriting``). The module is the reference, so
nothing here affects a ledger. If its result cannot be computed, the rule fails with ``NotReproducible``.

The emulation makes float powers, functions such as ``math.sin`` and the first loop over a set slower than in plain
CPython. ``x * x``, ``math.sqrt``, ``math.hypot``, ``in`` and ``sorted`` of a set of strings or integers stay fast.

tests/unit/agentworld/test_emulation.py compares the two interpreters.
"""
