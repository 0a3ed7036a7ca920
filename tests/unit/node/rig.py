"""A test rig that runs single node components on a real ledger, with scripted peers and without consensus."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest

from agentworld_core.messages import ActionEnvelope, BlockBundle, Directory, Equivocation
from agentworld_core.ordering.deferred import DeferredActions
from agentworld_core.ordering.mempool import BatchLimits, Mempool, MempoolLimits
from agentworld_core.peer_scores import PeerScores
from agentworld_node.action_verifier import ActionVerifier
from agentworld_node.consensus.executor import WaitingDirectory
from agentworld_node.consensus.priority import ExecutionPriority
from agentworld_node.gateway import client_admission, gateway, gossip_admission, pool
from agentworld_node.gateway.gateway import GatewayRole
from agentworld_node.keyring import KeyDir, NodeKeyring
from agentworld_node.ledger.ledger import Ledger
from agentworld_node.ledger.precompiler import Precompiler
from agentworld_node.membership.service import MembershipRole
from agentworld_node.metrics import Metrics
from agentworld_node.network.interface import Peer
from agentworld_node.storage.audit_log import AuditLog
from agentworld_node.sync.evidence import SharedEvidence
from agentworld_node.sync.signed_set import RefusedMessages, SignedSetExchange
from tests.memory_network import MemoryHub, MemoryNetwork
from tests.unit.core.ledger.chains import Chain

ME = "peer-me"


class IdleValidator:
    """A stub validator that only counts the notifications about new work."""

    def __init__(self) -> None:
        self.told = 0
        self.is_follower = False

    def work_changed(self) -> None:
        self.told += 1


class Rig:
    """A ledger for the test world of ``tests.unit.core.ledger.chains``, with the dependencies that node roles need.

    The members a to d have the peer ids ``peer-a`` to ``peer-d``. With ``peer``, a test joins the in-memory network as
    one of them or as an unknown peer.
    """

    def __init__(self, folder: Path, chain: Chain, tasks: asyncio.TaskGroup):
        self.chain = chain
        self.tasks = tasks
        self.ledger = Ledger.open(folder, chain.genesis, sandbox=chain.state.sandbox)
        self.audit = AuditLog(folder, node_id="me", genesis_hash=self.ledger.genesis_hash)
        self.metrics = Metrics()
        self.scores = PeerScores()
        self.refusals = RefusedMessages(self.metrics, self.scores)
        self.hub = MemoryHub()
        self.network = self.hub.network(ME)
        self.mempool = Mempool(MempoolLimits(), BatchLimits())
        self.deferred = DeferredActions()
        self.keyring = NodeKeyring(
            node_id="me",
            folder=KeyDir(None),
            revocations=self.ledger.revocations,
            directory_at=self.ledger.directory_at,
        )
        self.waiting_directory = WaitingDirectory(self.ledger, self.keyring, precompiler=Precompiler(self.ledger))
        self.verifier = ActionVerifier(chain.genesis.world_id, workers=1)
        self.validator = IdleValidator()
        self.priority = ExecutionPriority()
        self.stopping = asyncio.Event()
        self._peers: list[MemoryNetwork] = []

    async def peer(self, name: str, *, connected_to: str = ME) -> MemoryNetwork:
        """Start and return an in-memory peer with the id ``name``, by default connected to the node under test."""
        network = self.hub.network(name)
        network.set_peers([Peer(connected_to)])
        await network.start()
        self._peers.append(network)
        return network

    def gateway(self, *, workers: int = 1) -> GatewayRole:
        self.verifier = ActionVerifier(self.chain.genesis.world_id, workers=workers)
        role = GatewayRole(
            ledger=self.ledger,
            mempool=self.mempool,
            deferred=self.deferred,
            network=self.network,
            scores=self.scores,
            metrics=self.metrics,
            verifier=self.verifier,
            validator=self.validator,
            priority=self.priority,
            stopping=self.stopping,
        )
        role.start(self.tasks)
        self.ledger.on_commit(role.committed)
        return role

    def membership(self) -> MembershipRole:
        role = MembershipRole(
            ledger=self.ledger,
            keyring=self.keyring,
            network=self.network,
            metrics=self.metrics,
            waiting=self.waiting_directory,
            validator=self.validator,
            audit=self.audit,
            refused=self.refusals,
        )
        role.start(self.tasks)
        self.ledger.on_commit(role.committed)
        return role

    def evidence(self) -> SignedSetExchange[Equivocation]:
        role = SignedSetExchange(
            SharedEvidence(self.ledger, self.metrics),
            world_id=self.chain.genesis.world_id,
            network=self.network,
            refused=self.refusals,
        )
        role.start(self.tasks)
        return role

    async def apply(self, *bundles: BlockBundle) -> None:
        for bundle in bundles:
            await self.ledger.apply(bundle)

    async def commit(self, *actions: ActionEnvelope, directory: Directory | None = None) -> None:
        """Add a block with these actions to the chain and to the ledger."""
        self.chain.commit(*actions, directory=directory)
        await self.apply(self.chain.bundles[-1])

    def refused(self, topic: str) -> dict[str, int]:
        """Return the number of refused messages on a topic, by error code."""
        series = self.metrics._counters.get("agentworld_messages_refused_total", {})
        return {dict(labels)["code"]: count for labels, count in series.items() if dict(labels)["topic"] == topic}

    async def close(self) -> None:
        for network in (*self._peers, self.network):
            await network.stop()
        self.verifier.close()
        await self.ledger.wait_until_idle()
        self.ledger.close()


@asynccontextmanager
async def background_tasks() -> AsyncIterator[asyncio.TaskGroup]:
    """Yield a task group that cancels its tasks on exit. An error of the body is not wrapped in a group."""
    body_error: Exception | None = None
    try:
        async with asyncio.TaskGroup() as tasks:
            try:
                yield tasks
            except Exception as error:  # noqa: BLE001 - raised again below, outside of the group
                body_error = error
            raise _CancelTasks
    except* _CancelTasks:
        pass
    if body_error is not None:
        raise body_error


class _CancelTasks(Exception):
    """Raised inside a task group to cancel its tasks."""


@asynccontextmanager
async def rig(folder: Path, chain: Chain | None = None) -> AsyncIterator[Rig]:
    """Yield a rig with a running network. On exit, cancel the tasks of its roles and close it."""
    async with AsyncExitStack() as stack, background_tasks() as tasks:
        made = Rig(folder, chain or Chain(), tasks)
        stack.push_async_callback(made.close)
        await made.network.start()
        yield made


def set_gateway_clock(monkeypatch: pytest.MonkeyPatch, name: str, clock: Callable[[], int]) -> None:
    """Replace ``monotonic_ms`` or ``unix_ms`` in the modules that admit actions and let them expire."""
    for module in (gateway, pool, client_admission, gossip_admission):
        if hasattr(module, name):
            monkeypatch.setattr(module, name, clock)
