"""Tests for modules in the genesis, which run from block 1 and can be upgraded by proposals."""

import dataclasses
import json
from pathlib import Path
from typing import Any

import pytest

from agentworld_core.codec import decode, encode, encode_value
from agentworld_core.errors import AgentWorldError, InvalidField, InvalidSignature
from agentworld_core.hashing import content_id
from agentworld_core.ledger.genesis import (
    chain_from_genesis,
    chain_from_snapshot,
    check_genesis,
    genesis_hash,
    genesis_state,
)
from agentworld_core.messages import GENESIS_LIMIT, MAX_GENESIS_MODULE_BYTES, Genesis, GenesisModule, genesis_module
from agentworld_core.signing import add_signature
from agentworld_core.world.modules.apply import read_artifact
from agentworld_core.world.modules.sandbox import SandboxMissing
from agentworld_core.world.modules.state_records import (
    ActiveRecord,
    ArtifactRecord,
    ModuleStateRecord,
    RegistryRecord,
    read_manifest,
)
from agentworld_core.world.state import StateDraft
from tests.unit.core.ledger.chains import VOTERS, Chain, check_bundle, make_genesis
from tests.unit.core.ledger.module_chain import all_ok, count, move
from tests.unit.core.membership.worlds import first_directory, signer
from tests.unit.core.world.agents import register
from tests.unit.core.world.modules.governed import FakeSandbox

EXAMPLES = Path(__file__).parents[4] / "examples" / "modules"
CODE = (EXAMPLES / "counter" / "counter.wasm").read_bytes()
OTHER = (EXAMPLES / "market" / "market.wasm").read_bytes()


def module_manifest(**fields: Any) -> dict[str, Any]:
    manifest: dict[str, Any] = json.loads((EXAMPLES / "counter" / "manifest.json").read_text())
    listening = [{"event_kinds": ["agent.moved"]}]
    return {**manifest, "subscriptions": listening, "wasm_hash": content_id(CODE), **fields}


def with_modules(*modules: GenesisModule, **parameters: Any) -> Genesis:
    directory = first_directory(dict.fromkeys(VOTERS, 1), governance=("gov",))
    genesis = make_genesis(directory)
    changed = dataclasses.replace(genesis.parameters, **parameters)
    genesis = dataclasses.replace(genesis, parameters=changed, modules=modules, signatures=())
    return add_signature(genesis, signer("gov"))


def a_sandbox() -> FakeSandbox:
    sandbox = FakeSandbox()
    sandbox.add(CODE, count)
    return sandbox


GENESIS = with_modules(genesis_module(module_manifest(), CODE))


def a_chain() -> Chain:
    chain = Chain(GENESIS, sandbox=a_sandbox())
    chain.commit(register("ada"))
    for nonce in (1, 2, 3):
        move(chain, nonce)
    assert all_ok(chain)
    return chain


def test_genesis_hash_covers_module_code_and_manifest():
    changed = bytearray(CODE)
    changed[-1] ^= 1
    others = [
        make_genesis(),
        with_modules(genesis_module(module_manifest(name="Another"), CODE)),
        with_modules(genesis_module(module_manifest(wasm_hash=content_id(bytes(changed))), bytes(changed))),
    ]
    assert genesis_hash(GENESIS) not in [genesis_hash(other) for other in others]
    assert decode(Genesis, encode(GENESIS)) == GENESIS
    with pytest.raises(InvalidSignature):
        check_genesis(dataclasses.replace(GENESIS, modules=others[1].modules))


def test_genesis_modules_are_installed_as_if_by_a_proposal():
    second = genesis_module(module_manifest(module_id="counter-b"), CODE)
    state = genesis_state(with_modules(genesis_module(module_manifest(), CODE), second))
    assert ActiveRecord.read(state, "counter") == ActiveRecord("1.0.0")
    assert RegistryRecord.read(state, "counter", "1.0.0") == RegistryRecord(module_manifest(), 0, 0)
    assert ArtifactRecord.read(state, content_id(CODE)) == ArtifactRecord(1, 1, len(CODE), 2)
    assert read_artifact(StateDraft(state), content_id(CODE)) == CODE
    assert read_manifest(state).active == 2
    assert read_manifest(state).hash == read_manifest(genesis_state(make_genesis())).hash


def test_genesis_without_modules_creates_no_module_records():
    assert [key for key, _ in genesis_state(make_genesis()).items()] == [
        b"agents",
        b"clock",
        b"directory/00000000000000000001",
        b"meta",
        b"rules",
        b"world",
    ]


def test_genesis_modules_run_from_block_1_and_replay_from_the_genesis():
    chain = a_chain()
    assert ModuleStateRecord.read(chain.state.tree, "counter") == ModuleStateRecord(b"3")
    state = chain_from_genesis(decode(Genesis, encode(GENESIS)), sandbox=a_sandbox())
    for bundle in chain.bundles:
        state = check_bundle(state, bundle)
    assert state == chain.state
    with pytest.raises(SandboxMissing):
        check_bundle(chain_from_genesis(GENESIS), chain.bundles[0])


def test_snapshot_contains_the_code_of_genesis_modules():
    chain = a_chain()
    state = chain_from_snapshot(
        GENESIS, chain.bundles[2], directories=[GENESIS.directory], fetch=chain.blobs.__getitem__, sandbox=a_sandbox()
    )
    assert check_bundle(state, chain.bundles[3]) == chain.state


def padded_code(size: int) -> bytes:
    """Return the example module, padded to ``size`` bytes with a custom WebAssembly section."""
    body = b"\1x" + bytes(size - len(CODE) - 6)
    length = len(body)
    return CODE + b"\0" + bytes([length & 0x7F | 0x80, length >> 7 & 0x7F | 0x80, length >> 14]) + body


def test_genesis_modules_of_version_7_are_accepted_up_to_the_size_limit():
    size = MAX_GENESIS_MODULE_BYTES - len(encode_value(module_manifest()))
    code = padded_code(size)
    assert len(code) == size
    genesis = with_modules(genesis_module(module_manifest(wasm_hash=content_id(code)), code), rules=7)
    assert read_artifact(StateDraft(genesis_state(genesis)), content_id(code)) == code
    assert len(encode(genesis)) < 1024 * 1024
    chain_from_genesis(genesis)
    more = padded_code(size + 1)
    with pytest.raises(InvalidField, match="917504 bytes together"):
        check_genesis(with_modules(genesis_module(module_manifest(wasm_hash=content_id(more)), more), rules=7))


def test_a_genesis_of_version_8_may_have_as_much_code_as_a_running_world(monkeypatch):
    code = padded_code(2 * MAX_GENESIS_MODULE_BYTES)
    genesis = with_modules(genesis_module(module_manifest(wasm_hash=content_id(code)), code))
    check_genesis(decode(Genesis, encode(genesis), limit=GENESIS_LIMIT))
    monkeypatch.setattr("agentworld_core.ledger.genesis.MAX_TOTAL_BYTES", len(code) - 1)
    with pytest.raises(InvalidField, match="bytes of code together"):
        check_genesis(genesis)


@pytest.mark.parametrize(
    ("modules", "field"),
    [
        ([(module_manifest(), OTHER)], "modules[0].wasm_hash"),
        ([(module_manifest(wasm_hash=content_id(b"wat")), b"wat")], "modules[0].code"),
        ([(module_manifest(exports=["reduce", "reduce_batch", "more"]), CODE)], "modules[0].code.exports"),
        ([(module_manifest(module_id="Counter"), CODE)], "modules[0].module_id"),
        ([(module_manifest(limits={"max_gas": 10**9}), CODE)], "modules[0].limits.max_gas"),
        ([(module_manifest(required_caps=["purse"]), CODE)], "modules[0].required_caps"),
        ([(module_manifest(), CODE), (module_manifest(), CODE)], "modules[1].module_id"),
        ([(module_manifest(module_id="b"), CODE), (module_manifest(module_id="a"), CODE)], "modules[1].module_id"),
    ],
)
def test_invalid_genesis_module_is_rejected_with_its_field(modules, field):
    genesis = with_modules(*[genesis_module(manifest, code) for manifest, code in modules])
    with pytest.raises(InvalidField) as caught:
        check_genesis(genesis)
    assert caught.value.field == field


@pytest.mark.parametrize("manifest", [b"", b"\x80", b"\xff", b"\xbf\xff", encode_value(1), encode_value([])])
def test_malformed_module_manifest_is_rejected(manifest):
    with pytest.raises(AgentWorldError):
        check_genesis(with_modules(GenesisModule(manifest, CODE)))
