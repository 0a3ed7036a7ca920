"""TLS and tokens on Kubernetes: turned on, renewed, rotated and revoked under load."""

import asyncio
import contextlib
import hashlib
import http.client
import json
import re
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import urlsplit

import yaml

from agentworld_client import keys
from agentworld_client.gateway import GatewayClient
from agentworld_client.submit import Agent
from agentworld_core.access import token_digest
from agentworld_util.certificates import describe_certificate
from tests.authority import Authority
from tests.e2e.kube import REPOSITORY, TIMEOUT_SECONDS, Namespace, RunningWorld, wait_until, world
from tests.e2e.plugin import run_plugin
from tests.e2e.test_faults import wait_for_commit
from tests.e2e.traefik import running_traefik
from tests.e2e.traffic import Traffic, assert_each_once, commit

BOT, AUDITOR = "token-of-the-bot-0123456789", "token-of-the-auditor-0123456789"
TOKENS = [
    {"name": "bot", "role": "Submit", "secretRef": {"name": "bot"}},
    {"name": "auditor", "role": "Read", "secretRef": {"name": "auditor"}},
]


class Vault(RunningWorld):
    """A running World with a CA of its own."""

    def __init__(self, namespace: Namespace, directory: Path):
        super().__init__(namespace, "vault")
        namespace.write_secret("bot", {"token": f"{BOT}\n"})
        namespace.write_secret("auditor", {"token": AUDITOR})
        namespace.apply(world("vault", validators={"replicas": 4}, gateway={"access": {"tokens": TOKENS}}))
        self.wait_ready()
        self.plain_url = namespace.service_url("vault-gateway")
        self.url = self.plain_url.replace("http:", "https:")
        self.host, self.port = str(urlsplit(self.url).hostname), int(urlsplit(self.url).port or 0)
        self.directory, self.authority, self.ca_file = directory, Authority(), directory / "ca.crt"
        self.ca_file.write_text(self.authority.pem)

    def issue_certificate(self, secret: str = "vault-tls", host: str = "") -> str:
        """Store a new certificate in a Secret, by default the gateways' own, and return its fingerprint."""
        certificate = self.authority.issue([host or self.host, "vault-gateway"])
        entries = {"tls.crt": certificate.chain, "tls.key": certificate.private_key, "ca.crt": self.authority.pem}
        self.namespace.write_secret(secret, entries)
        return describe_certificate(certificate.chain).fingerprint

    def served_fingerprint(self) -> str:
        with (
            socket.create_connection((self.host, self.port), timeout=TIMEOUT_SECONDS) as plain,
            self.authority.client_context().wrap_socket(plain, server_hostname=self.host) as connection,
        ):
            return hashlib.sha256(connection.getpeercert(binary_form=True) or b"").hexdigest()

    def set_tokens(self, *, generation: int, overlap: str = "1h") -> None:
        team = {"name": "team", "role": "Submit", "generation": generation, "overlap": overlap}
        issuer = json.loads(self.namespace.kubectl("get", "--raw", "/.well-known/openid-configuration"))["issuer"]
        players = {"issuer": issuer, "audience": "vault", "claims": {"kubernetes.io.namespace": self.namespace.name}}
        access = {"tokens": [*TOKENS, team], "players": players}
        gateway = {"tls": {"secretRef": {"name": "vault-tls"}}, "access": access}
        self.namespace.patch("aw", "vault", {"gateway": gateway})

    def wait_applied(self) -> float:
        return self.wait(
            "all nodes enforce the policy",
            lambda: self.namespace.is_true("aw", "vault", "AccessApplied"),
            seconds=2 * TIMEOUT_SECONDS,
        )

    def connect(self, path: str, token: str, address: tuple[str, int] | None = None) -> http.client.HTTPSConnection:
        """Send a GET request, and return the connection from which the response can be read."""
        context = self.authority.client_context()
        host, port = address or (self.host, self.port)
        connection = http.client.HTTPSConnection(host, port, context=context, timeout=TIMEOUT_SECONDS)
        connection.request("GET", path, headers={"Authorization": f"Bearer {token}"} if token else {})
        return connection

    def status_code(self, token: str, path: str = "/v1/status", *, address: tuple[str, int] | None = None) -> int:
        with contextlib.closing(self.connect(path, token, address)) as connection, connection.getresponse() as response:
            return response.status

    def plugin(self, *words: str) -> str:
        return run_plugin(self.namespace, self.directory, *words)

    def public_text(self) -> str:
        """Return the logs of the operator and the nodes, the events, and all objects except Secrets."""
        namespace = self.namespace
        texts = [
            namespace.cluster.operator_logs(-1),
            namespace.kubectl("logs", "-l", "agentworld.dev/world=vault", "--tail=-1", "--all-containers"),
            json.dumps(namespace.find("agentworld,events,pods,deployments,configmaps")),
        ]
        return "\n".join(texts)


def read_until_cut(stream: http.client.HTTPResponse) -> float:
    """Read an event stream to its end, and return the monotonic time of that end."""
    with stream, contextlib.suppress(http.client.IncompleteRead, ConnectionError):
        while stream.read1():
            pass
    return time.monotonic()


def read_traefik_steps(namespace: str) -> list[dict]:
    """Return the YAML blocks of the guide's section on Traefik, with the names of this test."""
    guide = (REPOSITORY / "docs/operations/exposing-a-world.md").read_text(encoding="utf-8")
    section = guide.partition("## Expose the gateways with an Ingress")[2].partition("\n## ")[0]
    for example, ours in {"games": namespace, "aurora": "vault", "world.example.com": "localhost"}.items():
        section = section.replace(example, ours)
    return [yaml.safe_load(block) for block in re.findall(r"```yaml\n(.*?)```", section, flags=re.DOTALL)]


async def act_and_follow(client: GatewayClient) -> None:
    """Commit two actions one by one, and read each block from one event stream before the next action."""
    async with asyncio.timeout(TIMEOUT_SECONDS), client:
        agent = Agent(keys.generate(), world_id=(await client.genesis()).world_id, actor_id="outsider")
        async with contextlib.aclosing(client.events(1)) as blocks:
            for kind, payload in (("agent.register", {"position": [0, 0]}), ("agent.move", {"to": [1, 1]})):
                (action_id,) = await commit(client, [agent.act(kind, payload)])
                height = await client.height_of_action(action_id)
                while (await anext(blocks))["height"] < height:
                    continue


def assert_traefik_carries_requests_sockets_and_streams(vault: Vault) -> None:
    namespace = vault.namespace
    ingress, transport, service = read_traefik_steps(namespace.name)
    vault.issue_certificate("vault-public-tls", host="localhost")
    with running_traefik(namespace.cluster, vault.directory) as traefik:

        def reaches_gateway() -> bool:
            try:
                return vault.status_code(BOT, address=("localhost", traefik.port)) == 200
            except OSError:  # Traefik does not listen yet, or has not loaded the certificate.
                return False

        namespace.patch("aw", "vault", ingress["spec"])
        namespace.apply(transport)
        namespace.patch("aw", "vault", service["spec"])
        wait_until("Traefik reaches the gateway", reaches_gateway, explain=traefik.log)
        client = GatewayClient(f"https://localhost:{traefik.port}", token=BOT, ca_file=vault.ca_file)
        asyncio.run(act_and_follow(client))
        long_lived = {("GET", "/v1/socket"), ("GET", "/v1/events")}
        wait_until("both connections are logged", lambda: long_lived <= set(traefik.requests()), explain=traefik.log)
        assert ("POST", "/v1/actions") not in traefik.requests(), "the client fell back to HTTP"
        assert traefik.requests().count(("GET", "/v1/events")) == 1, "the stream was cut"


def test_tls_renewal_rotation_and_revocation_under_load(namespace, tmp_path, capsys):
    vault = Vault(namespace, tmp_path)
    vault.issue_certificate()

    with Traffic(f"{vault.url},{vault.plain_url}", token=BOT, ca_file=vault.ca_file) as patient:
        wait_for_commit(vault, patient)
        vault.set_tokens(generation=1)
        rollout_seconds = vault.wait_applied()
        vault.wait(
            "the rollout has ended", lambda: namespace.condition("aw", "vault", "Reconciling")["status"] == "False"
        )
        wait_for_commit(vault, patient)
    assert patient.refused == []
    assert vault.status["access"]["peers"] == "Members"
    assert vault.status["endpoints"]["gateway"].startswith("https://")
    assert [vault.status_code(""), vault.status_code(AUDITOR), vault.status_code(BOT, "/metrics")] == [401, 200, 403]

    pods, old_token = vault.pod_identities(), vault.namespace.read_secret("vault-token-team")
    token_file = tmp_path / "token"
    token_file.write_text(old_token)
    # This client never retries, so it reports every failed request.
    with Traffic(vault.url, token_file=token_file, ca_file=vault.ca_file, patience=0) as strict:
        wait_for_commit(vault, strict)
        fingerprint = vault.issue_certificate()
        renewal_seconds = vault.wait("the new certificate is served", lambda: vault.served_fingerprint() == fingerprint)

        vault.set_tokens(generation=2)
        vault.wait("the Secret has a new token", lambda: vault.namespace.read_secret("vault-token-team") != old_token)
        new_token = vault.namespace.read_secret("vault-token-team")
        assert [vault.status_code(new_token), vault.status_code(old_token)] == [200, 200]
        (tmp_path / "new").write_text(new_token)
        (tmp_path / "new").replace(token_file)
        wait_for_commit(vault, strict)

        with contextlib.closing(vault.connect("/v1/events", AUDITOR)) as connection, ThreadPoolExecutor(1) as pool:
            stream = connection.getresponse()
            assert stream.status == 200
            assert stream.read1()
            cut = pool.submit(read_until_cut, stream)
            vault.namespace.write_secret("auditor", {"token": f"replacement-{AUDITOR[::-1]}"})
            edited = time.monotonic()
            stream_seconds = cut.result(TIMEOUT_SECONDS) - edited
        assert vault.status_code(AUDITOR) == 401

        vault.set_tokens(generation=2, overlap="0s")
        revocation_seconds = vault.wait("the old token is rejected", lambda: vault.status_code(old_token) == 401)
        wait_for_commit(vault, strict)
    assert strict.refused == []
    vault.wait_applied()
    assert vault.pod_identities() == pods, "no validator has restarted"
    assert vault.status["access"]["certificate"]["fingerprint"] == fingerprint
    assert_each_once(vault.url, [*patient.committed, *strict.committed], token=BOT, ca_file=vault.ca_file)

    if namespace.cluster.provider == "local":  # This machine cannot reach the pods of kind.
        assert_traefik_carries_requests_sockets_and_streams(vault)

    assert "vault-3" in vault.plugin("status", "vault")
    (ticket,) = json.loads(vault.plugin("share", "vault", "--player=ada", f"--public={vault.url}", "-ojson"))["tickets"]
    account_token = namespace.kubectl("create", "token", "default", "--audience=vault").strip()
    assert [vault.status_code(token, "/v1/player/world") for token in (ticket["token"], account_token)] == [200, 200]
    leaked, options = ticket["token"], ("--revoke=ada", "--player=ada", f"--public={vault.url}", "-ojson")
    replaced = json.loads(vault.plugin("share", "vault", *options))
    (ticket,) = replaced["tickets"]
    assert replaced["revoked"][0]["registered"] is not None, "the agent was looked up"
    assert [vault.status_code(token, "/v1/player/world") for token in (leaked, ticket["token"])] == [401, 200]
    ticket_key = namespace.read_secret("vault-tickets", "key")
    namespace.kubectl("delete", "secret", "vault-tickets")
    vault.wait("the ticket is revoked", lambda: vault.status_code(ticket["token"], "/v1/player/world") == 401)
    vault.wait_reasons("AccessUpdated")
    text = vault.public_text()
    secrets = [BOT, AUDITOR, old_token, new_token, vault.namespace.read_secret("vault-internal", "key")]
    secrets += [ticket["token"], account_token, ticket_key]
    assert not [secret for secret in secrets if secret in text or token_digest(secret) in text]
    assert "PRIVATE KEY" not in text
    with capsys.disabled():
        print(
            f" TLS in {rollout_seconds:.0f} s, renewed in {renewal_seconds:.1f} s, revoked in"
            f" {revocation_seconds:.1f} s by the World and {stream_seconds:.1f} s by a Secret (on an open stream),"
            f" {len(patient.committed) + len(strict.committed)} actions ",
            end="",
        )
