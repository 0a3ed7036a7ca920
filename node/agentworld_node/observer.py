"""Run an external observer: a non-voting node that follows a world, given one peer address and the genesis hash.

The hash authenticates the genesis, the genesis lists the validators, and their commit certificates authenticate every
block that a peer sends. The observer therefore does not have to trust its peers, or even know their ids.

The observer holds a copy of the whole world, so it has no peer port, and its HTTP port needs a token.
"""

from __future__ import annotations

import asyncio
import dataclasses
import json
import logging
import secrets
from collections import Counter
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from aiohttp import web

from agentworld_client import keys
from agentworld_core.access import AccessPolicy, ClientRules, Role, TokenGrant, token_digest
from agentworld_core.codec import decode, encode
from agentworld_core.dataclass import dataclass
from agentworld_core.errors import (
    AgentWorldError,
    HashMismatch,
    InvalidField,
    NotAvailable,
    NotFound,
    WrongWorld,
)
from agentworld_core.ids import check_hash, check_id
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.manifests.access_spec import INTERNAL_PORT
from agentworld_core.messages import GENESIS_LIMIT, Genesis
from agentworld_core.planning.node_config import PEERS_FILE, NodeConfig, host_port
from agentworld_core.signing import Ed25519Signer
from agentworld_node.access_file import AccessFile
from agentworld_node.api.server import REPORTER, http_server
from agentworld_node.config_files import read_genesis
from agentworld_node.ledger.data_dir import wrong_genesis_error
from agentworld_node.network.interface import (
    Network,
    Peer,
    PeerRefused,
    ProtocolUnavailable,
    RequestFailed,
    check_not_refused,
    parse_peer,
)
from agentworld_node.network.tls import NetworkConfig, TlsNetwork
from agentworld_node.node import Node
from agentworld_node.sync.blobs import BlobExchange
from agentworld_node.sync.peer_requests import PeerRequester
from agentworld_node.util.lazy_sandbox import LazySandbox
from agentworld_util.files import write_atomically
from agentworld_util.os_errors import system_refused
from agentworld_util.secret_files import read_secret

__all__ = ["Observer", "Origin", "observe"]

log = logging.getLogger(__name__)

GENESIS_TIMEOUT_SECONDS = 20.0
STALL_SECONDS = 30.0
"""After this long without progress, the observer looks for the cause. Every node announces its head every 2 s."""
POLL_SECONDS = 0.05
REFUSED_POLL_SECONDS = 1.0
TOKEN_FILE = "token"  # noqa: S105 - the name of a file in the observer's directory


@dataclass(frozen=True, kw_only=True)
class SyncReport:
    """An observer's latest block, and the gossip that it has received since the previous report.

    Peers announce their latest block (their head) by gossip. ``drained`` counts all such announcements. Of these,
    ``applied`` named a new height, ``ignored`` were outdated or already known, and ``rejected`` were invalid or came
    from a banned peer. ``head`` describes the observer's latest block, as in the node's status.
    """

    drained: int
    applied: int
    ignored: int
    rejected: int
    head: dict[str, Any]
    state_root: str


@dataclass(frozen=True, kw_only=True)
class Origin:
    """The trust anchor of an observer (world id and genesis hash) and its first peers.

    Each peer is a ``host:port`` or a multiaddress. With ``genesis_file``, the genesis is not downloaded.
    """

    world_id: str
    genesis_hash: str
    peers: Sequence[str]
    genesis_file: Path | None = None

    def __post_init__(self) -> None:
        check_id(self.world_id, field="--world")
        check_hash(self.genesis_hash, field="--genesis-hash")
        if not self.peers:
            raise InvalidField("is required", field="--peer", remedy="specify the address of any node of the world")

    def parse_peers(self) -> list[Peer]:
        """Parse the peer addresses. Raises InvalidField if one is malformed."""
        try:
            return [parse_peer(address.strip()) for address in self.peers]
        except InvalidField as error:
            error.field = "--peer"
            raise

    async def fetch_genesis(self, network: Network) -> Genesis:
        """Fetch the genesis from a peer, and verify it against the hash.

        If no peer provides it in time, raises an error that names the likely cause, such as a wrong world, hash or
        address, or a closed peer network.
        """
        content = BlobExchange(world_id=self.world_id, requester=PeerRequester(network))
        loop = asyncio.get_running_loop()
        deadline = loop.time() + GENESIS_TIMEOUT_SECONDS
        while True:
            try:
                blobs = await content.fetch([self.genesis_hash])
                return decode(Genesis, blobs[self.genesis_hash], limit=GENESIS_LIMIT)
            except AgentWorldError as error:
                # A peer that has not connected yet may have the genesis, even if the connected peers do not.
                all_asked = not error.retryable and len(network.connected()) >= len(self.peers)
                if all_asked or loop.time() > deadline:
                    check_not_refused(network)
                    raise self._explain_failure(error) from error
            check_not_refused(network, at_least=len(self.peers))
            await asyncio.sleep(POLL_SECONDS)

    def _explain_failure(self, error: AgentWorldError) -> AgentWorldError:
        """Translate a failure to fetch the genesis into an error with a remedy for the user."""
        if isinstance(error, ProtocolUnavailable):
            message, remedy = "the peer does not serve the genesis", "specify a running node of the world"
            return NotAvailable(message, field="--peer", value=", ".join(self.peers), remedy=remedy)
        if isinstance(error, RequestFailed) and error.remote_code == WrongWorld.code:
            remedy = "specify a peer of this world, or set --world to the peer's world"
            return WrongWorld(
                "the peer belongs to a different world", field="--world", value=self.world_id, remedy=remedy
            )
        if isinstance(error, NotFound):
            remedy = "use the hash that `agentworld up` prints, or status.genesisHash of the World"
            message = "the peer has no genesis with this hash"
            return NotFound(message, field="--genesis-hash", value=self.genesis_hash, remedy=remedy)
        if isinstance(error, HashMismatch):
            message = f"a peer returned data that does not match the genesis hash {self.genesis_hash}"
            return HashMismatch(message, field="--peer", value=", ".join(self.peers), remedy="specify a different node")
        return NotAvailable(
            "no peer responded",
            field="--peer",
            value=", ".join(self.peers),
            remedy=(
                "check that the node is running and that the address and peer ID are correct. Use the peer-to-peer "
                "port, not the gateway's HTTP port"
            ),
        )


class Observer:
    """A handle to a running observer.

    Its ``url`` is a link with the observer's token. It serves the same read API and events as any other node.
    """

    def __init__(
        self, node: Node, origin: Origin, server: web.AppRunner, running: asyncio.Task[None], *, token: str = ""
    ):
        self.node = node
        self.url = build_link(node, token)
        self._origin = origin
        self._server = server
        self._running = running
        self._reported = Counter[str]()

    async def sync(self) -> SyncReport:
        """Wait for a head announcement, catch up to the latest known block, and return a report.

        In a world without blocks, it returns as soon as a peer has answered. Raises HeadConflict if two blocks are
        certified at the same height, NotFound if the observer must replay a block that no peer has, and the errors of
        ``Origin.fetch_genesis`` if the peers are unresponsive or refuse the observer.
        """
        return await self._wait_for_head_above(-1)

    async def follow(self) -> AsyncIterator[SyncReport]:
        """Yield a report whenever the head advances. Wait for unreachable or refusing peers; raise other errors."""
        height, is_refusal_logged = -1, False
        while True:
            try:
                report = await self._wait_for_head_above(height)
            except PeerRefused as error:
                if not is_refusal_logged:
                    log.warning("%s", error)
                is_refusal_logged = True
                await asyncio.sleep(REFUSED_POLL_SECONDS)
                continue
            except NotAvailable as error:
                if self._running.done():
                    raise
                log.warning("%s", error)
                continue
            height, is_refusal_logged = report.head["height"], False
            yield report

    async def _wait_for_head_above(self, height: int) -> SyncReport:
        """Wait until the observer is caught up and its head is above ``height``, and return a report."""
        sync, ledger, loop = self.node.sync, self.node.ledger, asyncio.get_running_loop()
        last_progress, last_progress_at = (-1, -1), loop.time()
        blocks_available_at = loop.time()
        while True:
            if self._running.done():
                self._running.result()
                raise NotAvailable("the observer has been stopped")
            if sync.conflict is not None:
                raise sync.conflict
            check_not_refused(self.node.network, at_least=len(self._origin.peers))
            progress = sync.heads["drained"], ledger.height
            is_caught_up = sync.has_peer_contact and ledger.height >= sync.network_height
            has_new_head = progress[0] > self._reported["drained"] or ledger.height == 0
            if is_caught_up and has_new_head and ledger.height > height:
                return self._report()
            # A block that no peer has is fatal only in replay mode. Other observers skip ahead to a snapshot.
            if is_caught_up or sync.unavailable_height <= ledger.height or not self.node.executes_all:
                blocks_available_at = loop.time()
            elif loop.time() - blocks_available_at > STALL_SECONDS:
                remedy = "specify a peer that stores all blocks, or omit --replay"
                raise NotFound(f"no peer has block {sync.unavailable_height}", remedy=remedy)
            if progress != last_progress:
                last_progress, last_progress_at = progress, loop.time()
            elif loop.time() - last_progress_at > STALL_SECONDS:
                await self._origin.fetch_genesis(self.node.network)  # raises if the peers are silent or wrong
                last_progress_at = loop.time()
            await asyncio.sleep(POLL_SECONDS)

    def _report(self) -> SyncReport:
        heads = Counter(self.node.sync.heads)
        counts, self._reported = heads - self._reported, heads
        head = self._server.app[REPORTER].status().to_json()["head"]
        return SyncReport(
            drained=counts["drained"],
            applied=counts["applied"],
            ignored=counts["ignored"],
            rejected=counts["rejected"],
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
    identity_file: Path | None = None,
    access_path: Path | None = None,
    internal_port: int = INTERNAL_PORT,
) -> AsyncIterator[Observer]:
    """Run an observer of a world for the duration of the context.

    Its data, token and network identity are stored in the directory ``folder``, and a later run resumes from there.
    Without one, a temporary directory is used. With ``replay``, the observer executes and keeps all blocks. Otherwise
    it starts at the latest snapshot and keeps only recent blocks.

    ``identity_file`` is a key file to use as the network identity instead. The World must list the observer's peer id
    in ``allowedPeers``. With ``access_path``, the observer enforces that access file instead of its own token.
    """
    peers = origin.parse_peers()
    async with AsyncExitStack() as stack:
        if folder is None and identity_file is None:
            stack.enter_context(_explain_temporary_identity())
        folder = folder or Path(stack.enter_context(TemporaryDirectory(prefix="agentworld-observer-")))
        genesis = _load_local_genesis(folder, origin)
        config = prepare_observer_dir(
            folder,
            origin.world_id,
            peers,
            http_host=http_host,
            http_port=http_port,
            replay=replay,
            identity_file=identity_file,
        )
        identity = keys.load(config.identity_file)
        if access_path is None:
            token = load_token(folder)
            access = build_owner_access(token, identity)
        else:
            token, access = "", AccessFile(access_path, internal_port=internal_port, identity=identity)
        network = network or build_dialing_network(identity)
        stack.push_async_callback(network.stop)
        await network.start()
        network.set_peers(peers)
        if genesis is None:
            genesis = await origin.fetch_genesis(network)
        _write(Path(config.genesis_file), encode(genesis))
        node = Node(
            config,
            network=network,
            sandbox=LazySandbox(folder),
            executes_all=replay,
            access_file=access,
        )
        server, ready = http_server(node), asyncio.Event()
        running = asyncio.create_task(node.run(server, ready=ready.set), name="observer")
        try:
            listening = asyncio.create_task(ready.wait())
            await asyncio.wait((running, listening), return_when=asyncio.FIRST_COMPLETED)
            listening.cancel()
            if running.done():
                running.result()
            if replay and node.ledger.start_height > 1:
                message = f"starts at height {node.ledger.start_height}, so the earlier blocks were not executed"
                raise InvalidField(
                    message, field="--node-data", value=folder, remedy="use a new directory for --replay"
                )
            yield Observer(node, origin, server, running, token=token)
        finally:
            node.stop()
            await asyncio.wait([running])


def load_token(folder: Path) -> str:
    """Return the token in an observer's directory, and generate it if there is none."""
    path = folder / TOKEN_FILE
    if not path.exists():
        _write(path, f"{secrets.token_hex(32)}\n".encode())
    return read_secret(path, field="data_folder")


def build_owner_access(token: str, identity: Ed25519Signer) -> AccessFile:
    """Build the access of a node without a control plane, which serves all its routes to the holder of one token.

    Such a node has no internal port, so its owner reads the audit log and the metrics on the client port.
    """
    grant = TokenGrant(name="owner", role=Role.INTERNAL.value, digest=token_digest(token))
    # The node has no peer port. It must accept the nodes that it dials, whose ids it may not know.
    policy = AccessPolicy(internal_key=secrets.token_hex(32), clients=ClientRules(tokens=(grant,)), peers="Anyone")
    return AccessFile(policy, internal_port=None, identity=identity)


def build_dialing_network(identity: Ed25519Signer) -> Network:
    """Build a network without a peer port."""
    return TlsNetwork(NetworkConfig(seed=identity.seed, listen_host=None))


def build_link(node: Node, token: str) -> str:
    """Return the address of a listening node, with the token if there is one."""
    scheme = "http" if node.access is None or node.access.tls is None else "https"
    address = f"{scheme}://{host_port(node.config.http_host, node.http_port)}"
    return f"{address}/#token={token}" if token else address


@contextmanager
def _explain_temporary_identity() -> Iterator[None]:
    """Replace the remedy of a refusal, because listing a peer id that changes with every run would not help."""
    remedy = (
        "run `agentworld keys generate observer.pem -o json`, have its peer_id added to spec.network.allowedPeers of"
        " their World, and add --identity-file observer.pem. Without it, the observer has a new peer id in each run"
    )
    try:
        yield
    except PeerRefused as error:
        raise PeerRefused(error.message, remedy=remedy) from error


def _load_local_genesis(folder: Path, origin: Origin) -> Genesis | None:
    """Load the genesis from the observer's directory or from ``origin.genesis_file``. Return None if there is neither.

    Raises an error if its hash is not the expected one.
    """
    saved_path = folder / "genesis.cbor"
    if saved_path.exists():
        genesis = read_genesis(saved_path)
        if genesis_hash(genesis) != origin.genesis_hash:
            raise wrong_genesis_error(folder, genesis_hash(genesis), origin.genesis_hash)
        return genesis
    if origin.genesis_file is None:
        return None
    genesis = read_genesis(origin.genesis_file)
    if genesis_hash(genesis) != origin.genesis_hash:
        message = f"does not match the genesis hash {origin.genesis_hash}"
        raise HashMismatch(
            message, field="--genesis-file", value=genesis_hash(genesis), remedy="specify the correct file or hash"
        )
    return genesis


def prepare_observer_dir(
    folder: Path,
    world_id: str,
    nodes: Sequence[Peer],
    *,
    http_host: str,
    http_port: int,
    replay: bool,
    identity_file: Path | None = None,
) -> NodeConfig:
    """Write the peers file and, if it is missing, an identity key into ``folder``; return the observer's configuration.

    No key is written if ``identity_file`` names another one. The caller must still write the genesis file.
    """
    peers_file = folder / PEERS_FILE
    entries = [dataclasses.asdict(peer) for peer in nodes]
    _write(peers_file, json.dumps(entries).encode())
    if identity_file is None:
        identity_file = folder / "identity.pem"
        if not identity_file.exists():
            keys.save(keys.generate(), identity_file)
    return NodeConfig(
        world_id=world_id,
        node_id="observer",
        roles=("observer", "executor", "storage") if replay else ("observer",),
        data_folder=str(folder / "data"),
        identity_file=str(identity_file),
        genesis_file=str(folder / "genesis.cbor"),
        peers_file=str(peers_file),
        http_host=http_host,
        http_port=http_port,
    )


def _write(path: Path, data: bytes) -> None:
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_atomically(path, data, mode=0o600)
    except OSError as error:
        raise system_refused(error, "the observer cannot write its data", path=path) from error
