"""Nodes and commands reach servers with a private CA, and use workload identity without any fallback."""

import datetime
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from agentworld_cli.bucket_restore import open_bucket
from agentworld_client.bucket.object_store import CONNECT_ATTEMPTS, open_store
from agentworld_client.bucket.workload_identity import WorkloadIdentityError, find_identity
from agentworld_core.errors import InvalidField, NotAvailable, NotFound
from agentworld_core.manifests.trust_spec import CA_BUNDLE_FILE
from agentworld_core.manifests.world_spec import ObjectStoreSpec
from agentworld_node.alerts.sinks import SinkFailed, _post
from agentworld_supervisor.manifests import RefusedManifests, parse_documents
from agentworld_util.ca_bundle import parse_ca_bundle
from tests.private_cloud import Cloud, create_certificates, private_cloud

pytestmark = [pytest.mark.quick, pytest.mark.real_time]


@pytest.fixture
async def cloud(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Cloud]:
    async with private_cloud(tmp_path, monkeypatch) as running:
        yield running


async def use_bucket(cloud: Cloud, ca_bundle: str) -> None:
    spec = ObjectStoreSpec(bucket="worlds", endpoint=cloud.url, credentials="WorkloadIdentity")
    with open_store(spec, lambda _: b"", "aurora", ca_bundle=ca_bundle) as store:
        await store.sizes("ab")
        await store.put("ab/cd", b"data")


def manifests(ca: str) -> list[tuple[str, object]]:
    spec = {"trust": {"caBundle": {"configMapKeyRef": {"name": "ca"}}}}
    return [
        ("a", {"apiVersion": "agentworld.dev/v1alpha1", "kind": "World", "metadata": {"name": "aurora"}, "spec": spec}),
        ("b", {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "ca"}, "data": {"ca.crt": ca}}),
    ]


async def test_one_exchange_signs_all_requests(cloud, monkeypatch):
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "another")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "another")
    await use_bucket(cloud, cloud.ca)
    await use_bucket(cloud, cloud.ca)
    assert [form["WebIdentityToken"] for form in cloud.exchanges] == ["first-token"]
    assert [request.headers["x-amz-security-token"] for request in cloud.requests] == ["session-1"] * 4
    assert "Credential=ASIATEMP/" in cloud.requests[0].headers["Authorization"]


async def test_expiring_key_is_renewed_with_the_rotated_token(cloud, tmp_path):
    cloud.lifetime = datetime.timedelta(minutes=1)
    await use_bucket(cloud, cloud.ca)
    (tmp_path / "token").write_text("second-token")
    await use_bucket(cloud, cloud.ca)
    assert cloud.exchanges[-1]["WebIdentityToken"] == "second-token"


@pytest.mark.parametrize(
    ("name", "value"),
    [("AWS_ROLE_ARN", ""), ("AWS_WEB_IDENTITY_TOKEN_FILE", ""), ("AWS_WEB_IDENTITY_TOKEN_FILE", "no")],
)
async def test_incomplete_identity_fails_before_any_request(cloud, monkeypatch, name, value):
    monkeypatch.setenv(name, value)
    with pytest.raises(NotAvailable, match=name):
        await use_bucket(cloud, cloud.ca)
    assert (cloud.exchanges, cloud.requests) == ([], [])


@pytest.mark.parametrize(("status", "cause"), [(403, "403 AccessDenied"), (200, "token service returned an invalid")])
async def test_failed_exchange_is_explained_without_the_token(cloud, status, cause):
    cloud.refusal = status, "<Error><Code>AccessDenied</Code><Message>first-token</Message></Error>"
    with pytest.raises(NotAvailable, match=cause) as caught:
        await use_bucket(cloud, cloud.ca)
    assert "first-token" not in str(caught.value)
    assert not cloud.requests


@pytest.mark.slow
@pytest.mark.parametrize("refusal", [(400, "Throttling"), (400, "IDPCommunicationError"), (503, ""), None])
async def test_temporary_failure_of_the_token_service_is_retried(cloud, monkeypatch, refusal):
    if refusal is None:  # the connection fails during a renewal
        cloud.lifetime = datetime.timedelta(minutes=1)
        await use_bucket(cloud, cloud.ca)
    failures, post = [refusal] * (CONNECT_ATTEMPTS + 1), aiohttp.ClientSession.post

    def failing_post(*arguments: Any, **options: Any) -> Any:
        if failures and refusal is None:
            raise aiohttp.ClientConnectionError(failures.pop())
        cloud.refusal = (refusal[0], f"<Code>{failures.pop()[1]}</Code>") if failures else None
        return post(*arguments, **options)

    monkeypatch.setattr(aiohttp.ClientSession, "post", failing_post)
    monkeypatch.setattr("agentworld_client.bucket.object_store.FIRST_PAUSE_SECONDS", 0.001)
    await use_bucket(cloud, cloud.ca)
    assert not failures


@pytest.mark.parametrize(
    ("region", "domain"), [("eu-west-1", "com"), ("cn-north-1", "com.cn"), ("eusc-de-east-1", "eu")]
)
def test_token_service_is_in_the_partition_of_the_region(region, domain):
    identity = find_identity({"AWS_ROLE_ARN": "role", "AWS_WEB_IDENTITY_TOKEN_FILE": "token"}, region)
    assert identity.endpoint == f"https://sts.{region}.amazonaws.{domain}"


def test_missing_variables_may_need_a_new_pod():
    with pytest.raises(WorkloadIdentityError, match="delete the pod"):
        find_identity({}, "eu-west-1")


def test_region_cannot_select_another_token_service():
    with pytest.raises(WorkloadIdentityError, match="not an AWS region"):
        find_identity({"AWS_ROLE_ARN": "role", "AWS_WEB_IDENTITY_TOKEN_FILE": "token"}, "localhost/")


async def test_bundle_adds_to_the_system_roots(cloud, tmp_path, monkeypatch):
    (tmp_path / "system.pem").write_text(cloud.ca)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "system.pem"))
    await use_bucket(cloud, create_certificates()[0])


async def test_sink_follows_changes_of_the_bundle(cloud, tmp_path):
    (tmp_path / CA_BUNDLE_FILE).write_text(cloud.ca)
    await _post(cloud.url, b"{}", {}, 60_000, secrets=tmp_path)
    for content, cause in ((create_certificates()[0], "not trusted.*caBundle"), ("text", "no certificate")):
        (tmp_path / CA_BUNDLE_FILE).write_text(content)
        with pytest.raises(SinkFailed, match=cause):
            await _post(cloud.url, b"{}", {}, 60_000, secrets=tmp_path)
    assert len(cloud.requests) == 1


@pytest.mark.parametrize("from_variable", [False, True])
async def test_restore_command_reaches_the_bucket(cloud, tmp_path, monkeypatch, from_variable):
    if from_variable:
        (tmp_path / "ca.pem").write_text(cloud.ca)
        monkeypatch.setenv("AWS_CA_BUNDLE", str(tmp_path / "ca.pem"))
    documents = [] if from_variable else manifests(cloud.ca)
    with pytest.raises(NotFound):
        async with open_bucket(f"{cloud.url}/worlds/aurora", documents, region="", genesis_hash=None):
            pass
    assert cloud.requests


def test_bundle_may_have_comments_a_bom_and_crlf():
    ca, _ = create_certificates()
    parsed = parse_documents(manifests(f"\ufeff# Zürich\n{ca}\n{ca}".replace("\n", "\r\n")))
    assert (parsed.secrets, parsed.notices) == ({CA_BUNDLE_FILE: (ca * 2).encode()}, ())


def test_invalid_bundle_is_refused():
    ca, with_key = create_certificates()
    for content in ("", with_key, ca + ca[:200], ca + ca[:100] + ca[200:], ca.replace("M", "ü")):
        with pytest.raises(RefusedManifests, match="caBundle"):
            parse_documents(manifests(content))
    with pytest.raises(InvalidField, match="PEM"):
        parse_ca_bundle(b"\x30\x82\xff")
