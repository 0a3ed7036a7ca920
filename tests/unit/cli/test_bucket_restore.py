"""The bucket URL, the credentials and the advice of a restore."""

from unittest.mock import Mock

import pytest

from agentworld_cli.bucket_restore import LONG_HISTORY_BLOCKS, RestoreJob, _find_credentials, _parse_bucket_url
from agentworld_core.errors import InvalidField, NotFound

pytestmark = pytest.mark.quick


SECRET = {"kind": "Secret", "metadata": {"name": "s3"}, "stringData": {"accessKeyId": "a", "secretAccessKey": "b"}}


@pytest.fixture(autouse=True)
def _no_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("ACCESS_KEY_ID", "SECRET_ACCESS_KEY", "SESSION_TOKEN", "REGION", "DEFAULT_REGION", "ENDPOINT_URL"):
        monkeypatch.delenv(f"AWS_{name}", raising=False)
    for name in ("ENDPOINT_URL_S3", "ROLE_ARN", "WEB_IDENTITY_TOKEN_FILE", "CA_BUNDLE"):
        monkeypatch.delenv(f"AWS_{name}", raising=False)


@pytest.mark.parametrize("folder", ["my backups/größe", "my%20backups/gr%C3%B6%C3%9Fe"])
def test_bucket_url_is_accepted_plain_or_percent_encoded(folder):
    store, world_id = _parse_bucket_url(f"http://127.0.0.1:9000/worlds/{folder}/aurora", "")
    assert (store.bucket, store.prefix, world_id) == ("worlds", "my backups/größe", "aurora")


@pytest.mark.parametrize("from_snapshot", [False, True])
def test_a_long_or_damaged_history_suggests_the_snapshot(capsys, from_snapshot):
    job = Mock(from_snapshot=from_snapshot, plan=Mock(point=Mock(height=LONG_HISTORY_BLOCKS)))
    option = "--height" if from_snapshot else "--from-snapshot"
    with pytest.raises(NotFound, match=option), RestoreJob._reading_blocks(job, "restoring"):
        raise NotFound("has no segment with block 3")
    assert ("--from-snapshot" in capsys.readouterr().err) != from_snapshot


async def test_local_nodes_cannot_fetch_the_history_with_a_session_token():
    job = Mock(credentials={}, store_spec=Mock(uses_workload_identity=False))
    with pytest.raises(InvalidField, match="AWS_SESSION_TOKEN"):
        await RestoreJob._check_access_of_nodes(job)


def test_aws_environment_variables_provide_credentials_region_and_endpoint(monkeypatch):
    with pytest.raises(InvalidField, match="or set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"):
        _find_credentials([])
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "id")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "key")
    assert _find_credentials([]) == ("", {"accessKeyId": b"id", "secretAccessKey": b"key"})
    assert _find_credentials([("s3.yaml", SECRET)]) == ("s3", {"accessKeyId": b"a", "secretAccessKey": b"b"})
    monkeypatch.setenv("AWS_REGION", "eu-west-1")
    monkeypatch.setenv("AWS_ENDPOINT_URL", "http://127.0.0.1:9000")
    store, _ = _parse_bucket_url("s3://worlds/aurora", "")
    assert (store.url, store.region) == ("http://127.0.0.1:9000", "eu-west-1")
    monkeypatch.setenv("AWS_SESSION_TOKEN", "expires")
    assert _find_credentials([])[1]["session token"] == b"expires"
