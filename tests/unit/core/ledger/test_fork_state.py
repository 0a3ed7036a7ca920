"""Tests for forks: the state that a fork inherits from its parent world, and the validation of its genesis."""

import dataclasses
import zlib
from typing import Any

import pytest

from agentworld_core.codec import Value, decode, encode
from agentworld_core.errors import AgentWorldError, InvalidField, NewerFormat
from agentworld_core.hashing import content_id
from agentworld_core.ledger.block import execute
from agentworld_core.ledger.fork_state import (
    MAX_STATE_BYTES,
    FirstState,
    agent_keys_of,
    embedded_state,
    export_fork_state,
    with_agent_keys,
)
from agentworld_core.ledger.genesis import chain_from_genesis, check_genesis, genesis_hash, genesis_state
from agentworld_core.ledger.snapshot import StateChunk
from agentworld_core.ledger.solo import solo_genesis
from agentworld_core.messages import ActionEnvelope, Genesis, GenesisModule, genesis_module, pieces_of, split_modules
from agentworld_core.signing import add_signature
from agentworld_core.world.agent_keys import KeyRecord, is_banned
from agentworld_core.world.modules import capacity
from agentworld_core.world.modules.capacity import MIN_STATE_LIMIT, state_limit
from agentworld_core.world.modules.fuel import fuel_limit_of
from agentworld_core.world.modules.randomness import seed_digest
from agentworld_core.world.modules.state_records import (
    ActiveRecord,
    ArtifactRecord,
    CapabilityRecord,
    EffectCount,
    EffectRecord,
    ModuleStateRecord,
    UnusedArtifacts,
    read_manifest,
)
from agentworld_core.world.state import (
    FORK_VERSION,
    MAX_PROTOCOL_VERSION,
    AgentRecord,
    BeatRecord,
    DirectoryRecord,
    Record,
    RulesRecord,
    SeedRecord,
    read_meta,
)
from tests.solo import solo_block
from tests.unit.core.ledger.chains import Chain, commit_agent_keys, header, make_batch, make_genesis
from tests.unit.core.ledger.test_genesis_modules import CODE, a_sandbox, module_manifest, padded_code
from tests.unit.core.ledger.test_genesis_modules import a_chain as module_world
from tests.unit.core.membership.worlds import signer
from tests.unit.core.world.agents import action, register

PARAMETERS = make_genesis().parameters


def fork_genesis(
    first: FirstState, *modules: GenesisModule, name: str = "other", rules: int = MAX_PROTOCOL_VERSION, **fields: Any
) -> Genesis:
    """Return the genesis of a single-validator fork that starts from the parent state ``first``."""
    parameters = dataclasses.replace(PARAMETERS, leaseless=True, rules=rules, **fields)
    return solo_genesis(
        name,
        signer("solo"),
        signer("new-gov"),
        parameters=parameters,
        created_at_ms=9_000,
        modules=(*modules, *pieces_of(encode(first))),
    )


def run_blocks(genesis: Genesis, *blocks: list[ActionEnvelope], sandbox: Any = None) -> tuple[Any, list[Any]]:
    """Execute one block per list of actions, and return the resulting chain state and the executions."""
    chain, executions = chain_from_genesis(genesis, sandbox=sandbox), []
    for actions in blocks:
        bundle, execution = solo_block(chain, actions, signer("solo"), time_ms=chain.time_ms + 100)
        chain = execution.chain_after(bundle.block)
        executions.append(execution)
    return chain, executions


@pytest.fixture(scope="module")
def chain() -> Chain:
    made = Chain()
    made.commit(register("ada", at=(1, 2)), register("bob"), register("boss", key="gov"))
    made.commit(
        action("ada", "object.create", {"object_id": "lamp", "data": {"lit": True}}, 1),
        action("bob", "message.send", {"to": "ada", "body": "hello"}, 1),
        action("bob", "message.send", {"to": "boss", "body": "hello"}, 2),
    )
    return made


def test_fork_inherits_agents_and_objects_but_not_membership_or_governance_agents(chain):
    genesis = fork_genesis(export_fork_state(chain.state))
    state, before = genesis_state(genesis), chain.state.tree
    changed = {key for key, value in {**dict(before.items()), **dict(state.items())}.items()} - {
        key for key, value in state.items() if before.get(key) == value
    }
    mail = b"mail/boss/00000000000000000001"
    assert changed == {b"agent/boss", mail, b"clock", b"directory/00000000000000000001", b"meta", b"world"}
    assert (state.get(b"agent/boss"), state.get(mail)) == (None, None)
    assert (read_meta(state).tick, read_meta(state).next_event, read_meta(state).time_ms) == (0, 1, 9_000)
    assert genesis_hash(decode(Genesis, encode(genesis))) == genesis_hash(genesis)
    assert [key for key, _ in state.items(b"directory/")] == [DirectoryRecord.key(1)]
    assert DirectoryRecord.read(state, 1) != DirectoryRecord.read(before, 1)


def test_agents_keep_their_keys_and_new_governance_can_reuse_governance_agent_ids(chain):
    world = "other"
    actions = [
        action("ada", "agent.move", {"to": [5, 5]}, 2, world=world),
        action("bob", "agent.move", {"to": [5, 5]}, 9, world=world, key="thief"),
        action("boss", "agent.register", {"position": [0, 0]}, 1, world=world, key="new-gov"),
    ]
    after, (execution,) = run_blocks(fork_genesis(export_fork_state(chain.state)), actions)
    assert [receipt.code for receipt in execution.receipts] == ["", "unauthorized", ""]
    assert AgentRecord.read(after.tree, "ada").position == [5, 5]


def test_fork_with_the_world_id_of_its_parent_is_rejected(chain, text_snapshot):
    first = export_fork_state(chain.state)
    with pytest.raises(InvalidField) as caught:
        check_genesis(fork_genesis(first, name="aurora"))
    assert str(caught.value) == text_snapshot
    assert caught.value.field == "world_id"


def test_fork_can_be_forked_again(chain):
    after, _ = run_blocks(fork_genesis(export_fork_state(chain.state)), [], [])
    third = fork_genesis(export_fork_state(after), name="third")
    earlier = embedded_state(third)
    assert (earlier.world_id, earlier.height, earlier.state_root) == ("other", 2, after.state_root)
    assert genesis_state(third).get(b"object/lamp") == chain.state.tree.get(b"object/lamp")


def test_module_keeps_its_state_in_a_fork_and_can_be_upgraded_by_the_genesis(text_snapshot):
    chain = module_world()
    first, moved = export_fork_state(chain.state), [action("ada", "agent.move", {"to": [7, 7]}, 50, world="other")]
    same, _ = run_blocks(fork_genesis(first), moved, sandbox=a_sandbox())
    assert ModuleStateRecord.read(same.tree, "counter") == ModuleStateRecord(b"4")

    newer = genesis_module(module_manifest(version="1.1.0", subscriptions=[]), CODE)
    changed, _ = run_blocks(fork_genesis(first, newer), moved, sandbox=a_sandbox())
    assert ActiveRecord.read(changed.tree, "counter") == ActiveRecord("1.1.0")
    assert ModuleStateRecord.read(changed.tree, "counter") == ModuleStateRecord(b"3")
    assert read_manifest(changed.tree).active == 1
    with pytest.raises(InvalidField, match=r"version 1\.0\.0 is registered already") as caught:
        check_genesis(fork_genesis(first, genesis_module(module_manifest(name="Another"), CODE)))
    assert caught.value.remedy == text_snapshot


def test_fork_can_add_modules_to_a_world_without_modules(chain):
    moved = [action("ada", "agent.move", {"to": [7, 7]}, 50, world="other")]
    after, _ = run_blocks(
        fork_genesis(export_fork_state(chain.state), genesis_module(module_manifest(), CODE)),
        moved,
        sandbox=a_sandbox(),
    )
    assert ModuleStateRecord.read(after.tree, "counter") == ModuleStateRecord(b"1")


def test_a_fork_inherits_the_state_limit_unless_its_genesis_sets_one(chain):
    limited = chain_from_genesis(fork_genesis(export_fork_state(chain.state), max_state_bytes=MIN_STATE_LIMIT))
    first = export_fork_state(limited)
    for fields, limit in (({}, MIN_STATE_LIMIT), ({"rules": 3}, MIN_STATE_LIMIT), ({"max_state_bytes": 2**30}, 2**30)):
        assert state_limit(genesis_state(fork_genesis(first, name="third", **fields))) == limit


def test_a_fork_of_a_large_state_is_not_full(chain, monkeypatch):
    monkeypatch.setattr(capacity, "DEFAULT_STATE_LIMIT", 100)
    tree = genesis_state(fork_genesis(export_fork_state(chain.state)))
    assert state_limit(tree) > capacity.state_size(tree) > 100


def test_a_fork_inherits_the_seed_and_the_fuel_limit_unless_its_genesis_sets_them(chain):
    parent = chain_from_genesis(fork_genesis(export_fork_state(chain.state), random_seed="7", fuel_limit=10**8))
    for fields, seed, limit in (({}, "7", 10**8), ({"random_seed": "8", "fuel_limit": 10**7}, "8", 10**7)):
        tree = genesis_state(fork_genesis(export_fork_state(parent), name="third", **fields))
        assert (SeedRecord.read(tree), fuel_limit_of(tree)) == (SeedRecord(seed_digest(seed)), limit)


def test_only_a_world_like_an_in_process_one_can_set_or_inherit_a_large_fuel_limit(chain):
    large = fork_genesis(export_fork_state(chain.state), fuel_limit=10**13)
    heir = fork_genesis(export_fork_state(chain_from_genesis(large)), name="third")
    check_genesis(heir)
    for genesis, name in ((large, "other"), (heir, "third")):
        parameters = dataclasses.replace(genesis.parameters, leaseless=False)
        on_nodes = solo_genesis(
            name, signer("solo"), signer("new-gov"), parameters=parameters, created_at_ms=9_000, modules=genesis.modules
        )
        with pytest.raises(InvalidField, match="only in an in-process world"):
            check_genesis(on_nodes)


@pytest.mark.parametrize(
    ("rules", "name", "value"),
    [
        (3, "max_state_bytes", MIN_STATE_LIMIT),
        (MAX_PROTOCOL_VERSION, "max_state_bytes", MIN_STATE_LIMIT - 1),
        (MAX_PROTOCOL_VERSION, "max_state_bytes", 2**41),
        (3, "random_seed", "7"),
        (3, "fuel_limit", 10**8),
        (4, "fuel_limit", 10**6 - 1),
        (4, "fuel_limit", 10**10 + 1),
        (5, "fuel_limit", 10**10 + 1),
        (6, "fuel_limit", 10**13 + 1),
    ],
)
def test_a_genesis_with_an_invalid_setting_is_refused(chain, rules, name, value):
    with pytest.raises(InvalidField, match=rf"parameters\.{name}"):
        check_genesis(fork_genesis(export_fork_state(chain.state), rules=rules, **{name: value}))


def export_with_records(chain: Chain, *records: tuple[Record, str | int]) -> FirstState:
    """Export the chain's state for a fork, with the given records added."""
    tree = chain.state.tree.update({record.key(name): record.encode() for record, name in records})
    return export_fork_state(dataclasses.replace(chain.state, tree=tree, state_root=tree.root))


def test_capabilities_keep_their_remaining_lifetime_and_lose_their_receipt_signers(chain):
    grants = {"ever": 0, "long": 12, "over": chain.state.height}
    first = export_with_records(
        chain, *[(CapabilityRecord(["mail.*"], last, ["ada"]), name) for name, last in grants.items()]
    )
    state = genesis_state(fork_genesis(first))
    assert {name: CapabilityRecord.read(state, name) for name in grants} == {
        "ever": CapabilityRecord(["mail.*"], 0, []),
        "long": CapabilityRecord(["mail.*"], 12 - chain.state.height, []),
        "over": None,
    }


@pytest.mark.parametrize("last", [0, 40])
def test_pending_effects_of_the_parent_expire_in_the_fork(chain, last):
    effect = EffectRecord("post", "mail.send", 2, "ever", "0" * 64, last)
    records: list[tuple[Record, str | int]] = [(effect, 7), (EffectCount(8, 1), "")]
    first = export_with_records(chain, *records)
    after, executions = run_blocks(fork_genesis(first), [], [], [])
    expired = [
        (event.tick, event.payload["intent"]) for item in executions for event in item.events if "effect" in event.kind
    ]
    assert expired == [(2, 7)]
    assert EffectCount.read(after.tree) == EffectCount(8, 0)
    assert not [*after.tree.items(b"effect-due/"), *after.tree.items(b"effect/")]


def test_beat_counter_continues_in_a_fork_with_beats(chain):
    first = export_with_records(chain, (BeatRecord(41, 500, 100), ""))
    assert BeatRecord.read(genesis_state(fork_genesis(first, beat_ms=200))) == BeatRecord(41, 9_200, 200)
    assert BeatRecord.read(genesis_state(fork_genesis(first))) is None


def test_fork_can_keep_protocol_version_0(text_snapshot):
    chain = Chain(make_genesis(parameters=dataclasses.replace(PARAMETERS, rules=0)))
    first = export_fork_state(chain.state)
    assert RulesRecord.read(genesis_state(fork_genesis(first, rules=FORK_VERSION))) is None
    with pytest.raises(InvalidField, match=r"beat_ms") as caught:
        check_genesis(fork_genesis(first, rules=FORK_VERSION, beat_ms=1_000))
    assert str(caught.value) == text_snapshot


def test_fork_migrates_an_older_state_to_the_latest_protocol_version():
    """Protocol version 0 keeps the code of every module version. Later ones need only the active and previous one."""
    codes = [CODE, padded_code(len(CODE) + 20_000), padded_code(len(CODE) + 30_000)]
    versions = [
        genesis_module(module_manifest(version=f"1.{number}.0", wasm_hash=content_id(code)), code)
        for number, code in enumerate(codes)
    ]

    def uses(first: int, following: int) -> tuple[list[int], list[Value]]:
        """Fork repeatedly with these protocol versions, and return the artifacts' use counts and the unused ones."""
        chain = Chain(make_genesis(parameters=dataclasses.replace(PARAMETERS, rules=first))).state
        for number, module in enumerate(versions):
            chain, _ = run_blocks(fork_genesis(export_fork_state(chain), module, name=f"w{number}", rules=following))
        state = genesis_state(fork_genesis(export_fork_state(chain)))
        assert RulesRecord.read(state) == RulesRecord(MAX_PROTOCOL_VERSION)
        records = [ArtifactRecord.read(state, content_id(code)) for code in codes]
        may_go = UnusedArtifacts.read(state)
        return [record.uses for record in records if record], may_go.artifacts if may_go else []

    assert uses(0, FORK_VERSION) == uses(MAX_PROTOCOL_VERSION, MAX_PROTOCOL_VERSION) == ([0, 1, 1], [content_id(CODE)])


def test_state_with_a_newer_protocol_version_is_not_reported_as_corrupt(chain, text_snapshot):
    with pytest.raises(NewerFormat) as caught:
        check_genesis(fork_genesis(export_with_records(chain, (RulesRecord(MAX_PROTOCOL_VERSION + 1), ""))))
    assert str(caught.value) == text_snapshot


def repacked(first: FirstState, data: bytes) -> FirstState:
    return dataclasses.replace(first, entries=zlib.compress(data))


@pytest.mark.parametrize(
    "change",
    [
        pytest.param(lambda first: dataclasses.replace(first, state_root="0" * 64), id="wrong-root"),
        pytest.param(lambda first: dataclasses.replace(first, world_id="atlantis"), id="wrong-world"),
        pytest.param(lambda first: dataclasses.replace(first, height=9), id="wrong-height"),
        pytest.param(lambda first: dataclasses.replace(first, entries=first.entries[:-1]), id="truncated"),
        pytest.param(lambda first: dataclasses.replace(first, entries=first.entries + b"x"), id="trailing-data"),
        pytest.param(lambda first: dataclasses.replace(first, entries=b"no pack"), id="not-compressed"),
        pytest.param(lambda first: repacked(first, encode(StateChunk((b"meta",), ()))), id="missing-value"),
        pytest.param(lambda first: repacked(first, bytes(MAX_STATE_BYTES + 1)), id="too-large"),
    ],
)
def test_genesis_with_a_corrupt_or_mislabeled_parent_state_is_rejected(chain, change, text_snapshot):
    with pytest.raises(AgentWorldError) as caught:
        check_genesis(fork_genesis(change(export_fork_state(chain.state))))
    assert f"{caught.value.code}: {caught.value}" == text_snapshot


def test_genesis_with_a_parent_state_that_is_not_cbor_is_rejected(chain):
    with pytest.raises(AgentWorldError, match=r"CBOR|encoding|state_chunk"):
        check_genesis(fork_genesis(repacked(export_fork_state(chain.state), b"x")))


def test_parent_state_must_follow_the_modules_and_match_the_protocol_version(chain, text_snapshot):
    genesis = fork_genesis(export_fork_state(chain.state), genesis_module(module_manifest(), CODE))
    modules, state = split_modules(genesis.modules)
    check_genesis(genesis)
    for entries, rules in (
        (genesis.modules, 1),
        (modules, FORK_VERSION),
        ((*pieces_of(state), *modules), FORK_VERSION),
        ((*modules, *(piece for half in (state[:9], state[9:]) for piece in pieces_of(half))), FORK_VERSION),
    ):
        parameters = dataclasses.replace(genesis.parameters, rules=rules)
        wrong = dataclasses.replace(genesis, modules=entries, parameters=parameters, signatures=())
        with pytest.raises(InvalidField, match=r"^modules: ") as caught:
            check_genesis(add_signature(wrong, signer("new-gov")))
        assert str(caught.value) == text_snapshot


def test_a_fork_keeps_a_ban_even_if_it_replaces_all_keys_and_deletes_the_remaining_objects():
    parent = Chain()
    parent.commit(register("ada"), register("eve"), action("eve", "object.create", {"object_id": "a", "data": 1}, 1))
    commit_agent_keys(parent, {"eve": None})
    first = with_agent_keys(export_fork_state(parent.state), dict.fromkeys(agent_keys_of(parent.state.tree), bytes(32)))
    fork = Chain(fork_genesis(first))
    assert (is_banned(fork.state.tree, "eve"), fork.state.tree.get(b"object/a") is None) == (True, False)
    heights = [KeyRecord.read(each.state.tree, "eve").height for each in (parent, fork)]
    assert heights == [parent.state.next_height - 1, 0], "the heights of a fork start again"
    execution = execute(fork.state, make_batch(fork.state), header(fork.state))
    assert execution.tree.get(b"object/a") is None
