"""A protected node that the tests of one file share."""

import pytest

from tests.integration.node.protected_node import ProtectedNode
from tests.waiting import until


@pytest.fixture(scope="module")
def process(tmp_path_factory):
    """The running node. A file overrides this fixture if it needs another world or policy."""
    with ProtectedNode(tmp_path_factory.mktemp("protected")) as node:
        yield node


@pytest.fixture
async def node(process):
    """The shared node, once it is ready and has its initial policy again."""
    await process.apply()
    await until(process.is_ready, "the node is ready")
    return process
