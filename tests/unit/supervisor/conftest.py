"""The supervisor is tested against the same world as the node."""

from tests.unit.node.conftest import alone, node

__all__ = ["alone", "node"]
