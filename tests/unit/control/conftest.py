"""Fixtures that speed up the tests of the control plane."""

from tests.unit.operator.key_caches import cached_key_operations

__all__ = ["cached_key_operations"]
