"""A copy with the same keys stays out of its living original's peer network, and replaces a dead one."""

import asyncio
import dataclasses
import hashlib
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from agentworld_core import instances
from agentworld_core.ids import peer_id_of
from agentworld_core.instances import Stage
from agentworld_core.membership.directory import BYZANTINE, first_directory
from agentworld_core.membership.parties import party_of_id, with_party_labels
from agentworld_core.messages import Member
from agentworld_core.planning.node_config import Instance
from agentworld_core.signing import Ed25519Signer
from agentworld_node.network import dialer, instance_guard, tls_stream
from agentworld_node.network.frames import Kind
from agentworld_node.network.instance_guard import INSTANCE_FILE, InstanceGuard
from agentworld_node.network.interface import Peer, PeerUnavailable
from agentworld_node.network.tls import NetworkConfig
from agentworld_supervisor.ports import free_port
from tests.integration.network.support import eventually, network_of

ORIGINAL, COPY, LATER_COPY = "0" * 32, "1" * 32, "2" * 32
FOREVER_MS = 10**9


def seed_of(name: str) -> bytes:
    return hashlib.sha256(name.encode()).digest()


class Node:
    def __init__(self, world: World, name: str, instance: Instance, *, kind: str):
        self.instance, self.absences = instance, []
        self.folder = world.folder / f"{name}-{instance.id}"
        self.folder.mkdir(exist_ok=True)
        self.network = network_of(kind, NetworkConfig(seed=seed_of(name), listen_port=free_port()))
        self.address = f"127.0.0.1:{self.network.port}"
        self.guard = InstanceGuard(
            network=self.network,
            data_folder=self.folder,
            is_validator=name[-1].isdigit(),
            instance=lambda: self.instance,
            directory=lambda: world.directory,
            on_absence=lambda: self.absences.append(True),
        )
        self._task = asyncio.create_task(self.guard.run())

    def dial(self, *others: Node) -> None:
        self.network.set_peers([Peer("", (other.address,)) for other in others])

    def has(self, other: Node) -> bool:
        stream = self.network.streams.get(other.network.peer_id)
        return stream is not None and stream.claim.own_id == other.instance.id

    async def connect(self, *others: Node) -> None:
        self.dial(*others)
        await eventually(lambda: all(self.has(other) and other.has(self) for other in others))

    async def is_refused_by(self, other: Node) -> None:
        self.dial(other)
        await eventually(self.network.refusals)
        assert not other.has(self)

    async def reaches(self, stage: Stage) -> None:
        await eventually(lambda: self.guard.claim.stage is stage)

    async def stop(self) -> None:
        self._task.cancel()
        await self.network.stop()


class World:
    def __init__(self, folder: Path):
        self.folder, self.nodes = folder, []
        self.found("ada-0", "bo-0")

    def found(self, *names: str, is_shared: bool = True, address: str = "") -> None:
        members = []
        for name in names:
            peer_id = peer_id_of(Ed25519Signer(seed_of(name)).public_key)
            member = Member(member_id=name, peer_id=peer_id, weight=1, roles=("validator",), keys=())
            labeled = with_party_labels(member, governance=party_of_id(name), address=address)
            members.append(labeled if is_shared else member)
        self.is_shared = is_shared
        self.directory = first_directory("w", members, (), threshold=1, fault_model=BYZANTINE, issued_at_ms=0)

    async def start(self, name: str, instance_id: str = ORIGINAL, *, kind: str = "tls") -> Node:
        party = name.partition("-")[0] if self.is_shared else ""
        instance = Instance(id=instance_id, party=party, is_restored=instance_id in (COPY, LATER_COPY))
        self.nodes.append(node := Node(self, name, instance, kind=kind))
        await node.network.start()
        return node

    async def start_pair(self, instance_id: str = ORIGINAL) -> tuple[Node, Node]:
        ada, bo = await self.start("ada-0", instance_id), await self.start("bo-0")
        await ada.connect(bo)
        return ada, bo


@pytest.fixture
async def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[World]:
    monkeypatch.setattr(instances, "LOOK_MS", 50)
    monkeypatch.setattr(instances, "STRAGGLER_MS", FOREVER_MS)
    monkeypatch.setattr(instance_guard, "TICK_SECONDS", 0.05)
    monkeypatch.setattr(tls_stream, "_LINGER_SECONDS", 0.1)
    monkeypatch.setattr(dialer, "_MAX_BACKOFF_SECONDS", 0.3)
    world = World(tmp_path)
    yield world
    await asyncio.gather(*(node.stop() for node in world.nodes))


@pytest.mark.parametrize("is_dialed", [False, True])
async def test_a_copy_and_its_gateway_stay_apart_for_good(world, is_dialed):
    ada, bo = await world.start_pair()
    copy, gateway = await world.start("ada-0", COPY), await world.start("ada-gateway", COPY)
    await gateway.connect(copy)
    (bo if is_dialed else copy).dial(copy if is_dialed else bo)
    await gateway.reaches(Stage.APART)
    assert "the original world is alive" in copy.guard.problem()
    assert bo.has(ada)
    await asyncio.gather(ada.stop(), copy.stop())
    await (await world.start("ada-0", COPY)).is_refused_by(bo)
    await gateway.is_refused_by(bo)
    assert bo.network.counters()["connections_opened"] == 1
    await (await world.start("ada-0", LATER_COPY)).connect(bo)


async def test_a_member_without_the_original_does_not_let_the_copy_in(world):
    world.found("ada-0", "bo-0", "cy-0")
    _, bo = await world.start_pair()
    cy, copy = await world.start("cy-0"), await world.start("ada-0", COPY)
    copy.dial(cy)
    await eventually(lambda: copy.guard._search._answers)
    await copy.stop()  # a crash in the middle of the search
    copy = await world.start("ada-0", COPY)
    copy.dial(cy, bo)
    await copy.reaches(Stage.APART)
    assert cy.network.counters()["connections_opened"] == 0


async def test_an_original_between_two_dials_is_found(world, monkeypatch):
    monkeypatch.setattr(instances, "LOOK_MS", FOREVER_MS)
    ada, bo, copy = await world.start("ada-0"), await world.start("bo-0"), await world.start("ada-0", COPY)
    copy.dial(bo)
    await eventually(lambda: bo.network.counters()["sent_bytes"])
    await ada.connect(bo)
    await copy.reaches(Stage.APART)


async def test_a_copy_finds_its_original_at_its_own_public_address(world):
    world.found("ada-0", "bo-0", address=(await world.start("ada-0")).address)
    await (await world.start("ada-0", COPY)).reaches(Stage.APART)


async def test_a_recovery_replaces_a_dead_connection_and_searches_only_once(world, monkeypatch):
    monkeypatch.setattr(instance_guard, "PROBE_SECONDS", 0.1)
    ada, bo = await world.start_pair()
    ada.dial()
    ada.network.streams[bo.network.peer_id].data_received = lambda _: None
    copy, gateway = await world.start("ada-0", COPY), await world.start("ada-gateway", COPY)
    await asyncio.gather(copy.connect(bo), gateway.connect(copy, bo))
    await copy.stop()
    assert (await world.start("ada-0", COPY)).guard.problem() is None
    (copy.folder / INSTANCE_FILE).write_text("{")
    assert (await world.start("ada-0", COPY)).guard.problem() == instances.SEARCHING


async def test_an_objection_in_the_bucket_ends_a_search_that_reaches_no_peer(world):
    copy = await world.start("ada-0", COPY)
    copy.guard.has_original_objected = lambda: True
    await copy.reaches(Stage.APART)


async def test_an_objection_in_the_bucket_removes_a_copy_that_has_joined(world):
    copy, bo = await world.start_pair(COPY)
    gateway = await world.start("ada-gateway", COPY)
    await gateway.connect(copy, bo)
    copy.guard.has_original_objected = lambda: True
    await gateway.reaches(Stage.APART)
    await (await world.start("ada-0")).connect(bo)


async def test_all_parties_recover_at_once(world):
    await (await world.start("ada-0", COPY)).connect(await world.start("bo-0", LATER_COPY))


async def test_a_replaced_original_waits_until_the_copy_has_gone(world):
    copy, bo = await world.start_pair(COPY)
    ada = await world.start("ada-0")
    ada.dial(bo, copy)
    await ada.reaches(Stage.REPLACED)
    assert ada.absences
    assert (bo.has(copy), copy.guard.problem(), bo.absences) == (True, None, [])
    await copy.stop()
    await ada.connect(bo)
    assert bo.absences


async def test_a_stranger_cannot_lock_a_member_out(world):
    bo, stranger = await world.start("bo-0"), await world.start("ada-stranger", "f" * 32)
    await bo.connect(stranger)
    await (await world.start("ada-0", COPY)).connect(bo)
    assert not bo.has(stranger)


async def test_a_lying_party_cannot_stop_a_recovery(world, monkeypatch):
    monkeypatch.setattr(instances, "STRAGGLER_MS", 0)
    world.found("ada-0", "bo-0", "cy-0", "di-0")
    liar, cy, di = [await world.start(name) for name in ("bo-0", "cy-0", "di-0")]

    async def object_with_own_signature(stream: tls_stream.TlsStream) -> bytes:
        return instances.sign_life(liar.network.identity, liar.guard.claim, nonce=stream.peer_nonce)

    liar.guard.vet = object_with_own_signature
    copy = await world.start("ada-0", COPY)
    await copy.is_refused_by(liar)
    await copy.connect(cy, di)


async def test_an_original_is_protected_before_and_after_it_gets_an_id(world):
    ada, bo = await world.start_pair("")
    copy = await world.start("ada-0", COPY)
    await copy.is_refused_by(bo)
    ada.instance = dataclasses.replace(ada.instance, id=ORIGINAL)
    await copy.reaches(Stage.APART)
    await (await world.start("ada-0", "")).is_refused_by(bo)
    assert bo.network.counters()["connections_opened"] == 1


async def test_a_member_without_a_claim_does_not_end_a_search(world, monkeypatch):
    monkeypatch.setattr(instances, "STRAGGLER_MS", 0)
    bo, copy = await world.start("bo-0", "", kind="libp2p"), await world.start("ada-0", COPY, kind="both")
    port, peer_id = bo.network.port, bo.network.peer_id
    assert not await copy.network.may_dial_libp2p("127.0.0.1", port, peer_id=peer_id, host_name="")
    assert not copy.guard._search.is_over(FOREVER_MS**2, others=[peer_id], is_quorum_alone=False)


async def test_a_stream_without_a_claim_is_closed(world, monkeypatch):
    ada, bo = await world.start("ada-0"), await world.start("bo-0")
    monkeypatch.setattr(tls_stream.TlsStream, "_request_setup", lambda stream: stream.send_names(Kind.TOPICS, []))
    with pytest.raises(PeerUnavailable):
        await ada.network._dial("127.0.0.1", bo.network.port, bo.network.peer_id)
    assert (bo.network.counters()["malformed"], bo.network.counters()["connections_opened"]) == (1, 0)


async def test_a_living_node_without_an_id_is_not_replaced_by_one_that_has_an_id(world):
    ada, bo = await world.start_pair("")
    await (await world.start("ada-0")).is_refused_by(bo)
    assert bo.has(ada)
    await ada.stop()
    await world.nodes[-1].connect(bo)


async def test_a_copied_world_reaches_its_original_over_neither_transport(world):
    world.found("w-0", "w-1", is_shared=False)
    original = await world.start("w-1", kind="both")
    copy, sibling = await world.start("w-0", COPY, kind="both"), await world.start("w-1", COPY, kind="both")
    await sibling.connect(copy)
    await eventually(lambda: copy.network.libp2p.streams)
    for node, port in ((copy, original.network.port), (original, copy.network.port)):
        assert not await node.network.may_dial_libp2p("127.0.0.1", port, peer_id="", host_name="")
    await copy.is_refused_by(original)
    assert (original.network.counters()["connections_opened"], copy.guard.problem()) == (0, None)


async def test_an_observer_follows_a_recovery_but_never_bridges_two_instances(world):
    world.found("w-0", "w-1", is_shared=False)
    original, drill = await world.start("w-0"), await world.start("w-1", COPY)
    observer = await world.start("observer", "")
    await observer.connect(original)
    await observer.is_refused_by(drill)
    await asyncio.gather(original.stop(), observer.stop())
    observer = await world.start("observer", "")
    await observer.is_refused_by(drill)
    await observer.connect(recovered := await world.start("w-0", LATER_COPY))
    await recovered.stop()
    await observer.is_refused_by(await world.start("w-0"))


@pytest.mark.long
@pytest.mark.parametrize("is_alive", [True, False])
async def test_a_search_with_the_default_delays_tells_a_live_original_from_a_frozen_one(world, monkeypatch, is_alive):
    monkeypatch.undo()
    world.found("ada-0", "bo-0", "cy-0", "absent-0")
    ada, bo = await world.start_pair()
    if not is_alive:
        ada.dial()
        ada.network.streams[bo.network.peer_id].data_received = lambda _: None
    cy, copy = await world.start("cy-0"), await world.start("ada-0", COPY)
    copy.dial(bo, cy)
    await copy.reaches(Stage.APART if is_alive else Stage.ACTIVE)
    await eventually(lambda: bo.has(ada if is_alive else copy))
