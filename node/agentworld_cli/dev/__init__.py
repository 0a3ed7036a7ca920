"""Helpers for ``dev``, some of which ``follow`` and ``time`` share."""
