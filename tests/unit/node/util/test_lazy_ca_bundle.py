"""Contexts made within the block, against a TLS server whose certificate only the system's list can vouch for."""

from __future__ import annotations

import datetime
import ipaddress
import ssl
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from agentworld_node.util.lazy_ca_bundle import late_certificates


@pytest.fixture
def certificate(tmp_path: Path) -> Path:
    """A file with the certificate of 127.0.0.1, which has signed itself, and its key."""
    key = ec.generate_private_key(ec.SECP256R1())
    name, now = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "127.0.0.1")]), datetime.datetime.now(datetime.UTC)
    day = datetime.timedelta(days=1)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, now - day, now + day)
    address = x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address("127.0.0.1"))])
    signed = builder.add_extension(address, critical=False).sign(key, hashes.SHA256())
    form = (serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    file = tmp_path / "server.pem"
    file.write_bytes(signed.public_bytes(serialization.Encoding.PEM) + key.private_bytes(*form))
    return file


async def _answer(certificate: Path, client: ssl.SSLContext) -> str:
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(certificate)

    async def hello(_request: web.Request) -> web.Response:
        return web.Response(text="hello")

    app = web.Application()
    app.router.add_get("/", hello)
    runner = web.AppRunner(app)
    await runner.setup()
    try:
        site = web.TCPSite(runner, "127.0.0.1", 0, ssl_context=server)
        await site.start()
        port = runner.addresses[0][1]
        connector = aiohttp.TCPConnector(ssl=client)
        async with aiohttp.ClientSession(connector=connector) as session:
            return await (await session.get(f"https://127.0.0.1:{port}/")).text()
    finally:
        await runner.cleanup()


async def test_a_context_has_the_certificates_of_the_system_when_it_connects(
    certificate: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with late_certificates():
        context = ssl.create_default_context()
    assert context.cert_store_stats()["x509"] == 0
    monkeypatch.setenv("SSL_CERT_FILE", str(certificate))
    assert await _answer(certificate, context) == "hello"
    assert await _answer(certificate, context) == "hello"


async def test_it_trusts_nobody_else(certificate: Path) -> None:
    with late_certificates():
        context = ssl.create_default_context()
    with pytest.raises(aiohttp.ClientConnectorCertificateError):
        await _answer(certificate, context)


def test_other_contexts_are_as_ever(certificate: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    before = dict(vars(ssl.SSLContext))
    with late_certificates():
        pass
    assert dict(vars(ssl.SSLContext)) == before
    monkeypatch.setenv("SSL_CERT_FILE", str(certificate))
    assert ssl.create_default_context().cert_store_stats()["x509"] == 1
