"""The backup tests pass on MinIO, in a bucket with versions and a compliance lock."""

import pytest

from tests.integration import buckets, test_object_store, test_pruning, test_restore

pytestmark = pytest.mark.long


@pytest.fixture(autouse=True)
def minio(monkeypatch: pytest.MonkeyPatch) -> None:
    if not (buckets.MINIO_DIR / "minio").exists():
        pytest.skip("MinIO is not installed; install micromamba, then run `make minio`")
    for module in (test_object_store, test_pruning, test_restore):
        monkeypatch.setattr(module, "serving", buckets.serving_minio)
    monkeypatch.setattr(test_restore, "SESSION_TOKEN", "")  # unlike rclone, MinIO rejects an invented one


port = test_object_store.port
test_upload_survives_an_outage = test_object_store.test_blocks_are_uploaded_to_the_bucket_and_an_outage_is_tolerated
test_lenient_listing = test_object_store.test_server_accepts_the_signature_of_a_lenient_listing
test_pruned_history_stays_readable = test_pruning.test_history_of_a_pruned_world_stays_readable_from_the_bucket
test_lost_world_is_restored = test_restore.test_lost_world_is_restored_from_its_bucket
