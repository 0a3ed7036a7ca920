"""Tests for replaying and restoring a chain with modules, whose blocks need a sandbox to execute."""

import dataclasses

import pytest

from agentworld_core.codec import decode_value
from agentworld_core.hashing import digest
from agentworld_core.ledger.block import block_hash_of
from agentworld_core.ledger.chain import governance_of
from agentworld_core.ledger.genesis import chain_from_genesis
from agentworld_core.ledger.journal import MAX_SEGMENTS, read_events, segment_events
from agentworld_core.messages import RevokedKey, WorldEvent
from agentworld_core.world.kernel import replay_events
from agentworld_core.world.modules.sandbox import SandboxMissing
from tests.unit.core.ledger.chains import Chain, check_bundle, make_genesis
from tests.unit.core.ledger.module_chain import module_chain, move
from tests.unit.core.membership.worlds import signer

CHAIN = module_chain()


def test_module_randomness_is_derived_from_the_previous_block_hash():
    given = decode_value(CHAIN.state.sandbox.calls[-1].input)
    before = block_hash_of(CHAIN.bundles[-2].block)
    assert given["ctx"]["chance"] == digest(f"agentworld/v1/chance/{before}/counter".encode())


def test_replaying_only_the_events_gives_the_same_state():
    tree = chain_from_genesis(CHAIN.genesis).tree
    for bundle in CHAIN.bundles:
        tree = replay_events(tree, read_events(bundle.block.segments, CHAIN.blobs.__getitem__))
        assert tree.root == bundle.block.state_root


def test_replay_without_a_sandbox_fails_at_the_first_block_that_needs_a_module():
    state = chain_from_genesis(CHAIN.genesis)
    for bundle in CHAIN.bundles[:2]:
        state = check_bundle(state, bundle)
    with pytest.raises(SandboxMissing):
        check_bundle(state, CHAIN.bundles[2])
    after = dataclasses.replace(CHAIN.state, sandbox=None)
    chain = Chain(CHAIN.genesis)
    chain.state = after
    with pytest.raises(SandboxMissing):
        move(chain, 3)


def test_governance_keys_exclude_revoked_keys():
    first = make_genesis().directory
    assert governance_of(first).key_ids == (signer("gov").key_id,)
    revoked = dataclasses.replace(first, revoked=(RevokedKey(signer("gov").key_id, "0" * 64),))
    assert governance_of(revoked).key_ids == ()
    assert governance_of(dataclasses.replace(first, governance_threshold=3)).threshold == 3


def test_segment_count_is_bounded_for_any_number_of_events():
    events = [WorldEvent(number + 1, 1, "", "module.emitted", {}) for number in range(2 * MAX_SEGMENTS + 1)]
    cut = segment_events(events, 1)
    assert len(cut.segments) <= MAX_SEGMENTS
    assert read_events(cut.segments, cut.blobs.__getitem__) == tuple(events)
