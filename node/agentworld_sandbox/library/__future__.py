# MicroPython never evaluates annotations, so ``from __future__ import annotations`` only has to find the name.
annotations = None
