"""Run a real etcd and kube-apiserver on loopback, without nodes or controllers."""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import ssl
import subprocess
import urllib.error
import urllib.request
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from agentworld_supervisor.ports import free_port
from tests.chart.crd import FILES, crd
from tests.programs import GO_SETTINGS
from tests.waiting import wait_until

if TYPE_CHECKING:
    from localcluster.kubernetes_tools import Toolset

JSON = "application/json"
GROUP = "/apis/agentworld.dev/v1alpha1"
DEFINITIONS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
# We skip verification: a server has just generated a self-signed certificate, and we connect over loopback.
_OPENER = urllib.request.build_opener(
    urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=ssl._create_unverified_context())
)


@dataclass(frozen=True)
class Answer:
    """An HTTP response from the API server."""

    code: int
    body: dict[str, Any]

    @property
    def message(self) -> str:
        return str(self.body.get("message", ""))


@dataclass(frozen=True)
class ApiServer:
    """A JSON client for an API server, authenticated as its administrator."""

    url: str
    token: str

    def kubeconfig(self, certificate: Path, *, token: str = "", namespace: str = "default") -> dict[str, Any]:
        """Return a kubeconfig for this server that uses the given token, or by default the administrator's."""
        return {
            "clusters": [{"name": "c", "cluster": {"server": self.url, "certificate-authority": str(certificate)}}],
            "users": [{"name": "u", "user": {"token": token or self.token}}],
            "contexts": [{"name": "x", "context": {"cluster": "c", "user": "u", "namespace": namespace}}],
            "current-context": "x",
        }

    def call(
        self, method: str, path: str, body: Any = None, *, content: str = JSON, accept: str = JSON, user: str = ""
    ) -> Answer:
        """Send a request, impersonating ``user`` if given, and return the response even if it is an HTTP error.

        Raises OSError if the server is unreachable.
        """
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": content, "Accept": accept}
        if user:
            headers["Impersonate-User"] = user
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(self.url + path, method=method, data=data, headers=headers)
        try:
            with _OPENER.open(request, timeout=60) as answer:
                return Answer(answer.status, _object(answer.read()))
        except urllib.error.HTTPError as error:
            with error:
                return Answer(error.code, _object(error.read()))

    def apply(self, path: str, manifest: dict[str, Any]) -> Answer:
        """Apply a manifest with server-side apply, as the field manager ``tests``."""
        query = "?fieldManager=tests&force=true&fieldValidation=Strict"
        return self.call("PATCH", path + query, manifest, content="application/apply-patch+yaml")


def _object(text: bytes) -> dict[str, Any]:
    try:
        value = json.loads(text)
    except ValueError:
        return {"message": text.decode(errors="replace")}
    return value if isinstance(value, dict) else {"message": str(value)}


@contextlib.contextmanager
def running(
    command: list[str], log: Path, environment: dict[str, str] | None = None
) -> Iterator[subprocess.Popen[bytes]]:
    """Run a process until the context exits, with its output in a log file."""
    with (
        log.open("wb") as output,
        subprocess.Popen(command, env=environment, stdout=output, stderr=output, cwd=log.parent) as process,
    ):
        try:
            yield process
        finally:
            # The data is disposable, and a graceful shutdown of kube-apiserver would wait for open watches.
            process.kill()


@contextlib.contextmanager
def api_server(
    toolset: Toolset, directory: Path, *options: str, go_settings: Mapping[str, str] = GO_SETTINGS
) -> Iterator[ApiServer]:
    """Run etcd and kube-apiserver until the context exits, with their files in ``directory``.

    ``options`` are appended to the server's command line, so they override the defaults. If the server does not become
    ready, an AssertionError with the end of its log is raised.
    """
    etcd_url, peer_url = f"http://127.0.0.1:{free_port()}", f"http://127.0.0.1:{free_port()}"
    storage = [
        toolset.path("etcd"), "--name=e", f"--data-dir={directory / 'etcd'}", "--unsafe-no-fsync", "--log-level=error",
        f"--listen-client-urls={etcd_url}", f"--advertise-client-urls={etcd_url}",
        f"--listen-peer-urls={peer_url}", f"--initial-advertise-peer-urls={peer_url}",
        f"--initial-cluster=e={peer_url}",
    ]  # fmt: skip
    with (
        running(storage, directory / "etcd.log"),
        api_server_over([etcd_url], toolset, directory, *options, go_settings=go_settings) as api,
    ):
        yield api


@contextlib.contextmanager
def api_server_over(
    etcd_urls: Sequence[str], toolset: Toolset, directory: Path, *options: str, go_settings: Mapping[str, str]
) -> Iterator[ApiServer]:
    """Like ``api_server``, but use an etcd cluster that is already running."""
    port, token = free_port(), secrets.token_hex(16)
    (directory / "tokens.csv").write_text(f"{token},admin,1,system:masters\n")
    key = directory / "service-accounts.key"
    key.write_bytes(
        rsa.generate_private_key(public_exponent=65537, key_size=2048).private_bytes(
            Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()
        )
    )
    server = [
        toolset.path("kube-apiserver"), f"--etcd-servers={','.join(etcd_urls)}", "--bind-address=127.0.0.1",
        f"--secure-port={port}", "--advertise-address=127.0.0.1", "--endpoint-reconciler-type=none",
        f"--cert-dir={directory / 'certificates'}", f"--token-auth-file={directory / 'tokens.csv'}",
        "--authorization-mode=RBAC",
        "--service-account-issuer=https://tests", f"--service-account-key-file={key}",
        f"--service-account-signing-key-file={key}", "--service-cluster-ip-range=10.97.0.0/16",
        "--disable-admission-plugins=ServiceAccount", *options,
    ]  # fmt: skip
    log = directory / "kube-apiserver.log"
    with running(server, log, os.environ | go_settings) as process:
        api = ApiServer(f"https://127.0.0.1:{port}", token)
        _wait_until_ready(api, process, log)
        yield api


def _wait_until_ready(api: ApiServer, process: subprocess.Popen[bytes], log: Path) -> None:
    def ready() -> bool:
        assert process.poll() is None, "it has ended"
        with contextlib.suppress(OSError):
            return api.call("GET", "/readyz").code == 200
        return False

    try:
        wait_until(ready, "it is ready", pause=0.2)
    except AssertionError as error:
        tail = "\n".join(log.read_text(errors="replace").splitlines()[-20:])
        raise AssertionError(f"kube-apiserver: {error}\n{tail}") from error


def plural(kind: str) -> str:
    return str(crd(kind)["spec"]["names"]["plural"])


def install_definitions(api: ApiServer) -> None:
    """Apply our CRDs and wait until the API server serves them."""
    for kind in FILES:
        definition = crd(kind)
        answer = api.apply(f"{DEFINITIONS}/{definition['metadata']['name']}", definition)
        assert answer.code in (200, 201), answer.message
    wait_until(lambda: all(_served(api, kind) for kind in FILES), "our kinds are served")


def _served(api: ApiServer, kind: str) -> bool:
    return api.call("GET", f"{GROUP}/{plural(kind)}").code == 200
