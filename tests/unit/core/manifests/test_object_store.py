"""Tests for the validation of a World's object store settings."""

import pytest

from agentworld_core.manifests.fields import InvalidManifest
from tests.unit.core.manifests.samples import world


@pytest.mark.parametrize(
    ("store", "field"),
    [
        pytest.param({"region": "eu"}, "bucket", id="no bucket"),
        pytest.param({"bucket": "My_Worlds"}, "bucket", id="invalid bucket"),
        pytest.param({"bucket": "worlds", "endpoint": "minio:9000"}, "endpoint", id="no scheme"),
        pytest.param({"bucket": "worlds", "endpoint": "http://id:key@minio"}, "endpoint", id="credentials"),
        pytest.param({"bucket": "worlds", "secretRef": {"name": "../key"}}, "secretRef.name", id="invalid Secret"),
        pytest.param({"bucket": "worlds", "accessKey": "x"}, "accessKey", id="unknown field"),
    ],
)
def test_invalid_object_store_is_rejected_without_revealing_credentials(store, field, text_snapshot):
    with pytest.raises(InvalidManifest) as caught:
        world(storage={"objectStore": store})
    assert caught.value.field == f"spec.storage.objectStore.{field}"
    assert "id:key" not in str(caught.value)
    assert str(caught.value) == text_snapshot


@pytest.mark.parametrize("storage", [{}, {"objectStore": {"bucket": "worlds"}}])
def test_pruning_requires_a_bucket_that_nodes_can_write_to(storage):
    with pytest.raises(InvalidManifest) as caught:
        world(storage={**storage, "pruneToBucket": True})
    assert caught.value.field == "spec.storage.pruneToBucket"
    assert "objectStore" in caught.value.message
    assert "secretRef" in caught.value.message
