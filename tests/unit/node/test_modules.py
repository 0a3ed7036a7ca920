"""Nodes of a world with modules: execution, restart and verification in a sandbox, and sandbox faults."""

import asyncio
from typing import Any

import pytest
from aiohttp import web

from agentworld_client.audit.verifier import BundleStore, Verifier
from agentworld_client.errors import GatewayError
from agentworld_client.gateway import GatewayClient
from agentworld_client.submit import Agent
from agentworld_core.codec import encode
from agentworld_core.hashing import content_id
from agentworld_core.messages import Blocks, Round
from agentworld_core.world.modules import execution
from agentworld_core.world.modules.apply import read_artifact, split_artifact
from agentworld_core.world.modules.loading import warm_up
from agentworld_core.world.modules.sandbox import SandboxFault, SandboxMissing
from agentworld_core.world.modules.state_records import ModuleStateRecord, read_manifest
from agentworld_core.world.state import StateDraft, read_meta
from agentworld_node.ledger.ledger import Ledger
from tests.unit.client.scripted import scripted
from tests.unit.core.ledger.chains import Chain, make_head
from tests.unit.core.ledger.module_chain import CODE, a_sandbox, module_chain
from tests.unit.core.world.agents import action
from tests.unit.core.world.modules.governed import FakeSandbox, Program, manifest
from tests.unit.node.consensus.test_executor import executor, proposed
from tests.unit.node.material import WORLD, Material, agent, signer
from tests.unit.node.rig import rig
from tests.unit.node.running import MemoryWorld, RunningNode, memory_world
from tests.unit.node.sync.test_block_sync import Server
from tests.unit.node.sync.test_block_sync import start as follow
from tests.unit.node.sync.test_state_sync import Provider, joining
from tests.waiting import eventually

pytestmark = pytest.mark.quick


@pytest.fixture(scope="module")
def chain() -> Chain:
    return module_chain()


def faulty(_given: dict[str, Any]) -> Any:
    raise SandboxFault("wasmtime could not run the call")


def a_faulty_sandbox() -> FakeSandbox:
    sandbox = FakeSandbox()
    sandbox.add(CODE, faulty)
    return sandbox


@pytest.mark.slow
async def test_restart_replays_blocks_and_requires_a_working_sandbox(tmp_path, chain):
    ledger = Ledger.open(tmp_path, chain.genesis, sandbox=a_sandbox())
    for bundle in chain.bundles:
        assert await ledger.apply(bundle)
    await ledger.wait_until_idle()
    ledger.close()
    with pytest.raises(SandboxMissing):
        Ledger.open(tmp_path, chain.genesis)
    with pytest.raises(SandboxFault):
        Ledger.open(tmp_path, chain.genesis, sandbox=a_faulty_sandbox())
    again = Ledger.open(tmp_path, chain.genesis, sandbox=a_sandbox())
    assert again.chain.state_root == chain.state.state_root
    again.close()


async def test_start_from_a_snapshot_preloads_the_active_modules(tmp_path, chain):
    grown = Chain(chain.genesis, sandbox=a_sandbox())
    for bundle in chain.bundles:
        grown.commit(*bundle.batch.actions)
    grown.commit()
    assert grown.bundles[-1].block.snapshot_ref is not None
    ledger = Ledger.open(tmp_path, grown.genesis, sandbox=a_sandbox())
    for bundle in grown.bundles:
        await ledger.apply(bundle)
    await ledger.wait_until_idle()
    ledger.close()
    sandbox = a_sandbox()
    again = Ledger.open(tmp_path, grown.genesis, sandbox=sandbox)
    assert (sandbox.loaded, sandbox.calls) == ({content_id(CODE)}, [])
    assert warm_up(again.chain.tree, sandbox) == 1
    again.close()


async def test_new_node_syncs_state_module_code_and_journal_from_a_peer(tmp_path, chain):
    newcomer = a_sandbox()
    empty = Chain(chain.genesis, sandbox=newcomer)
    async with rig(tmp_path, empty) as it:
        server = Server(await it.peer("peer-a"), chain.bundles)
        follow(it)
        await server.announce()
        await eventually(lambda: it.ledger.height == 5)
        own, others = it.ledger.chain.tree, chain.state.tree
        assert read_meta(own).next_event == read_meta(others).next_event
        assert read_manifest(own) == read_manifest(others)
        assert read_artifact(StateDraft(own), content_id(CODE)) == CODE
        assert own.root == others.root
    # After a restart, the node loads the module code from its own disk.
    alone = a_sandbox()
    ledger = Ledger.open(tmp_path, chain.genesis, sandbox=alone)
    assert ledger.chain.state_root == others.root
    assert alone.loaded == {content_id(CODE)}
    ledger.close()


async def test_node_bootstrapped_from_a_snapshot_dry_runs_and_applies_a_pending_proposal(tmp_path):
    """The proposal's code was uploaded before the snapshot, so the node's empty sandbox can get it only from there."""
    chain, newcomer = module_chain(pause=4), a_sandbox()
    async with rig(tmp_path, Chain(chain.genesis, sandbox=newcomer)) as it:
        await Provider(chain, 6).join(it, "peer-a")
        assert await joining(it, sandbox=newcomer).start_from_peers()
        assert (it.ledger.height, newcomer.loaded) == (6, set())
        await it.apply(*chain.bundles[6:])
        assert it.ledger.chain == chain.state
        assert newcomer.loaded == {content_id(CODE)}


async def test_every_node_serves_module_code_by_its_hash(alone):
    """An executing node reads the code from its state, and a storage-only node fetches it from a peer."""
    governor, code = Agent(signer("gov"), world_id=WORLD, actor_id="governor"), bytes(range(256)) * 300
    artifact = content_id(code)
    await alone.start("v0")
    await alone.start("g0", roles=("storage",))
    entered = governor.act("agent.register", {"position": [0, 0]})
    *first, last = [governor.act("artifact.put", piece) for piece in split_artifact(code)]
    assert all(receipt["ok"] for receipt in await alone.commit("v0", [entered, *first]))
    async with alone.nodes["v0"].client() as client:
        with pytest.raises(GatewayError) as caught:
            await client.blob(artifact)  # the last piece is not committed yet
        assert caught.value.code == "blob_not_found"
    assert all(receipt["ok"] for receipt in await alone.commit("v0", [last]))
    await alone.height(alone.nodes["v0"].height)
    for running in alone.nodes.values():
        async with running.client() as client:
            assert await client.blob(artifact) == code
    for name, holders in (("v0", []), ("g0", ["v0"])):
        async with alone.nodes[name].client() as client:
            found = await client.providers(artifact)
        assert (found["has_it"], [peer["node_id"] for peer in found["providers"]]) == (not holders, holders)


async def test_sandbox_fault_in_a_committed_block_fails_the_ledger(tmp_path, chain):
    ledger = Ledger.open(tmp_path, chain.genesis, sandbox=a_faulty_sandbox())
    for bundle in chain.bundles[:3]:
        assert await ledger.apply(bundle)
    with pytest.raises(SandboxFault):
        await ledger.apply(chain.bundles[3])
    assert (await ledger.wait_for_failure()).code == "sandbox_fault"
    assert ledger.height == 3
    ledger.close()


async def test_module_calls_are_validated_and_a_sandbox_fault_before_the_commit_does_not_stop_the_node(tmp_path, chain):
    async with rig(tmp_path / "me", chain) as it, rig(tmp_path / "other", chain) as other:
        for one in (it, other):
            await one.apply(*chain.bundles)
        mine, theirs = executor(it, tmp_path / "me"), executor(other, tmp_path / "other")
        it.mempool.add(action("ada", "agent.move", {"to": [9, 9]}, 3))
        made = await mine.build(6, Round(0, 0))
        assert await executor(other, tmp_path / "other").validate(proposed(it, *made)) is True
        sandbox = chain.state.sandbox
        programs = sandbox.programs
        sandbox.programs = dict.fromkeys(programs, faulty)
        try:
            assert await theirs.validate(proposed(it, *made)) is None
            made = await mine.build(6, Round(0, 1))
            assert made[1].actions == ()
            assert (it.ledger.failure, other.ledger.failure) == (None, None)
        finally:
            sandbox.programs = programs


async def test_proposer_defers_actions_beyond_the_module_call_limit_to_the_next_block(tmp_path, chain, monkeypatch):
    async with rig(tmp_path, chain) as it:
        await it.apply(*chain.bundles)
        maker = executor(it, tmp_path)
        for nonce in range(3, 11):
            it.mempool.add(action("ada", "agent.move", {"to": [nonce, 0]}, nonce))
        monkeypatch.setattr(execution, "STEP_CALLS", 3)
        made = await maker.build(6, Round(0, 0))
        assert len(made[1].actions) == 3


async def test_verifier_replays_modules_and_raises_sandbox_missing_without_a_sandbox(tmp_path, chain):
    async def answer(request: web.Request) -> web.StreamResponse:
        documents = {"/v1/genesis": chain.genesis, "/v1/head": make_head(chain.bundles[-1])}
        if request.path in documents:
            return web.Response(body=encode(documents[request.path]))
        return web.Response(body=encode(Blocks(tuple(chain.bundles[int(request.query["from"]) - 1 :]))))

    async with scripted(answer) as gateway, GatewayClient(gateway.url, patience=0) as client:
        genesis = await client.genesis()
        verifier = Verifier(genesis, replay=True, store=BundleStore(tmp_path / "one"), sandbox=a_sandbox())
        report = await verifier.verify(client)
        assert (report.height, report.state_root) == (5, chain.state.state_root)
        with pytest.raises(SandboxMissing):
            await Verifier(genesis, replay=True, store=BundleStore(tmp_path / "two")).verify(client)


def adding(step: int) -> Program:
    """Return a reducer that adds ``step`` to its state on every call."""
    return lambda given: {"new_state": str(int(given["state"] or b"0") + step).encode()}


class Governors:
    """Two agents that share the governance key, and take proposals from creation to application."""

    def __init__(self, world: MemoryWorld):
        self.world = world
        self.one, self.two = (
            Agent(signer("gov"), world_id=WORLD, actor_id=name) for name in ("governor-one", "governor-two")
        )
        self.proposals = 0

    async def decide(self, changes: dict[str, Any]) -> None:
        self.proposals += 1
        number = {"proposal": self.proposals}
        base = read_manifest(self.world.nodes["v0"].node.ledger.chain.tree).hash
        steps: list[tuple[Agent, str, dict[str, Any]]] = [
            (self.one, "create", {"base": base, "changes": changes}),
            (self.one, "shadow", number),
            (self.two, "approve", number),
            (self.one, "apply", number),
        ]
        for actor, kind, payload in steps:
            (receipt,) = await self.world.commit("v0", [actor.act(f"proposal.{kind}", payload)])
            assert receipt["ok"], receipt
        await self.world.height(self.world.nodes["v0"].height)


def counted(running: RunningNode) -> bytes:
    record = ModuleStateRecord.read(running.node.ledger.chain.tree, "market")
    return b"" if record is None else record.state


@pytest.mark.slow
async def test_module_is_activated_and_upgraded_under_load(tmp_path):
    """All nodes agree throughout. A restarted node reaches the same state, and a node with a faulty sandbox exits."""
    codes = {b"market one": 1, b"market two": 10}
    sandboxes: dict[str, FakeSandbox] = {}

    def sandbox(name: str) -> FakeSandbox:
        made = sandboxes[name] = FakeSandbox()
        for code, step in codes.items():
            made.add(code, adding(step))
        return made

    def market(code: bytes, version: str) -> dict[str, Any]:
        subscriptions = [{"action_kinds": ["trade.*"]}]
        return manifest("market", content_id(code), version=version, kind="reducer", subscriptions=subscriptions)

    async with memory_world(Material(tmp_path), start=False) as world:
        world.sandbox_of = sandbox
        await world.start()
        governors, trader = Governors(world), agent("trader")
        entries = [one.act("agent.register", {"position": [0, 0]}) for one in (governors.one, governors.two, trader)]
        await world.commit("v0", entries)
        puts = [governors.one.act("artifact.put", piece) for code in codes for piece in split_artifact(code)]
        assert all(receipt["ok"] for receipt in await world.commit("v1", puts))
        active = {"activate": [{"module_id": "market", "version": "1"}]}
        await governors.decide({"register": [market(b"market one", "1")], **active})
        receipts = await world.commit("v2", [trader.act("trade.offer", {"n": n}) for n in range(3)])
        assert [receipt["ok"] for receipt in receipts] == [True] * 3

        flowing = asyncio.create_task(world.commit("v1", [trader.act("trade.offer", {"n": n}) for n in range(40)]))
        upgrade = {
            "module_id": "market",
            "from_version": "1",
            "to_version": "2",
            "wasm_hash": content_id(b"market two"),
            "manifest": market(b"market two", "2"),
        }
        await governors.decide({"upgrade": [upgrade], "activate": [{"module_id": "market", "version": "2"}]})
        assert all(receipt["ok"] for receipt in await flowing)
        before = int(counted(world.nodes["v0"]))
        assert before >= 43
        await world.commit("v3", [trader.act("trade.offer", {})])
        await world.height(world.nodes["v3"].height)
        assert {counted(running) for running in world.nodes.values()} == {str(before + 10).encode()}

        await world.nodes["v1"].stop()
        await world.start("v1")
        assert counted(world.nodes["v1"]) == str(before + 10).encode()
        await eventually(world.leader, what="a leader")
        broken = "v2" if world.leader() == "v3" else "v3"
        sandboxes[broken].programs = dict.fromkeys(sandboxes[broken].programs, faulty)
        await world.commit("v0", [trader.act("trade.offer", {})])
        await eventually(world.nodes[broken].task.done)
        assert isinstance(world.nodes[broken].task.exception(), SandboxFault)
        await world.height(world.nodes["v0"].height, *(name for name in world.nodes if name != broken))
