"""The Python client, the CLI and the kubectl plugin against a node process with TLS and tokens."""

import asyncio
import base64
import json
from contextlib import aclosing

import pytest
from mcp import Client
from typer.testing import CliRunner

from agentworld.world import World
from agentworld_cli import owner_access
from agentworld_cli.app import app
from agentworld_client.access.credentials import internal_credentials
from agentworld_client.agent import connect
from agentworld_client.errors import GatewayError, GatewayUnreachable
from agentworld_client.gateway import GatewayClient
from agentworld_client.mcp.server import serving
from agentworld_core.access import ClientRules, InternalKey
from agentworld_operator.plan.files import ACCESS_DIR
from agentworld_util.certificates import describe_certificate
from agentworld_util.files import write_atomically
from tests.integration.node.cluster_of_nodes import PATIENCE
from tests.integration.node.protected_node import INTERNAL_KEY, TOKENS, grant
from tests.unit.cli.kubectl.test_commands import Cluster

TEAM, AUDITORS = TOKENS["team"], TOKENS["auditors"]
ROTATED = "rotated-0123456789abcdef"


@pytest.fixture
def ca_file(process, tmp_path, monkeypatch):
    path = tmp_path / "ca.crt"
    path.write_text(process.authority.pem)
    monkeypatch.setenv("AGENTWORLD_CA_FILE", str(path))
    return path


async def agentworld(*words):
    return await asyncio.to_thread(CliRunner().invoke, app, words)


async def next_height(blocks):
    return (await asyncio.wait_for(anext(blocks), PATIENCE))["height"]


async def test_an_agent_follows_its_token_file_until_the_token_is_revoked(node, ca_file, tmp_path):
    file = tmp_path / "token"
    file.write_text(f"{TEAM}\n")
    async with connect(node.url, agent="ada", token_file=file) as ada, aclosing(ada.client.events(1)) as blocks:
        await ada.register()
        assert await node.metric("agentworld_http_sockets") == 1
        assert await next_height(blocks) == 1
        write_atomically(file, ROTATED.encode())
        await ada.act("agent.move", to=[0, 1])  # the node does not know the new token yet
        await node.apply(clients=ClientRules(tokens=(grant("team", "Submit", ROTATED),)))
        receipt = await ada.act("agent.move", to=[0, 2])
        for height in range(2, receipt.height + 1):
            assert await next_height(blocks) == height
        await node.apply(clients=ClientRules())
        with pytest.raises(GatewayError, match="revoked") as caught:
            async with asyncio.timeout(PATIENCE):
                _ = [block async for block in blocks]
        assert caught.value.status == 401
        with pytest.raises(GatewayError, match="revoked") as caught:
            await ada.act("agent.move", to=[0, 3])
        assert caught.value.status == 401


async def test_a_client_with_both_schemes_keeps_working_while_tls_is_turned_on(node, ca_file):
    await node.apply(tls=None)
    plain, encrypted = node.url, node.url.replace("http:", "https:")
    async with GatewayClient(encrypted, token=TEAM, patience=0) as client:
        with pytest.raises(GatewayUnreachable, match="the port serves plain HTTP; try http://"):
            await client.status()
    async with (
        connect(f"{encrypted},{plain}", agent="bob", token=TEAM) as bob,
        GatewayClient(f"{encrypted},{plain}", token=TEAM) as reader,
        aclosing(reader.events(1)) as blocks,
    ):
        await bob.register()
        assert await next_height(blocks) == 1
        await node.apply()
        receipt = await bob.act("agent.move", to=[1, 1])
        for height in range(2, receipt.height + 1):
            assert await next_height(blocks) == height
        assert bob.client.url == encrypted
    async with GatewayClient(f"{plain},{encrypted}", token=TEAM, patience=0) as client:
        assert (await client.status())["node_id"] == "v0"
    async with GatewayClient(plain, token=TEAM, patience=PATIENCE) as client:
        with pytest.raises(GatewayError, match="serves only HTTPS"):
            await client.status()


async def test_certificate_failures_name_their_cause(node, tmp_path):
    async def failure(url, **options):
        async with GatewayClient(url, patience=0.3, **options) as client:
            with pytest.raises(GatewayUnreachable) as caught:
                await client.status()
        return str(caught.value)

    both = f"{node.url},{node.url.replace('https:', 'http:')}"
    assert "is not trusted; for a private CA, set AGENTWORLD_CA_FILE" in await failure(both)
    other_key = internal_credentials(InternalKey("00" * 32))
    assert "lacks the world's internal key" in await failure(node.internal_url, credentials=other_key)
    (tmp_path / "ca.crt").write_text(node.authority.pem)
    await node.apply(tls=node.authority.issue(["aurora.example"]))
    assert "not valid for the host name 127.0.0.1" in await failure(node.url, ca_file=tmp_path / "ca.crt")
    await node.apply(tls=node.authority.issue(from_day=-9, to_day=-1))
    assert "has expired" in await failure(node.url, ca_file=tmp_path / "ca.crt")


async def test_commands_work_with_the_role_that_they_need(node, ca_file, tmp_path, monkeypatch):
    monkeypatch.setenv("AGENTWORLD_GATEWAY", node.url)
    assert "needs a bearer token with the role Read or Submit" in (await agentworld("status")).stderr
    monkeypatch.setenv("AGENTWORLD_TOKEN", TEAM)
    assert (await agentworld("submit", "--agent", "cy", "agent.move", "to=[1,2]")).exit_code == 0
    monkeypatch.setenv("AGENTWORLD_TOKEN", AUDITORS)
    archive = str(tmp_path / "world.tar")
    for words in (["status"], ["keys", "list"], ["verify"], ["export", archive], ["network", "doctor"]):
        result = await agentworld(*words)
        assert result.exit_code == 0, result.output
    assert "needs the role Submit" in (await agentworld("submit", "--agent", "cy", "agent.leave")).stderr
    assert "only on the internal port" in (await agentworld("network", "peers")).stderr


async def test_a_world_is_forked_with_a_token_and_a_ca(node, ca_file, monkeypatch):
    async with connect(node.url, agent="di", token=TEAM) as di:
        await di.register()
    monkeypatch.delenv("AGENTWORLD_CA_FILE")
    assert World.from_source(node.url, token=AUDITORS, ca_file=ca_file).value("agent/di") is not None


async def test_a_model_learns_that_the_server_lacks_a_role(node, ca_file):
    async with connect(node.url, agent="eve", token=TEAM) as eve:
        await eve.register()
    async with (
        connect(node.url, agents=["eve"], token=AUDITORS) as agents,
        serving(agents) as server,
        Client(server) as model,
    ):
        result = await model.call_tool("agent_move", {"to": [2, 2]})
    assert result.is_error
    assert "needs the role Submit" in result.content[0].text
    assert "Repeating the call will not help" in result.content[0].text


async def test_a_command_in_a_pod_uses_the_internal_port(node, monkeypatch):
    assert str(owner_access.POD_ACCESS_FILE.parent) == ACCESS_DIR
    monkeypatch.setattr(owner_access, "POD_ACCESS_FILE", node.access_file)
    monkeypatch.setattr(owner_access, "INTERNAL_PORT", node.internal_port)
    result = await agentworld("network", "peers")
    assert "v0 has no peers" in result.stdout, result.output


class TestPlugin:
    @pytest.fixture
    def cluster(self, node, tmp_path, monkeypatch):
        """Return a fake kubectl that forwards to the node, for a user who may read no Secret."""
        monkeypatch.setenv("PATH", str(tmp_path))
        monkeypatch.setenv("AGENTWORLD_GATEWAY", "")  # restores the variable that `run` sets
        tokens = [
            {"name": name, "role": role, "secretName": f"aurora-token-{name}", "secretKey": "token", "accepted": True}
            for name, role in (("auditors", "Read"), ("team", "Submit"))
        ]
        fingerprint = describe_certificate(node.policy.tls.chain).fingerprint
        certificate = {"secretName": "aurora-tls", "notAfter": "2099-01-01T00:00:00Z", "fingerprint": fingerprint}
        access = {"anonymous": "None", "peers": "Anyone", "tokens": tokens, "certificate": certificate}
        world = {"metadata": {"name": "aurora"}, "spec": {}, "status": {"access": access}}
        pod = {
            "metadata": {"name": "aurora-0", "labels": {}},
            "spec": {
                "containers": [
                    {"name": name, "ports": [{"name": "internal", "containerPort": port}]}
                    for name, port in (("sidecar", 15000), ("node", 8081))
                ]
            },
            "status": {"phase": "Running"},
        }
        cluster = Cluster(tmp_path)
        cluster.says |= {"port": node.http_port, "internal_port": node.internal_port}
        cluster.says["objects"] = {"worlds.agentworld.dev": [world], "pods": [pod]}
        return cluster

    @staticmethod
    async def invoke(cluster, *words, secrets=()):
        values = {"internal": INTERNAL_KEY.secret, "token-team": TEAM, "token-auditors": AUDITORS}
        cluster.says["secrets"] = {
            f"aurora-{name}": dict.fromkeys(("key", "token"), base64.b64encode(values[name].encode()).decode())
            for name in secrets
        }
        result = await asyncio.to_thread(cluster.invoke, *words)
        assert not [value for value in values.values() if value in result.stderr + "".join(cluster.calls)]
        return result

    async def test_the_internal_key_opens_every_route(self, cluster):
        shown = await self.invoke(cluster, "status", secrets=["internal"])
        assert "Node v0" in shown.stdout, shown.output
        assert "Submit, Secret aurora-token-team" in shown.stdout
        peers = await self.invoke(
            cluster, "run", "aurora", "-o", "json", "--", "network", "peers", secrets=["internal"]
        )
        assert json.loads(peers.stdout)["node_id"] == "v0"

    async def test_without_the_internal_key_a_token_is_used(self, cluster, monkeypatch):
        listed = await self.invoke(cluster, "run", "aurora", "--", "module", "list", secrets=["token-auditors"])
        assert listed.exit_code == 0, listed.output
        assert "with the token auditors (role Read)" in listed.stderr
        monkeypatch.setenv("AGENTWORLD_TOKEN", TEAM)
        assert "Node v0" in (await self.invoke(cluster, "status")).stdout

    async def test_the_token_of_another_gateway_is_not_used(self, cluster, monkeypatch):
        monkeypatch.setenv("AGENTWORLD_GATEWAY", "https://borealis.example")
        monkeypatch.setenv("AGENTWORLD_TOKEN", "token-of-another-world")
        listed = await self.invoke(cluster, "run", "aurora", "--", "module", "list", secrets=["token-auditors"])
        assert listed.exit_code == 0, listed.output
        assert "with the token auditors (role Read)" in listed.stderr

    async def test_without_a_token_the_error_names_the_secrets_and_the_rule(self, cluster):
        shown = await self.invoke(cluster, "status")
        assert "World aurora" in shown.stdout
        for part in ("Secret aurora-internal", "Secret aurora-token-team", "resourceNames: [aurora-token-auditors]"):
            assert part in shown.stderr

    async def test_a_certificate_that_the_world_does_not_report_is_rejected(self, cluster, node):
        await node.apply(tls=node.authority.issue())
        shown = await self.invoke(cluster, "status", secrets=["token-team"])
        assert "not the one that the World reports" in shown.stderr

    async def test_the_link_to_the_web_ui_has_the_strongest_client_token(self, cluster, node):
        cluster.says["forward_seconds"] = 0
        shown = await self.invoke(cluster, "ui", secrets=["internal", "token-auditors", "token-team"])
        assert shown.stdout.split()[-1] == f"{node.url}/#token={TEAM}"
        assert "lost connection to pod" in shown.stderr
