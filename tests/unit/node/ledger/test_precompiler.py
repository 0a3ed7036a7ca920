"""A gateway compiles rules when they are published, and treats its clients correctly while it loads them."""

import dataclasses
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import wasmtime

from agentworld_client.submit import Agent
from agentworld_core.errors import Busy, Unsupported
from agentworld_core.hashing import content_id
from agentworld_core.world.modules.apply import split_artifact
from agentworld_core.world.modules.sandbox import SandboxFault
from agentworld_core.world.modules.state_records import read_manifest
from agentworld_core.world.state import read_rules
from agentworld_node.ledger import precompiler as precompiling
from agentworld_node.ledger.precompiler import Precompiler
from agentworld_node.util.lazy_sandbox import LazySandbox
from agentworld_sandbox.engine import Engine
from tests.unit.core.ledger.module_chain import CODE, a_sandbox
from tests.unit.core.world.modules.governed import manifest
from tests.unit.node.material import PARAMETERS, WORLD, Material, next_epoch, registrations, signer
from tests.unit.node.running import MemoryWorld, memory_world
from tests.waiting import eventually

WAT = '(module (memory (export "memory") 1) (func (export "alloc") (param i32) (result i32) (i32.const 0)))'


async def start_with_governor(world: MemoryWorld) -> Agent:
    world.sandbox_of = lambda _name: a_sandbox()
    await world.start("v0", "g0")
    governor = Agent(signer("gov"), world_id=WORLD, actor_id="governor")
    await world.commit("g0", [governor.act("agent.register", {"position": [0, 0]})])
    return governor


async def test_a_gateway_compiles_published_code_and_survives_invalid_code(alone):
    governor = await start_with_governor(alone)
    for code in (b"invalid", CODE):
        await alone.commit("g0", [governor.act("artifact.put", piece) for piece in split_artifact(code)])
    sandbox = alone.nodes["g0"].node.ledger.chain.sandbox
    await eventually(lambda: sandbox.loaded == {content_id(CODE)})
    assert alone.nodes["v0"].node.ledger.chain.sandbox.loaded == set()


@pytest.mark.parametrize("fails", [False, True])
async def test_an_upgrade_waits_for_the_compilation_while_actions_are_committed(tmp_path, monkeypatch, fails):
    loads, may_finish = [], threading.Event()

    def load_slowly(*_arguments: object, instrumented: bool) -> None:
        loads.append(instrumented)
        assert may_finish.wait(60)
        if fails:
            raise SandboxFault("out of memory")

    monkeypatch.setattr(precompiling, "load_module", load_slowly)
    parameters = dataclasses.replace(PARAMETERS, leaseless=True, rules=5)
    material = Material(tmp_path, validators=("v0",), others=("g0",), parameters=parameters)
    async with memory_world(material, start=False) as world:
        governor = await start_with_governor(world)
        node = world.nodes["v0"].node
        changes = {
            "register": [manifest("counter", content_id(CODE))],
            "activate": [{"module_id": "counter", "version": "1.0.0"}],
        }
        steps = [("artifact.put", piece) for piece in split_artifact(CODE)]
        steps.append(("proposal.create", {"base": read_manifest(node.ledger.chain.tree).hash, "changes": changes}))
        steps += [(f"proposal.{step}", {"proposal": 1}) for step in ("shadow", "approve", "apply")]
        approver = Agent(signer("gov"), world_id=WORLD, actor_id="approver")
        await world.commit("v0", [approver.act("agent.register", {"position": [0, 0]})])
        for kind, payload in steps:
            sender = approver if kind == "proposal.approve" else governor
            (receipt,) = await world.commit("v0", [sender.act(kind, payload)])
            assert receipt["ok"], receipt

        await world.height(node.ledger.height)  # a gateway without the module has nothing to compile
        await node.membership.submit_directory(next_epoch(node.ledger.next_directory(), rules=6))
        await eventually(lambda: loads == [True, True])  # on the validator and on the gateway
        await world.commit("v0", registrations(1)[1])
        assert len(node.ledger.chain.directories) == 1
        may_finish.set()
        await eventually(lambda: read_rules(node.ledger.chain.tree) == 6)


async def test_a_refused_upload_is_not_compiled(alone):
    governor = await start_with_governor(alone)
    ledger = alone.nodes["g0"].node.ledger
    precompiler = Precompiler(ledger)  # it does not run, so it keeps the uploads
    ledger.on_commit(precompiler.committed)
    (piece,) = split_artifact(CODE)
    accepted = governor.act("artifact.put", piece)
    refused = governor.act("artifact.put", {**piece, "artifact": content_id(b"other code")})
    assert [receipt["ok"] for receipt in await alone.commit("g0", [accepted, refused])] == [True, False]
    assert list(precompiler._waiting) == [accepted]


async def test_an_unknown_action_is_retryable_only_while_a_proposal_may_have_been_applied(alone):
    governor = await start_with_governor(alone)
    (agent,), actions = registrations(1)
    await alone.commit("g0", actions)
    node = alone.nodes["g0"].node
    unknown, later = agent.act("counter.add", {}), agent.act("agent.move", {"to": [1, 1]})
    node.sync.record_decided(node.ledger.height + 1)
    assert isinstance((await node.gateway.submit([unknown]))[0], Unsupported), "no proposal is open"

    changes = {"register": [manifest("counter", content_id(CODE))]}
    proposal = {"base": read_manifest(node.ledger.chain.tree).hash, "changes": changes}
    assert (await alone.commit("g0", [governor.act("proposal.create", proposal)]))[0]["ok"]
    assert isinstance((await node.gateway.submit([unknown]))[0], Unsupported), "the node has all blocks"

    node.sync.record_decided(node.ledger.height + 1)
    for refused in await node.gateway.submit([unknown, later]):
        assert isinstance(refused, Busy)
        assert refused.retry_after_ms


def test_a_block_waits_for_the_compilation_that_is_in_progress(tmp_path, monkeypatch):
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")  # selects the empty cache in the data directory
    sandbox, code = LazySandbox(tmp_path), bytes(wasmtime.wat2wasm(WAT))
    compile_module, has_started, was_compiling = Engine.compile, threading.Event(), []

    def compile_slowly(engine: Engine, code: bytes) -> object:
        was_compiling.append(sandbox.is_compiling)
        has_started.set()
        threading.Event().wait(0.1)  # a second compilation would start in this time
        return compile_module(engine, code)

    monkeypatch.setattr(Engine, "compile", compile_slowly)
    assert sandbox.compiled_at_ms is None
    with ThreadPoolExecutor() as threads:
        loading = threads.submit(sandbox.load, content_id(code), code)
        assert has_started.wait(60)
        sandbox.check(code, ())
        loading.result()
    assert (was_compiling, sandbox.is_compiling) == ([True], False)
    assert sandbox.compiled_at_ms is not None
