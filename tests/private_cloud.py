"""A TLS server on loopback with a private CA, which acts as a bucket, a token service and a webhook."""

from __future__ import annotations

import contextlib
import datetime
import ipaddress
import os
import ssl
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat


def create_certificates(address: str = "127.0.0.1") -> tuple[str, str]:
    """Return the certificate of a new CA, and the key and certificate of a server that it has signed, as PEM."""
    ca_key, key = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
    ca_name, name = (x509.Name.from_rfc4514_string(f"CN={x509.random_serial_number()}") for _ in range(2))
    now, day = datetime.datetime.now(datetime.UTC), datetime.timedelta(days=1)
    ca = (
        x509.CertificateBuilder(ca_name, ca_name, ca_key.public_key(), 1, now - day, now + day)
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .add_extension(x509.KeyUsage(*[False] * 5, True, *[False] * 3), critical=True)  # only keyCertSign
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(ca_key.public_key()), critical=False)
    )
    leaf = (
        x509.CertificateBuilder(ca_name, name, key.public_key(), 2, now - day, now + day)
        .add_extension(x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address(address))]), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(ca_key.public_key()), critical=False)
    )
    ca_pem, leaf_pem = (item.sign(ca_key, hashes.SHA256()).public_bytes(Encoding.PEM).decode() for item in (ca, leaf))
    return ca_pem, key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode() + leaf_pem


class Cloud:
    """Records token ``exchanges`` and all other ``requests``. Its bucket is always empty."""

    def __init__(self, ca: str):
        self.ca, self.url = ca, ""
        self.exchanges: list[dict[str, object]] = []
        self.requests: list[web.Request] = []
        self.lifetime = datetime.timedelta(hours=1)
        self.refusal: tuple[int, str] | None = None

    async def handle(self, request: web.Request) -> web.Response:
        """Answer a request."""
        if request.path != "/sts":
            await request.read()
            self.requests.append(request)
            return web.Response(text="<ListBucketResult></ListBucketResult>", headers={"ETag": "x"})
        self.exchanges.append(dict(await request.post()))
        if self.refusal:
            return web.Response(status=self.refusal[0], text=self.refusal[1])
        expiry = datetime.datetime.now(datetime.UTC) + self.lifetime
        return web.Response(
            text="<AssumeRoleWithWebIdentityResponse><AssumeRoleWithWebIdentityResult><Credentials>"
            "<AccessKeyId>ASIATEMP</AccessKeyId><SecretAccessKey>secret</SecretAccessKey>"
            f"<SessionToken>session-{len(self.exchanges)}</SessionToken><Expiration>{expiry:%FT%TZ}</Expiration>"
            "</Credentials></AssumeRoleWithWebIdentityResult></AssumeRoleWithWebIdentityResponse>"
        )


@contextlib.asynccontextmanager
async def private_cloud(directory: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Cloud]:
    """Run the server, give this process a workload identity, and point every credential endpoint at the server."""
    ca, server_pem = create_certificates()
    (directory / "server.pem").write_text(server_pem)
    (directory / "token").write_text("first-token\n")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(directory / "server.pem")
    cloud, app = Cloud(ca), web.Application()
    app.router.add_route("*", "/{path:.*}", cloud.handle)
    server = TestServer(app, scheme="https")
    await server.start_server(ssl=context)
    async with server:
        cloud.url = str(server.make_url("")).rstrip("/")
        for name in list(os.environ):
            if name.startswith("AWS_") or name.lower().endswith("_proxy"):
                monkeypatch.delenv(name)
        for name in (
            "AWS_METADATA_ENDPOINT",
            "AWS_EC2_METADATA_SERVICE_ENDPOINT",
            "AWS_CONTAINER_CREDENTIALS_FULL_URI",
        ):
            monkeypatch.setenv(name, f"{cloud.url}/metadata")
        for name in ("AWS_ENDPOINT_URL_STS", "AWS_STS_ENDPOINT"):
            monkeypatch.setenv(name, f"{cloud.url}/sts")
        monkeypatch.setenv("AWS_ROLE_ARN", "arn:aws:iam::123456789012:role/worlds")
        monkeypatch.setenv("AWS_WEB_IDENTITY_TOKEN_FILE", str(directory / "token"))
        try:
            yield cloud
        finally:
            # An orderly TLS shutdown waits for the client's threads, which can outlast this event loop.
            for connection in server.runner.server.connections:
                if connection.transport is not None:
                    connection.transport.abort()
