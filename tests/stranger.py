"""A client without credentials, which tries to read a world and to act in it on each port of the world.

Nothing here lists ports, routes or requests. The ports are the listening sockets of the processes that a test has
started. The routes and the peer requests come from the product's tables and source. Each answer is a leak unless it is
known to be harmless, so a new route that needs no credential fails the tests until ``_is_harmless`` accepts it.

Probes and metrics need no credential, but only on the internal port. They tell heights, counts and the names of nodes,
and must not contain the name of an agent, a key, a hash, a row or an event.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
import json
import re
import secrets
import ssl
from collections.abc import AsyncIterator, Collection, Iterable
from pathlib import Path

import aiohttp
import psutil

from agentworld_client import keys
from agentworld_client.gateway import GatewayClient
from agentworld_client.submit import Agent
from agentworld_core.codec import encode
from agentworld_core.errors import AgentWorldError, NotFound
from agentworld_core.ids import protocol, topic
from agentworld_core.instances import NONCE_BYTES, Claim, encode_claim
from agentworld_core.messages import Actions, GetBlocks
from agentworld_node.api.openapi import openapi_document
from agentworld_node.api.page import PAGE_DIR
from agentworld_node.api.page_bundle import build_bundle
from agentworld_node.api.requests import CBOR
from agentworld_node.api.server import OPENAPI_OPERATION, OPERATIONS
from agentworld_node.metrics import METRICS
from agentworld_node.network.frames import FrameReader, Kind, Message, encode_frame, encode_request
from agentworld_node.network.handshake import ALPN, Handshake, client_context
from agentworld_node.network.interface import Peer
from agentworld_node.network.tls import NetworkConfig
from tests.integration.network.libp2p_only import Libp2pOnlyNetwork
from tests.waiting import until
from wirespec.routes import REQUESTS

SECONDS = 120.0
"""The deadline of each exchange. A port that neither answers nor hangs up fails the test."""
Address = tuple[str, int]

_SOURCE_DIR = Path(__file__).parents[1] / "node"
_NODE_ROUTES = {(operation.route.method, operation.route.path) for operation in (*OPERATIONS, OPENAPI_OPERATION)}
_PARAMETERS = {"hash": "0" * 64, "action_id": "0" * 64, "name": "main.js", "key": "meta"}
_KEY_OR_HASH = re.compile(rb"[0-9a-f]{32}|12D3Koo")
_REALM = re.compile(rb'(?<=<meta name="realm" content=")[0-9a-f]{16}')
"""A digest under which the page stores its tokens. It tells two worlds apart, and says nothing about either."""
_UPGRADE = {
    "Connection": "Upgrade",
    "Upgrade": "websocket",
    "Sec-WebSocket-Version": "13",
    "Sec-WebSocket-Key": "AAAAAAAAAAAAAAAAAAAAAA==",
}
_MULTISTREAM = b"\x13/multistream/1.0.0\n"
_HUNG_UP = (ConnectionError, ssl.SSLError, asyncio.IncompleteReadError)


def listening_addresses(*pids: int) -> list[Address]:
    """Return the addresses on which these processes and their descendants listen."""
    addresses = set()
    for root in map(psutil.Process, pids):
        for process in (root, *root.children(recursive=True)):
            with contextlib.suppress(psutil.NoSuchProcess):  # a worker has ended
                for connection in process.net_connections("inet"):
                    assert connection.status != psutil.CONN_NONE, f"the stranger does not speak UDP: {connection}"
                    if connection.status == psutil.CONN_LISTEN:
                        host, port = connection.laddr
                        addresses.add(({"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host), port))
    return sorted(addresses)


@functools.cache
def _sources() -> list[str]:
    return [file.read_text("utf-8") for file in _SOURCE_DIR.rglob("*.py")]


@functools.cache
def _routes() -> list[tuple[str, str]]:
    """Return the routes of a node, and both GET and POST for any other path in the source of an HTTP server."""
    servers = "".join(text for text in _sources() if re.search(r"web\.Application\(|uvicorn|ASGI", text))
    paths = set(re.findall(r'(?:"|``)(/[\w./{}:+*-]*)(?:"|``)', servers)) - {path for _, path in _NODE_ROUTES}
    declared = {(method.upper(), path) for method, path in re.findall(r'web\.([a-z]+)\("(/[^"]*)"', servers)}
    return sorted(_NODE_ROUTES | declared | {(method, path) for path in paths for method in ("GET", "POST")})


@functools.cache
def _protocols() -> list[str]:
    names = {*REQUESTS, *re.findall(r'\bprotocol\("(\w+)"\)', "".join(_sources()))}
    return sorted(map(protocol, names))


@functools.cache
def _static_answers() -> dict[str, bytes]:
    """Return the successful answers that are the same in every world, by route."""
    files = {file.name: file.read_text("utf-8") for file in PAGE_DIR.iterdir() if file.is_file()}
    return {
        "/": build_bundle(files).html.encode(),
        "/page/{name}": files[_PARAMETERS["name"]].encode(),
        "/openapi.json": json.dumps(openapi_document(OPERATIONS)).encode(),
        "/healthz": b'{"serving": true}',
    }


@dataclasses.dataclass(frozen=True)
class Leak:
    """An answer that a stranger must not get. ``channel`` is http, https, peer or libp2p."""

    channel: str
    address: Address
    request: str
    answer: bytes

    def __repr__(self) -> str:
        return f"{self.channel} {self.address} {self.request}: {self.answer[:300]!r}"


@dataclasses.dataclass(frozen=True)
class _Answer:
    route: tuple[str, str]
    status: int
    headers: bytes
    body: bytes


class Stranger:
    """Tries to get into the world ``world_id``. No answer may contain any of the texts in ``hidden``.

    ``channels`` has the protocols that the ports have spoken, so that a test can tell a closed port from a dead one.
    """

    def __init__(self, world_id: str, hidden: Collection[str]):
        self.channels: dict[Address, set[str]] = {}
        self._world_id, self._hidden = world_id, [text.encode() for text in hidden]
        self._actions = {
            channel: Agent(keys.generate(), world_id=world_id, actor_id=f"stranger-{secrets.token_hex(4)}").act(
                "agent.register", {"position": [0, 0]}
            )
            for channel in ("http", "peer", "libp2p")
        }

    async def try_ports(self, addresses: Iterable[Address], *, origin: str = "") -> list[Leak]:
        """Try every protocol on every address. Requests are repeated as if they came from a page at ``origin``."""
        leaks = []
        for address in addresses:
            self.channels[address] = set()
            for scheme in ("http", "https"):
                leaks += await self._try_http(address, scheme, origin)
            leaks += await self._try_peer_protocol(address)
            leaks += await self._try_libp2p(address)
            assert self.channels[address], f"{address} speaks no protocol that the stranger knows"
        assert self.channels, "nothing listens"
        return leaks

    async def accepted_actions(self, member: GatewayClient) -> set[str]:
        """Return the channels whose action is pending or committed, after ``member`` has committed a later action."""
        agent = Agent(keys.generate(), world_id=self._world_id, actor_id=f"member-{secrets.token_hex(4)}")
        (receipt,) = await member.submit([agent.act("agent.register", {"position": [0, 0]})], wait=True)
        assert receipt["status"] == "committed", receipt
        accepted = set()
        for channel, action in self._actions.items():
            try:
                await member.receipt(action.action_id)
                accepted.add(channel)
            except AgentWorldError as error:
                if error.code != NotFound.code:
                    raise
        return accepted

    def _encoded_action(self, channel: str) -> bytes:
        return encode(Actions((self._actions[channel],)))

    # HTTP and WebSockets

    async def _try_http(self, address: Address, scheme: str, origin: str) -> list[Leak]:
        host = f"[{address[0]}]" if ":" in address[0] else address[0]
        connector, timeout = aiohttp.TCPConnector(ssl=False, limit=8), aiohttp.ClientTimeout(SECONDS)
        url = f"{scheme}://{host}:{address[1]}"
        async with aiohttp.ClientSession(url, connector=connector, timeout=timeout) as session:
            try:
                first = await self._request(session, ("GET", "/v1/status"), {})
            except aiohttp.ClientOSError, aiohttp.ServerDisconnectedError, aiohttp.ClientResponseError:
                return []  # the port speaks another protocol
            self.channels[address].add(scheme)
            as_page = {"Origin": origin or url, "X-Forwarded-For": "127.0.0.1"}
            requests = [(route, {}) for route in _routes()]
            requests += [(route, as_page | _UPGRADE if route[0] == "GET" else as_page) for route in _routes()]
            answers = await asyncio.gather(*(self._request(session, route, headers) for route, headers in requests))
        is_internal = scheme == "https" and b'"internal_port"' in first.body
        return [
            Leak(scheme, address, f"{' '.join(answer.route)} ({answer.status})", answer.body)
            for answer in answers
            if not self._is_harmless(answer, is_internal_port=is_internal)
        ]

    async def _request(
        self, session: aiohttp.ClientSession, route: tuple[str, str], headers: dict[str, str]
    ) -> _Answer:
        method, path = route[0], re.sub(r"{(\w+)[^}]*}", lambda match: _PARAMETERS.get(match[1], "1"), route[1])
        body, media_type = (
            (self._encoded_action("http"), CBOR) if path == "/v1/actions" else (b"{}", "application/json")
        )
        if method != "GET":
            headers = headers | {"Content-Type": media_type}
        if "Upgrade" in headers:  # a server reads no further request from a connection that has asked for an upgrade
            headers = headers | {"Connection": "Upgrade, close"}
        options = {"headers": headers, "data": None if method == "GET" else body, "allow_redirects": False}
        async with session.request(method, path, **options) as response:
            is_endless = response.status == 101 or response.content_type == "text/event-stream"
            content = b"" if is_endless else await response.read()
            if "Upgrade" in headers:
                response.close()
            return _Answer(route, response.status, b"\n".join(map(b": ".join, response.raw_headers)), content)

    def _is_harmless(self, answer: _Answer, *, is_internal_port: bool) -> bool:
        path, status, body = answer.route[1], answer.status, answer.body
        if any(text in answer.headers + body for text in self._hidden):
            return False
        if status == 200 and _REALM.sub(b"", body, 1) == _static_answers().get(path):
            return True
        if _KEY_OR_HASH.search(body.replace(_PARAMETERS["hash"].encode(), b"")):
            return False
        if is_internal_port and path in ("/livez", "/readyz"):
            return status in (200, 503) and body.count(b"\n") == 1
        if is_internal_port and path == "/metrics":
            names = re.findall(r"^\w+", body.decode(), re.MULTILINE)
            return all(name.startswith((*METRICS, "process_", "python_")) for name in names)
        if status in (404, 405):  # from the handler of a route, these would tell what the world has
            return answer.route not in _NODE_ROUTES
        return status in (401, 403) or (status == 400 and b'"tls_required"' in body)

    # The peer protocol

    async def _try_peer_protocol(self, address: Address) -> list[Leak]:
        """Send each request and an action, also after a refusal and without a setup, each on its own connection."""
        bodies = {name: Message(Kind.REQUEST, 1, encode_request(name, self._payload(name))) for name in _protocols()}
        gossip = encode_request(topic(self._world_id, "action"), self._encoded_action("peer"))
        bodies["an action"] = Message(Kind.GOSSIP, 0, gossip)
        leaks = []
        for name, message in bodies.items():
            for skips_setup in (False, True):
                received = await self._send_as_peer(address, message, skips_setup=skips_setup)
                if received is None:
                    assert "peer" not in self.channels[address], f"{address} has stopped answering"
                    return []
                self.channels[address].add("peer")
                # A proof is useless without the node's private key.
                unexpected = [item for item in received if item.kind not in (Kind.PROOFS, Kind.REFUSED)]
                leaks += [Leak("peer", address, f"{name} ({item.kind.name})", item.body) for item in unexpected]
        return leaks

    def _payload(self, name: str) -> bytes:
        """Return the body of a request. Even the error for an empty body shows that the request was served."""
        return encode(GetBlocks(self._world_id, 1, 64)) if name == protocol("get_blocks") else b""

    async def _send_as_peer(self, address: Address, message: Message, *, skips_setup: bool) -> list[Message] | None:
        """Return the messages that a port sends until it answers or hangs up, or None if it is not a peer port."""
        received: list[Message] | None = None
        with contextlib.suppress(*_HUNG_UP):
            async with _connect(address, client_context()) as (reader, writer):
                tls = writer.get_extra_info("ssl_object")
                if tls.selected_alpn_protocol() != ALPN:
                    return None
                handshake = Handshake(keys.generate(), certificate=tls.getpeercert(True), expected_peer_id="")
                writer.write(handshake.begin())
                while not handshake.peer_id:
                    writer.write(handshake.feed(await reader.readexactly(1)))
                frames, received = FrameReader(message_bytes=2**24, open_messages=64), []

                async def receive_until(*kinds: Kind) -> None:
                    while not any(item.kind in kinds for item in received) and (data := await reader.read(2**16)):
                        received.extend(frames.feed(data))

                if not skips_setup:
                    claim = Message(Kind.CLAIM, 0, encode_claim(Claim(), secrets.token_bytes(NONCE_BYTES)))
                    topics = Message(Kind.TOPICS, 0, topic(self._world_id, "head").encode())
                    writer.writelines(map(encode_frame, (Message(Kind.PROOFS, 0), claim, topics)))
                    await receive_until(Kind.REFUSED, Kind.TOPICS)
                writer.writelines(map(encode_frame, (message, Message(Kind.PING, 1))))
                await receive_until(*((Kind.VALUE, Kind.ERROR) if message.kind is Kind.REQUEST else (Kind.PONG,)))
        return received

    async def _try_libp2p(self, address: Address) -> list[Leak]:
        greeting = b""
        with contextlib.suppress(*_HUNG_UP):
            async with _connect(address, None) as (reader, writer):
                writer.write(_MULTISTREAM + b"\r\n\r\n")  # the empty line makes an HTTP server answer
                greeting = await reader.read(len(_MULTISTREAM))
        if b"multistream" not in greeting:
            return []
        self.channels[address].add("libp2p")
        network, leaks = Libp2pOnlyNetwork(NetworkConfig(seed=keys.generate().seed, listen_host=None)), []
        await network.start()
        try:
            network.set_peers([Peer("", (f"{address[0]}:{address[1]}",))])
            await until(lambda: network.connected() or network.counters()["dial_failures"], "the dial has ended")
            for peer_id in network.connected():
                await network.publish(topic(self._world_id, "action"), self._encoded_action("libp2p"))
                for name in _protocols():
                    try:
                        answer = await network.request(peer_id, name, self._payload(name), timeout=SECONDS)
                    except AgentWorldError as error:
                        answer = str(error).encode()
                    leaks.append(Leak("libp2p", address, name, answer))
        finally:
            await network.stop()
        return leaks


@contextlib.asynccontextmanager
async def _connect(
    address: Address, context: ssl.SSLContext | None
) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    async with asyncio.timeout(SECONDS):
        reader, writer = await asyncio.open_connection(*address, ssl=context)
        try:
            yield reader, writer
        finally:
            writer.transport.abort()
            with contextlib.suppress(*_HUNG_UP):
                await writer.wait_closed()
