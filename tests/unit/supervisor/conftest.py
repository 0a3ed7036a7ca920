"""The supervisor is tested against the same world as the node."""

from tests.unit.node.conftest import alone, node
from tests.unit.operator.key_caches import cached_key_operations

__all__ = ["alone", "cached_key_operations", "node"]
