"""A gateway compiles rules when they are published, and treats its clients correctly while it loads them."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import wasmtime

from agentworld_client.submit import Agent
from agentworld_core.errors import Busy, Unsupported
from agentworld_core.hashing import content_id
from agentworld_core.world.modules.apply import split_artifact
from agentworld_core.world.modules.state_records import read_manifest
from agentworld_node.ledger.precompiler import Precompiler
from agentworld_node.util.lazy_sandbox import LazySandbox
from agentworld_sandbox.engine import Engine
from tests.unit.core.ledger.module_chain import CODE, a_sandbox
from tests.unit.core.world.modules.governed import manifest
from tests.unit.node.material import WORLD, registrations, signer
from tests.unit.node.running import MemoryWorld
from tests.waiting import eventually

WAT = '(module (memory (export "memory") 1) (func (export "alloc") (param i32) (result i32) (i32.const 0)))'


async def start_with_governor(world: MemoryWorld) -> Agent:
    world.sandbox_of = lambda _name: a_sandbox()
    await world.start("v0", "g0")
    governor = Agent(signer("gov"), world_id=WORLD, actor_id="governor")
    await world.commit("g0", [governor.act("agent.register", {"position": [0, 0]})])
    return governor


async def test_a_gateway_compiles_published_code_and_survives_invalid_code(alone: MemoryWorld) -> None:
    governor = await start_with_governor(alone)
    for code in (b"invalid", CODE):
        await alone.commit("g0", [governor.act("artifact.put", piece) for piece in split_artifact(code)])
    sandbox = alone.nodes["g0"].node.ledger.chain.sandbox
    await eventually(lambda: sandbox.loaded == {content_id(CODE)})
    assert alone.nodes["v0"].node.ledger.chain.sandbox.loaded == set()


async def test_a_refused_upload_is_not_compiled(alone: MemoryWorld) -> None:
    governor = await start_with_governor(alone)
    ledger = alone.nodes["g0"].node.ledger
    precompiler = Precompiler(ledger)  # it does not run, so it keeps the uploads
    ledger.on_commit(precompiler.committed)
    (piece,) = split_artifact(CODE)
    accepted = governor.act("artifact.put", piece)
    refused = governor.act("artifact.put", {**piece, "artifact": content_id(b"other code")})
    assert [receipt["ok"] for receipt in await alone.commit("g0", [accepted, refused])] == [True, False]
    assert list(precompiler._waiting) == [accepted]


async def test_an_unknown_action_is_retryable_only_while_a_proposal_may_have_been_applied(alone: MemoryWorld) -> None:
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


def test_a_block_waits_for_the_compilation_that_is_in_progress(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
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
