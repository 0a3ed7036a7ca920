import pytest


@pytest.fixture(autouse=True)
def _keep_buckets_until_the_nodes_have_stopped(monkeypatch):
    """Undo the patches last. A stopping node would otherwise retry its last upload to a bucket that has gone."""
