"""Tests for the validation of a World's object store settings."""

from __future__ import annotations

import pytest

from agentworld_core.manifests.fields import InvalidManifest
from tests.unit.core.manifests.samples import world


@pytest.mark.parametrize(
    ("store", "says"),
    [
        ({"region": "eu"}, "spec.storage.objectStore.bucket: is required"),
        ({"bucket": "My_Worlds"}, "objectStore.bucket: is not the name of a bucket (got 'My_Worlds'); use 3 to 63"),
        ({"bucket": "worlds", "endpoint": "minio:9000"}, "objectStore.endpoint: is not the URL of a host"),
        ({"bucket": "worlds", "endpoint": "http://id:key@minio"}, "objectStore.endpoint: is not the URL of a host"),
        ({"bucket": "worlds", "secretRef": {"name": "../key"}}, "secretRef.name: is not the name of a Secret"),
        ({"bucket": "worlds", "accessKey": "x"}, "objectStore.accessKey: is not a field"),
    ],
)
def test_invalid_object_store_is_rejected_without_revealing_credentials(store: dict[str, object], says: str) -> None:
    with pytest.raises(InvalidManifest) as caught:
        world(storage={"objectStore": store})
    assert says in str(caught.value)
    assert "id:key" not in str(caught.value)


@pytest.mark.parametrize("storage", [{}, {"objectStore": {"bucket": "worlds"}}])
def test_pruning_requires_a_bucket_that_nodes_can_write_to(storage: dict[str, object]) -> None:
    with pytest.raises(InvalidManifest, match=r"spec\.storage\.pruneToBucket: requires objectStore with a secretRef"):
        world(storage={**storage, "pruneToBucket": True})
