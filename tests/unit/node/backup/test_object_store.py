"""The object store client explains each bucket error in one sentence, and never reveals the credentials."""

import asyncio
import contextlib
import datetime
import ipaddress
import ssl
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from agentworld_client.bucket.object_store import OverwriteRefused, open_store, secrets_from_directory
from agentworld_core.errors import NotAvailable, TooLarge
from agentworld_core.manifests.delivery_spec import SecretName
from agentworld_core.manifests.world_spec import ObjectStoreSpec, StorageSpec
from agentworld_core.membership.revocation import RevocationSet
from agentworld_node.backup.uploader import BucketUploader
from tests.unit.node.material import settings_of
from tests.waiting import eventually

pytestmark = pytest.mark.real_time

KEY_ID, KEY = "AKIDEXAMPLE", "very-secret"


class Store:
    """A fake S3 server that records requests and returns the response that the test sets."""

    def __init__(self) -> None:
        self.answer: Callable[[], web.Response] = web.Response
        self.requests: list[web.Request] = []
        self.url = ""
        self.body = b""

    async def take(self, request: web.Request) -> web.Response:
        self.body = await request.read()
        self.requests.append(request)
        return self.answer()


@pytest.fixture
async def store() -> AsyncIterator[Store]:
    store, app = Store(), web.Application()
    app.router.add_route("*", "/{path:.*}", store.take)
    async with TestServer(app) as server:
        store.url = str(server.make_url("")).rstrip("/")
        yield store


@pytest.fixture
def secrets(tmp_path: Path) -> Path:
    (tmp_path / "s3_accessKeyId").write_text(f"{KEY_ID}\n")
    (tmp_path / "s3_secretAccessKey").write_text(f"{KEY}\n")
    return tmp_path


def spec(url: str, **fields: object) -> ObjectStoreSpec:
    return ObjectStoreSpec(bucket="worlds", endpoint=url, secret_ref=SecretName(name="s3"), **fields)


def refusal(status: int, code: str) -> Callable[[], web.Response]:
    text = f"<Error><Code>{code}</Code><AWSAccessKeyId>{KEY_ID}</AWSAccessKeyId></Error>"
    return lambda: web.Response(status=status, text=text, content_type="application/xml")


async def problem(spec: ObjectStoreSpec, secrets: Path) -> str:
    """Return the error message of a failed upload, after checking that it contains no credentials."""
    with pytest.raises(NotAvailable) as caught, open_store(spec, secrets_from_directory(secrets), "aurora") as bucket:
        await bucket.put("ab/abcd", b"data")
    assert KEY_ID not in str(caught.value)
    assert KEY not in str(caught.value)
    assert caught.value.__suppress_context__
    return str(caught.value).replace(spec.url, "<endpoint>")


@pytest.mark.parametrize(
    "answer",
    [
        *(
            pytest.param(refusal(status, code), id=code)
            for status, code in (
                (403, "SignatureDoesNotMatch"),
                (403, "InvalidObjectState"),
                (403, "SecondLevelDomainForbidden"),
                (403, "InvalidRegion"),
                (403, "RequestTimeTooSkewed"),
                (403, "QuotaExceeded"),
                (507, "XMinioStorageFull"),
                (404, "NoSuchBucket"),
                (301, "PermanentRedirect"),
                (400, "AuthorizationHeaderMalformed"),
                (400, "Odd"),
            )
        ),
        pytest.param(lambda: web.Response(text="<html>hello</html>"), id="html"),
    ],
)
async def test_s3_errors_are_explained_with_a_remedy(store, secrets, answer, text_snapshot):
    store.answer = answer
    assert await problem(spec(store.url), secrets) == text_snapshot


async def test_the_quota_of_garage_is_not_reported_as_denied_access(store, secrets):
    text = "<Error><Code>AccessDenied</Code><Message>Forbidden: Bucket size quota is reached</Message></Error>"
    store.answer = lambda: web.Response(status=403, text=text)
    assert "is full" in await problem(spec(store.url), secrets)


@pytest.mark.parametrize("status", [403, 409, 412])
async def test_a_refused_upload_succeeds_only_if_the_bucket_has_its_content(store, secrets, status):
    def answer() -> web.Response:
        if store.requests[-1].method == "PUT":
            return refusal(status, "Refused")()
        if not store.requests[-1].path.endswith("/kept"):
            return web.Response(status=404)
        return web.Response(body=b"data", headers={"Last-Modified": "Tue, 22 Dec 2026 10:00:00 GMT", "ETag": "x"})

    store.answer = answer
    with open_store(spec(store.url), secrets_from_directory(secrets), "aurora") as bucket:
        await bucket.put("kept", b"data")
        for other in (b"", b"date", b"more data"):
            with pytest.raises(OverwriteRefused):
                await bucket.put("kept", other)
    assert f"({status} Refused)" in await problem(spec(store.url), secrets)


async def test_a_session_token_is_sent_with_the_key(store, secrets):
    store.answer = lambda: web.Response(headers={"ETag": "x"})
    with open_store(spec(store.url), secrets_from_directory(secrets), "aurora", session_token=KEY_ID) as bucket:
        await bucket.put("ab/abcd", b"data")
    assert store.requests[0].headers["X-Amz-Security-Token"] == KEY_ID


async def test_uploads_send_checksums_to_a_bucket_with_object_lock(store, secrets, monkeypatch):
    monkeypatch.setattr("agentworld_node.backup.index.writes_segments", lambda _ledger: False)
    wants = "Content-MD5 OR x-amz-checksum- HTTP header is required for Put Object requests with Object Lock parameters"
    blob_id, taken = "ab" * 32, dict[str, bytes]()

    def answer() -> web.Response:
        request = store.requests[-1]
        if request.method in ("HEAD", "GET") and "list-type" not in request.query:
            data = taken.get(request.path)
            stamps = {"Last-Modified": "Tue, 22 Dec 2026 10:00:00 GMT", "ETag": "x"}
            return web.Response(status=404) if data is None else web.Response(body=data, headers=stamps)
        if request.method == "GET":
            return web.Response(text="<ListBucketResult></ListBucketResult>", content_type="application/xml")
        if "x-amz-checksum-sha256" not in request.headers:
            text = f"<Error><Code>InvalidRequest</Code><Message>{wants}</Message></Error>"
            return web.Response(status=400, text=text, content_type="application/xml")
        taken[request.path] = store.body
        return web.Response(headers={"ETag": "x"})

    store.answer = answer
    ledger: Any = SimpleNamespace(
        genesis=SimpleNamespace(world_id="aurora", parameters=SimpleNamespace(snapshot_interval=256)),
        genesis_hash="cd" * 32,
        facts=SimpleNamespace(backup_scan=""),
        chain=SimpleNamespace(carried=[]),
        revocations=RevocationSet(),
        first_height=1,
        height=1,
        failure=None,
        retention=SimpleNamespace(keeps_history=True),
        blobs_at=lambda _height: [blob_id],
        blob=lambda _id: b"data",
        ids_at=lambda _height: (blob_id, blob_id),
    )
    storage = StorageSpec(object_store=spec(store.url))
    bucket = BucketUploader(
        ledger=ledger, settings=settings_of(storage=storage, recovery_point_ms=1000, secrets_folder=str(secrets))
    )
    bucket._scanner.scan = bucket._scanner.sweep = AsyncMock()  # the blocks are made up
    filling = asyncio.create_task(bucket.run())
    await eventually(lambda: bucket.is_complete, what="the whole bucket")
    filling.cancel()
    page = f"/worlds/aurora/{'cd' * 32}/blocks/000000000001"
    *blobs, last = taken
    assert {*blobs} == {f"/worlds/aurora/cd/{'cd' * 32}", f"/worlds/aurora/ab/{blob_id}"}
    assert last == page


async def test_an_unreachable_endpoint_is_reported(secrets, unused_tcp_port, text_snapshot):
    away = spec(f"http://127.0.0.1:{unused_tcp_port}")
    assert await problem(away, secrets) == text_snapshot


async def test_an_untrusted_certificate_is_reported(secrets, tmp_path, text_snapshot):
    key, name = ec.generate_private_key(ec.SECP256R1()), x509.Name([])
    now = datetime.datetime.now(datetime.UTC)
    unsigned = x509.CertificateBuilder(name, name, key.public_key(), 1, now, now + datetime.timedelta(days=1))
    alternative = x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address("127.0.0.1"))])
    certificate = unsigned.add_extension(alternative, critical=True).sign(key, hashes.SHA256())
    both = tmp_path / "both.pem"
    both.write_bytes(
        key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()) + certificate.public_bytes(Encoding.PEM)
    )
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(both)
    server = TestServer(web.Application(), scheme="https")
    await server.start_server(ssl=context)
    async with server:
        says = await problem(spec(str(server.make_url("")).rstrip("/")), secrets)
    assert says == text_snapshot


async def test_a_port_without_tls_is_reported_as_a_tls_error(store, secrets):
    assert "failed the TLS handshake" in await problem(spec(store.url.replace("http:", "https:")), secrets)


async def test_aws_environment_variables_do_not_override_the_manifest(store, secrets, monkeypatch, unused_tcp_port):
    monkeypatch.setenv("AWS_ENDPOINT_URL_S3", f"http://127.0.0.1:{unused_tcp_port}")
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "another")
    monkeypatch.setenv("AWS_SESSION_TOKEN", "another")
    store.answer = lambda: web.Response(headers={"ETag": "x"})
    with open_store(
        spec(store.url, prefix="/games//eu/", region="eu-1"), secrets_from_directory(secrets), "aurora"
    ) as bucket:
        await bucket.put("ab/abcd", b"data")
    (put,) = store.requests
    assert (put.method, put.path) == ("PUT", "/worlds/games/eu/aurora/ab/abcd")
    assert f"Credential={KEY_ID}/" in put.headers["Authorization"]
    assert "/eu-1/s3/" in put.headers["Authorization"]
    assert "X-Amz-Security-Token" not in put.headers


async def test_rotated_credentials_are_used_before_the_old_ones_are_rejected(store, secrets, text_snapshot):
    store.answer = lambda: web.Response(headers={"ETag": "x"})
    key_id = secrets / "s3_accessKeyId"

    async def put_until_it_is_gone() -> None:
        with open_store(spec(store.url), secrets_from_directory(secrets), "aurora") as bucket:
            while True:
                await bucket.put("ab/abcd", b"data")
                if "Credential=AKIDCHANGED/" in store.requests[-1].headers["Authorization"]:
                    key_id.unlink(missing_ok=True)
                else:
                    key_id.write_text("AKIDCHANGED")
                await asyncio.sleep(0.02)

    with pytest.raises(NotAvailable) as caught:
        await put_until_it_is_gone()
    assert "secretRef" in str(caught.value)
    assert str(caught.value) == text_snapshot


async def test_no_request_is_sent_without_credentials(store, tmp_path, text_snapshot):
    says = await problem(ObjectStoreSpec(bucket="worlds", endpoint=store.url), tmp_path)
    assert all(name in says for name in ("accessKeyId", "secretAccessKey", "secretRef"))
    assert says == text_snapshot
    assert await problem(spec(store.url), tmp_path) == says
    assert store.requests == []


def test_virtual_hosted_style_puts_the_bucket_in_the_host_name():
    assert ObjectStoreSpec(bucket="worlds").url == "https://s3.us-east-1.amazonaws.com"
    assert spec("https://oss.example.com/", path_style=False).url == "https://worlds.oss.example.com"


@pytest.mark.parametrize(
    ("endpoint", "region"),
    [
        ("https://s3.fr-par.scw.cloud", "fr-par"),
        ("https://s3.my-company.example.org", "us-east-1"),
        ("https://s3.eu-central-003.backblazeb2.com", "eu-central-003"),
        ("https://s3-eu-west-1.amazonaws.com/", "eu-west-1"),
        ("https://s3.dualstack.us-gov-west-1.amazonaws.com", "us-gov-west-1"),
        ("https://worlds.s3.ap-south-1.wasabisys.com", "ap-south-1"),
        ("https://s3.eusc-de-east-1.amazonaws.eu", "eusc-de-east-1"),
        ("https://s3.example.com", "us-east-1"),
        ("https://s3.internal.example.com", "us-east-1"),
        ("http://127.0.0.1:9000", "us-east-1"),
    ],
)
def test_the_signing_region_defaults_to_the_region_in_the_endpoint(endpoint, region):
    assert spec(endpoint).signing_region == region
    assert spec(endpoint, region="own").signing_region == "own"


def test_the_default_endpoint_is_derived_from_the_region():
    assert ObjectStoreSpec(bucket="worlds", region="eu-west-1").url == "https://s3.eu-west-1.amazonaws.com"
    assert ObjectStoreSpec(bucket="worlds", region="cn-north-1").url == "https://s3.cn-north-1.amazonaws.com.cn"
    assert ObjectStoreSpec(bucket="worlds", region="eusc-de-east-1").url == "https://s3.eusc-de-east-1.amazonaws.eu"


async def test_a_response_longer_than_its_content_length_is_aborted_at_the_limit(secrets):
    head = (
        b"HTTP/1.1 200 OK\r\nLast-Modified: Tue, 22 Dec 2026 10:00:00 GMT\r\nETag: x\r\nContent-Length: 5\r\n"
        b"Transfer-Encoding: chunked\r\n\r\n"
    )

    writers: list[asyncio.StreamWriter] = []

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writers.append(writer)
        await reader.readuntil(b"\r\n\r\n")
        writer.write(head)
        with contextlib.suppress(ConnectionError):
            while True:
                writer.write(b"10000\r\n" + b"x" * 0x10000 + b"\r\n")
                await writer.drain()

    server = await asyncio.start_server(answer, "127.0.0.1", 0)
    url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
    with open_store(spec(url), secrets_from_directory(secrets), "aurora") as bucket, pytest.raises(TooLarge):
        await bucket.get("ab/abcd", limit=1000)
    server.close()
    # The client's reset may arrive only after this test. The open socket would then fail a later test with a warning.
    for writer in writers:
        writer.transport.abort()
        with contextlib.suppress(ConnectionError):
            await writer.wait_closed()


@pytest.mark.parametrize("good_reads", [0, 2], ids=["at_the_start", "after_a_rotation"])
async def test_access_key_with_a_line_break_is_reported(good_reads):
    values = iter([b"good"] * good_reads)
    with (
        pytest.raises(NotAvailable, match="no usable credentials"),
        open_store(spec("http://127.0.0.1:1"), lambda _: next(values, b"two\nlines"), "aurora") as bucket,
    ):
        await bucket.folders()
