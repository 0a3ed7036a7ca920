"""Run the only validator of a protected world as a process, and edit its access file."""

from __future__ import annotations

import dataclasses
import ssl
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import aiohttp

from agentworld_client.access.credentials import Credentials, internal_credentials
from agentworld_client.errors import GatewayError, GatewayUnreachable
from agentworld_client.gateway import GatewayClient
from agentworld_core.access import AccessPolicy, ClientRules, InternalKey, TokenGrant, token_digest
from agentworld_supervisor.ports import free_port
from agentworld_util.files import write_atomically
from tests.authority import Authority
from tests.integration.node.cluster_of_nodes import NodeProcess
from tests.unit.node.material import Material
from tests.waiting import until

PROGRAM = (sys.executable, "-m", "tests.integration.node.quick_reload_node")
INTERNAL_KEY = InternalKey("5e" * 32)
TOKENS = {
    "team": "team-0123456789abcdef0123456789",
    "auditors": "auditors-0123456789abcdef012345",
    "players": "players-0123456789abcdef0123456",
}


def grant(name: str, role: str, token: str = "", **fields: Any) -> TokenGrant:
    return TokenGrant(name=name, role=role, digest=token_digest(token or TOKENS[name]), **fields)


GRANTS = (grant("team", "Submit"), grant("auditors", "Read"), grant("players", "Player"))


class ProtectedNode(NodeProcess):
    """A node that starts with TLS, the tokens in TOKENS, and no anonymous access."""

    def __init__(self, folder: Path, *, material: Material | None = None, **config_changes: Any):
        self.material = material or Material(folder, validators=("v0",))
        self.material.write_settings({})
        ports, self.internal_port = (free_port(), free_port()), free_port()
        config = self.material.config("v0", p2p_port=ports[0], http_port=ports[1], **config_changes)
        super().__init__("v0", self.material.write_config(config), ports, folder / "v0.log")
        self.authority = Authority()
        self.trust = self.authority.client_context()
        self.access_file = folder / "access.json"
        self.policy = self.initial_policy = AccessPolicy(
            internal_key=INTERNAL_KEY.secret, clients=ClientRules(tokens=GRANTS), tls=self.authority.issue()
        )
        self.access_file.write_text(self.policy.to_json())

    @property
    def url(self) -> str:
        return f"{'http' if self.policy.tls is None else 'https'}://127.0.0.1:{self.http_port}"

    @property
    def internal_url(self) -> str:
        return f"https://127.0.0.1:{self.internal_port}"

    def command(self) -> Sequence[str]:
        access = ("--access-file", str(self.access_file), "--internal-port", str(self.internal_port))
        return (*PROGRAM, "node", "--config", str(self._config), *access)

    def client_with(self, token: str, **options: Any) -> GatewayClient:
        return GatewayClient(self.url, credentials=Credentials(token=token, tls=self.trust), **options)

    async def status(self) -> dict[str, Any] | None:
        credentials = internal_credentials(InternalKey(self.policy.internal_key))
        try:
            async with GatewayClient(self.internal_url, patience=0, credentials=credentials) as client:
                return await client.status()
        except GatewayUnreachable, GatewayError:
            return None

    async def get(self, path: str, *, seconds: float = 5) -> tuple[int, str]:
        try:
            response, body = await self.request("GET", self.internal_url + path, tls=False)
        except aiohttp.ClientError as error:
            return 0, str(error)
        return response.status, body

    async def request(
        self, method: str, url: str, token: str = "", *, tls: ssl.SSLContext | bool | None = None, **options: Any
    ) -> tuple[aiohttp.ClientResponse, str]:
        """Send one request on a new connection, and return the response with its text."""
        headers = options.pop("headers", {}) | ({"Authorization": f"Bearer {token}"} if token else {})
        trust = self.trust if tls is None else tls
        async with (
            aiohttp.ClientSession() as session,
            session.request(method, url, headers=headers, ssl=trust, **options) as response,
        ):
            return response, await response.text(errors="replace")

    async def apply(self, **changes: Any) -> None:
        """Write the initial policy with these changes, and wait until the node enforces it."""
        self.policy = dataclasses.replace(self.initial_policy, **changes)
        write_atomically(self.access_file, self.policy.to_json().encode())

        async def is_applied() -> bool:
            return ((await self.status()) or {}).get("access_revision") == self.policy.revision

        await until(is_applied, "the node applies the policy")
