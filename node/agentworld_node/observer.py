"""Observer: a node of one's own that follows a world from anywhere, with one address and the hash of the genesis.

The hash proves the genesis, the genesis its validators, and their certificates all that peers say. So no peer has to be
trusted or even known by its id.
"""

from __future__ import annotations

import asyncio
import dataclasses
import json
import logging
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from aiohttp import web

from agentworld_client import keys
from agentworld_client.util.extras import libp2p_notice
from agentworld_client.util.files import write_atomically
from agentworld_client.util.os_errors import system_refused
from agentworld_core.codec import decode, encode
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import (
    AgentWorldError,
    HashMismatch,
    InvalidField,
    NotAvailable,
    NotFound,
    Unsupported,
    WrongWorld,
)
from agentworld_core.ids import check_hash, check_id
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.manifests.world_spec import NetworkSpec
from agentworld_core.messages import GENESIS_LIMIT, Genesis
from agentworld_core.planning.node_config import PEERS_FILE, NodeConfig, host_port
from agentworld_node.api.server import REPORTER, http_server
from agentworld_node.config_files import read_genesis
from agentworld_node.ledger.data_dir import other_world
from agentworld_node.network.interface import Network, Peer, ProtocolUnavailable, RequestFailed, peer_at
from agentworld_node.network.tls import NetworkConfig, TlsNetwork
from agentworld_node.node import Node
from agentworld_node.sync.blobs import Content
from agentworld_node.sync.peer_requests import PeerAsker
from agentworld_sandbox import WasmSandbox

log = logging.getLogger(__name__)

ANSWER_SECONDS = 20.0
QUIET_SECONDS = 30.0
"""Every node repeats its head each two seconds."""
POLL_SECONDS = 0.05


@dataclass(frozen=True, kw_only=True)
class SyncReport:
    """What became of the heads that have come since the report before, and the head that the observer has now.

    ``ignored`` are those that were old or known. ``head`` is that of the status document.
    """

    drained: int
    applied: int
    ignored: int
    rejected: int
    head: dict[str, Any]
    state_root: str


@dataclass(frozen=True, kw_only=True)
class Origin:
    """Where an observer begins: a world, the hash of its genesis, and peers by ``host:port`` or multiaddress.

    ``genesis_file`` is for peers of the first release, which do not give their genesis.
    """

    world_id: str
    genesis_hash: str
    peers: Sequence[str]
    genesis_file: Path | None = None

    def __post_init__(self) -> None:
        check_id(self.world_id, field="--world")
        check_hash(self.genesis_hash, field="--genesis-hash")
        if not self.peers:
            raise InvalidField("is required", field="--peer", remedy="name the address of any node of the world")

    def nodes(self) -> list[Peer]:
        """Returns the peers to begin with, or raises InvalidField."""
        try:
            return [peer_at(address.strip()) for address in self.peers]
        except InvalidField as error:
            error.field = "--peer"
            raise

    async def fetch(self, network: Network) -> Genesis:
        """Returns the genesis from a peer; an error says in which way none of the peers is the right one."""
        content = Content(world_id=self.world_id, asker=PeerAsker(network))
        loop = asyncio.get_running_loop()
        deadline = loop.time() + ANSWER_SECONDS
        while True:
            try:
                found = await content.fetch([self.genesis_hash])
                return decode(Genesis, found[self.genesis_hash], limit=GENESIS_LIMIT)
            except AgentWorldError as error:
                # What one peer lacks another may have that is not connected yet.
                all_asked = not error.retryable and len(network.connected()) >= len(self.peers)
                if all_asked or loop.time() > deadline:
                    raise self._explained(error) from error
            await asyncio.sleep(POLL_SECONDS)

    def _explained(self, error: AgentWorldError) -> AgentWorldError:
        if isinstance(error, ProtocolUnavailable):
            remedy = "get it from a gateway (GET /v1/genesis, Accept: application/cbor) and add --genesis-file FILE"
            return Unsupported("the peer is of an old release and does not give the genesis", remedy=remedy)
        if isinstance(error, RequestFailed) and error.remote_code == WrongWorld.code:
            remedy = "name a peer of this world, or the world of the peer"
            return WrongWorld("the peer is of another world", field="--world", value=self.world_id, remedy=remedy)
        if isinstance(error, NotFound):
            remedy = "take the hash that `agentworld up` prints, or status.genesisHash of the World"
            says = "the peer knows no genesis with this hash"
            return NotFound(says, field="--genesis-hash", value=self.genesis_hash, remedy=remedy)
        if isinstance(error, HashMismatch):
            says = f"a peer answers, but gives other bytes than those of the genesis {self.genesis_hash}"
            return HashMismatch(says, field="--peer", value=", ".join(self.peers), remedy="name another node")
        return NotAvailable(
            "no peer answers",
            field="--peer",
            value=", ".join(self.peers),
            remedy="see that the node runs, and check address and peer id; the port is the one for other nodes, not"
            " that of the gateway"
            + (f". Nodes of earlier releases need libp2p: {notice}" if (notice := libp2p_notice()) else ""),
        )


class Observer:
    """A running observer. Its ``url`` has the read API and the events of any node."""

    def __init__(self, node: Node, origin: Origin, server: web.AppRunner, running: asyncio.Task[None]):
        self.node = node
        self.url = f"http://{host_port(node.config.http_host, node.http_port)}"
        self._origin = origin
        self._server = server
        self._running = running
        self._reported = Counter[str]()

    async def sync(self) -> SyncReport:
        """Returns when a head has come, and the observer has all blocks up to the newest one.

        Raises HeadConflict when two blocks of one height are certified, NotFound when it is to execute all blocks and
        no peer has them, and the errors of ``Origin.fetch`` when nothing comes. A world without blocks has no heads to
        wait for.
        """
        return await self._report_above(-1)

    async def follow(self) -> AsyncIterator[SyncReport]:
        """Yields a report each time when the head has moved; waits for peers that are away, and ends with an error."""
        height = -1
        while True:
            try:
                report = await self._report_above(height)
            except NotAvailable as error:
                if self._running.done():
                    raise
                log.warning("%s", error)
                continue
            height = report.head["height"]
            yield report

    async def _report_above(self, height: int) -> SyncReport:
        sync, ledger, loop = self.node.sync, self.node.ledger, asyncio.get_running_loop()
        known, since = (-1, -1), loop.time()
        hopeful = loop.time()
        while True:
            if self._running.done():
                self._running.result()
                raise NotAvailable("the observer has been stopped")
            if sync.conflict is not None:
                raise sync.conflict
            seen = sync.heads["drained"], ledger.height
            has_all = sync.in_touch and ledger.height >= sync.network_height
            is_news = seen[0] > self._reported["drained"] or ledger.height == 0
            if has_all and is_news and ledger.height > height:
                return self._report()
            # Other observers begin again at a snapshot.
            if has_all or sync.gone <= ledger.height or not self.node.executes_all:
                hopeful = loop.time()
            elif loop.time() - hopeful > QUIET_SECONDS:
                remedy = "name a peer that stores all blocks, or leave out --replay"
                raise NotFound(f"no peer has block {sync.gone}", remedy=remedy)
            if seen != known:
                known, since = seen, loop.time()
            elif loop.time() - since > QUIET_SECONDS:
                await self._check_peers()
                since = loop.time()
            await asyncio.sleep(POLL_SECONDS)

    async def _check_peers(self) -> None:
        """Raises an error when the silence has a reason."""
        try:
            await self._origin.fetch(self.node.network)
        except Unsupported as error:
            log.debug("an old peer is silent: %s", error)

    def _report(self) -> SyncReport:
        heads = Counter(self.node.sync.heads)
        new, self._reported = heads - self._reported, heads
        head = self._server.app[REPORTER].status().to_json()["head"]
        return SyncReport(
            drained=new["drained"],
            applied=new["applied"],
            ignored=new["ignored"],
            rejected=new["rejected"],
            head=head,
            state_root=head["state_root"],
        )


@asynccontextmanager
async def observe(
    origin: Origin,
    *,
    folder: Path | None = None,
    http_host: str = "127.0.0.1",
    http_port: int = 0,
    replay: bool = False,
    network: Network | None = None,
) -> AsyncIterator[Observer]:
    """Runs an observer of a world.

    It keeps its data and its network identity in the folder, and goes on from there the next time; without one, nothing
    stays. With ``replay`` it executes and keeps all blocks, else it begins at the newest snapshot and keeps a window.
    """
    peers = origin.nodes()
    async with AsyncExitStack() as stack:
        folder = folder or Path(stack.enter_context(TemporaryDirectory(prefix="agentworld-observer-")))
        genesis = _known_genesis(folder, origin)
        config = configure(folder, origin.world_id, peers, http_host=http_host, http_port=http_port, replay=replay)
        identity = NetworkConfig(seed=keys.load(config.identity_file).seed)
        network = network or TlsNetwork(identity, libp2p=lambda: _may_need_libp2p(genesis))
        stack.push_async_callback(network.stop)
        await network.start()
        network.set_peers(peers)
        if genesis is None:
            genesis = await origin.fetch(network)
        _write(Path(config.genesis_file), encode(genesis))
        node = Node(config, network=network, sandbox=WasmSandbox(folder / "native-modules"), executes_all=replay)
        server, ready = http_server(node), asyncio.Event()
        running = asyncio.create_task(node.run(server, ready=ready.set), name="observer")
        try:
            listening = asyncio.create_task(ready.wait())
            await asyncio.wait((running, listening), return_when=asyncio.FIRST_COMPLETED)
            listening.cancel()
            if running.done():
                running.result()
            if replay and node.ledger.begun_at > 1:
                says = f"began at height {node.ledger.begun_at}, and the blocks before it were not executed"
                raise InvalidField(says, field="--node-data", value=folder, remedy="use a new folder for --replay")
            yield Observer(node, origin, server, running)
        finally:
            node.stop()
            await asyncio.wait([running])


def _may_need_libp2p(genesis: Genesis | None) -> bool:
    """True where libp2p is installed, until the genesis shows that no node of the world can be without TLS streams."""
    return not libp2p_notice() and (genesis is None or NetworkSpec().speaks_libp2p(genesis.parameters.rules))


def _known_genesis(folder: Path, origin: Origin) -> Genesis | None:
    """Returns the genesis of the folder or the file, None where there is neither; an error when it is another one."""
    kept = folder / "genesis.cbor"
    if kept.exists():
        genesis = read_genesis(kept)
        if genesis_hash(genesis) != origin.genesis_hash:
            raise other_world(folder, genesis_hash(genesis), origin.genesis_hash)
        return genesis
    if origin.genesis_file is None:
        return None
    genesis = read_genesis(origin.genesis_file)
    if genesis_hash(genesis) != origin.genesis_hash:
        says = f"is not the genesis {origin.genesis_hash}"
        raise HashMismatch(says, field="--genesis", value=genesis_hash(genesis), remedy="name the right file or hash")
    return genesis


def configure(
    folder: Path, world_id: str, nodes: Sequence[Peer], *, http_host: str, http_port: int, replay: bool
) -> NodeConfig:
    """Makes the folder hold what a node needs besides the genesis, and returns the configuration."""
    identity, peers = folder / "identity.pem", folder / PEERS_FILE
    if not identity.exists():
        keys.save(keys.generate(), identity)
    listed = [dataclasses.asdict(peer) for peer in nodes]
    _write(peers, json.dumps(listed).encode())
    return NodeConfig(
        world_id=world_id,
        node_id="observer",
        roles=("observer", "executor", "storage") if replay else ("observer",),
        data_folder=str(folder / "data"),
        identity_file=str(identity),
        genesis_file=str(folder / "genesis.cbor"),
        peers_file=str(peers),
        http_host=http_host,
        http_port=http_port,
    )


def _write(path: Path, data: bytes) -> None:
    try:
        write_atomically(path, data)
    except OSError as error:
        raise system_refused(error, "the observer cannot keep its data", path=path) from error
