"""Every TLS client trusts the same certificates. A client with Python's defaults refuses the plain CA."""

from __future__ import annotations

import contextlib
import json
import re
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import aiohttp
import pykube
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from cryptography import x509

from agentworld.studies import openai_model
from agentworld.studies.api_errors import ApiError
from agentworld_client.bucket.lenient_listing import LenientListing
from agentworld_client.bucket.object_store import explained_errors
from agentworld_client.bucket.workload_identity import WorkloadIdentity, WorkloadIdentityError
from agentworld_client.gateway import GatewayClient
from agentworld_core.access import ServerCertificate
from agentworld_core.errors import AgentWorldError
from agentworld_core.manifests.world_spec import ObjectStoreSpec
from agentworld_node.alerts import sinks
from agentworld_node.lease.kubernetes import KubernetesLeases, KubernetesLeaseStore
from agentworld_node.players.discovery import KeySource, load_keys
from agentworld_operator import kube
from agentworld_operator.errors import KubernetesError, choose_remedy
from agentworld_operator.watches import watch_registry, watch_settings
from agentworld_util.ca_bundle import apply_trust_policy, create_tls_context
from agentworld_util.certificates import load_key_pair
from tests.authority import Authority

ROOT = Path(__file__).resolve().parents[2]
PLAIN, INTERMEDIATE = Authority(is_plain=True), Authority(Authority())
ACCEPTED = {"plain CA": PLAIN.issue(), "intermediate CA": INTERMEDIATE.issue()}
REFUSED = {
    "wrong name": PLAIN.issue(["other.test"]),
    "foreign CA": Authority(is_plain=True).issue(),
    "expired": PLAIN.issue(from_day=-2, to_day=-1),
}
ERRORS = (AgentWorldError, ApiError, ConnectionError, WorkloadIdentityError, aiohttp.ClientError, sinks.SinkFailed)


@dataclass
class Server:
    """A TLS server that answers every request with an error. The files of its clients are in ``directory``."""

    directory: Path
    context: ssl.SSLContext
    url: str = ""
    was_reached: bool = False

    def present(self, certificate: ServerCertificate) -> None:
        load_key_pair(self.context, (certificate.chain + certificate.private_key).encode())

    def write_kubeconfig(self, cluster: dict[str, object], user: dict[str, str]) -> None:
        document = {
            "clusters": [{"name": "c", "cluster": {"server": self.url, **cluster}}],
            "users": [{"name": "u", "user": user}],
            "contexts": [{"name": "x", "context": {"cluster": "c", "user": "u"}}],
            "current-context": "x",
        }
        (self.directory / "config").write_text(json.dumps(document))

    async def answer(self, _request: web.BaseRequest) -> web.Response:
        self.was_reached = True
        return web.Response(status=400, text="no", headers={"Connection": "close"})


@pytest.fixture
async def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Server]:
    (tmp_path / "cas").write_text(PLAIN.pem + INTERMEDIATE.pem)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "cas"))
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "config"))
    monkeypatch.setattr("kubernetes.aio.config.kube_config.KUBE_CONFIG_DEFAULT_LOCATION", str(tmp_path / "config"))
    server = Server(tmp_path, ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))
    listener = RawTestServer(server.answer)
    await listener.start_server(ssl=server.context)
    server.url = f"https://127.0.0.1:{listener.port}"
    server.write_kubeconfig({"certificate-authority": str(tmp_path / "cas")}, {"token": "t"})
    forget_system_cas()
    yield server
    forget_system_cas()
    await listener.close()


def forget_system_cas() -> None:
    create_tls_context.cache_clear()
    openai_model._load_tls_context.cache_clear()


async def operator(_server: Server) -> None:
    api = await kube.connect()
    try:
        await api.read_path("/version")
    finally:
        await api.close()


async def watches(server: Server) -> None:
    (login,) = watch_registry(Mock(), AsyncMock())._activities.get_all_handlers()
    async with (await login.fn(settings=watch_settings())).aiohttp_session as session:
        await session.get(server.url, middlewares=(), raise_for_status=True)


async def lease(server: Server) -> None:
    leases = KubernetesLeases("default", configure=lambda: pykube.KubeConfig.from_file(server.directory / "config"))
    await KubernetesLeaseStore(leases, "lease").read()


async def gateway(server: Server, **options: object) -> None:
    async with GatewayClient(server.url, patience=0, **options) as client:
        await client.status()


async def gateway_with_ca_file(server: Server) -> None:
    await gateway(server, ca_file=server.directory / "cas")


async def gateway_with_session(server: Server, tls: ssl.SSLContext | bool = True) -> None:
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=tls)) as session:
        await gateway(server, session=session)


async def alert_sink(server: Server) -> None:
    await sinks._post(server.url, b"{}", {}, 60_000, secrets=server.directory)


async def alert_proxy(server: Server) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sinks, "proxy_for", AsyncMock(return_value=server.url))
        await sinks._post(server.url.replace("https:", "http:"), b"{}", {}, 60_000, secrets=server.directory)


async def issuer(server: Server) -> None:
    await load_keys(KeySource(issuer=server.url, key_set="", ca_bundle=""))


async def token_service(server: Server) -> None:
    token_file = server.directory / "config"
    await WorkloadIdentity("role", token_file, endpoint=server.url, session_name="s", ca_bundle="").current_key()


async def bucket_listing(server: Server) -> None:
    spec = ObjectStoreSpec(bucket="worlds", endpoint=server.url)
    key = {"access_key_id": "a", "secret_access_key": "b", "token": None}
    with explained_errors(spec):
        await LenientListing(spec=spec, prefix="w", credential=lambda: key, ca_bundle="").list_with_delimiter_async("")


async def model(server: Server) -> None:
    await openai_model.OpenAIModel("m", server.url, api_key="secret-key")({"messages": []})


async def model_proxy(server: Server) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("http_proxy", server.url)
        patch.setenv("no_proxy", "")
        url = server.url.replace("https:", "http:")
        await openai_model.OpenAIModel("m", url, api_key="secret-key")({"messages": []})


Client = Callable[[Server], Awaitable[None]]
KUBERNETES_CLIENTS = [operator, watches, lease]
GATEWAY_CLIENTS = [gateway, gateway_with_ca_file, gateway_with_session]
OTHER_CLIENTS = [alert_sink, alert_proxy, issuer, token_service, bucket_listing, model, model_proxy]


@pytest.mark.parametrize("client", KUBERNETES_CLIENTS + GATEWAY_CLIENTS + OTHER_CLIENTS)
@pytest.mark.parametrize("case", [*ACCEPTED, *REFUSED])
async def test_every_client_trusts_the_same_certificates(server, client, case):
    server.present((ACCEPTED | REFUSED)[case])
    with pytest.raises(ERRORS, match="TLS|CERTIFICATE_VERIFY_FAILED" if case in REFUSED else None) as caught:
        await client(server)
    assert server.was_reached == (case in ACCEPTED), caught.value


@pytest.mark.parametrize("client", KUBERNETES_CLIENTS)
@pytest.mark.filterwarnings("ignore::urllib3.exceptions.InsecureRequestWarning")
async def test_a_kubeconfig_can_add_a_client_certificate_and_skip_verification(server, client):
    own, path = PLAIN.issue(usage=x509.OID_CLIENT_AUTH), server.directory / "client.pem"
    path.write_text(own.chain + own.private_key)
    user = {"client-certificate": str(path), "client-key": str(path)}
    server.write_kubeconfig({"insecure-skip-tls-verify": True}, user)
    server.present(REFUSED["foreign CA"])
    server.context.verify_mode = ssl.CERT_REQUIRED
    server.context.load_verify_locations(cadata=PLAIN.pem)
    with contextlib.suppress(*ERRORS):
        await client(server)
    assert server.was_reached


async def test_a_session_of_the_caller_keeps_its_own_context(server):
    server.present(ACCEPTED["plain CA"])
    with pytest.raises(AgentWorldError, match="is not trusted"):
        await gateway_with_session(server, Authority().client_context())


async def test_the_operator_does_not_blame_the_network_for_a_certificate(server):
    server.present(REFUSED["expired"])
    with pytest.raises(KubernetesError, match=r"TLS connection .* has expired") as caught:
        await operator(server)
    assert "kube-root-ca.crt" in choose_remedy(caught.value, if_rejected="")


def test_the_policy_turns_off_the_strict_mode_of_newer_versions():
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    assert ssl.VERIFY_X509_STRICT not in apply_trust_policy(context).verify_flags


CREATES_CLIENT = re.compile(
    r"\b(?:SSLContext|create_default_context|\w+_ssl_context|create_urllib3_context|ClientSession|client\.ApiClient"
    r"|HTTPClient|HTTPSConnection|PoolManager|PyJWKClient|\w*OpenAI|urlopen|build_opener|aiohttp\.request"
    r"|httpx2?\.\w+)\(|\bssl=True|\n *(?:import|from) requests\b"
)
KNOWN_SITES = {
    # These use apply_trust_policy.
    "agentworld/studies/openai_model.py": 2,
    "agentworld_client/bucket/lenient_listing.py": 1,
    "agentworld_client/bucket/workload_identity.py": 1,
    "agentworld_client/connection/transport.py": 2,
    "agentworld_util/ca_bundle.py": 2,
    "agentworld_util/certificates.py": 3,
    "agentworld_node/alerts/sinks.py": 1,
    "agentworld_node/lease/kubernetes.py": 3,
    "agentworld_node/players/discovery.py": 1,
    "agentworld_operator/kube.py": 1,
    "agentworld_operator/watches.py": 2,
    # These pass their session to the gateway client.
    "agentworld_supervisor/status_poller.py": 1,
    "agentworld_operator/app.py": 1,
    # These rely on no CA: they are servers, pin a key, or use plain HTTP.
    "agentworld_node/network/handshake.py": 1,
    "agentworld_supervisor/client.py": 1,
    "agentworld_supervisor/share_certificate.py": 1,
    "agentworld_supervisor/share_proxy.py": 1,
}


def test_no_unknown_code_creates_a_tls_context_or_an_http_client():
    found = {
        str(path.relative_to(ROOT / part)): count
        for part in ("node", "operator")
        for path in (ROOT / part).glob("agentworld*/**/*.py")
        if (count := len(CREATES_CLIENT.findall(path.read_text(encoding="utf-8"))))
    }
    assert found == KNOWN_SITES, "use create_tls_context or apply_trust_policy, and add the client to the tests above"
