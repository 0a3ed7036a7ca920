"""The commands are tested against the same world as the node."""

from tests.unit.node.conftest import alone, node

__all__ = ["alone", "node"]
