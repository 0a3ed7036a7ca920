"""Tests for validating a genesis and starting a chain from it."""

import dataclasses

import pytest

from agentworld_core.codec import encode
from agentworld_core.errors import AgentWorldError, InvalidField, StateMismatch, Unauthorized, WrongWorld
from agentworld_core.hashing import content_id
from agentworld_core.ledger.genesis import chain_from_genesis, check_genesis, genesis_hash, genesis_state
from agentworld_core.membership.directory import directory_hash
from agentworld_core.signing import add_signature
from agentworld_core.world.state import BeatRecord, DirectoryRecord, WorldRecord, read_meta
from tests.unit.core.ledger.chains import PARAMETERS, make_genesis
from tests.unit.core.membership.worlds import WORLD, signer

GENESIS = make_genesis()


def test_chain_starts_from_the_genesis_alone():
    chain = chain_from_genesis(GENESIS)
    assert chain.block_hash == chain.genesis_hash == genesis_hash(GENESIS) == content_id(encode(GENESIS))
    assert (chain.height, chain.next_height, chain.term, chain.time_ms) == (0, 1, 0, 1_000)
    assert chain.directory_at(1) == GENESIS.directory
    assert chain.pending is None
    assert chain.horizon == 1
    assert chain.state_root == genesis_state(GENESIS).root


def test_initial_state_records_the_world_genesis_hash_and_directory():
    state = genesis_state(GENESIS)
    assert WorldRecord.read(state) == WorldRecord(WORLD, genesis_hash(GENESIS))
    assert DirectoryRecord.read(state, 1) == DirectoryRecord(directory_hash(GENESIS.directory), 1)
    assert dataclasses.astuple(read_meta(state)) == (0, 1_000, 1)


def test_first_beat_is_due_one_interval_after_creation():
    state = genesis_state(make_genesis(parameters=dataclasses.replace(PARAMETERS, beat_ms=500)))
    assert BeatRecord.read(state) == BeatRecord(0, 1_500, 500)
    assert BeatRecord.read(genesis_state(GENESIS)) is None


def test_different_genesis_gives_a_different_state_root():
    other = make_genesis(parameters=dataclasses.replace(PARAMETERS, leaseless=True))
    assert genesis_state(other).root != genesis_state(GENESIS).root


@pytest.mark.parametrize(
    ("fields", "name"),
    [
        ({"max_batch_actions": 0}, "max_batch_actions"),
        ({"max_batch_actions": 4097}, "max_batch_actions"),
        ({"max_batch_bytes": 1}, "max_batch_bytes"),
        ({"journal_events_per_segment": 0}, "journal_events_per_segment"),
        ({"max_batch_actions": 4096, "journal_events_per_segment": 1}, "journal_events_per_segment"),
        ({"snapshot_interval": 0}, "snapshot_interval"),
        ({"beat_ms": 24 * 60 * 60 * 1000 + 1}, "beat_ms"),
        ({"beat_ms": 1000, "rules": 0}, "beat_ms"),
    ],
)
def test_parameters_out_of_range_are_rejected(fields, name):
    with pytest.raises(InvalidField) as caught:
        chain_from_genesis(make_genesis(parameters=dataclasses.replace(PARAMETERS, **fields)))
    assert caught.value.field == f"parameters.{name}"


def test_genesis_must_be_signed_by_governance_and_match_its_directory():
    with pytest.raises(Unauthorized):
        check_genesis(dataclasses.replace(GENESIS, signatures=()))
    with pytest.raises(AgentWorldError):
        check_genesis(dataclasses.replace(GENESIS, created_at_ms=7))
    with pytest.raises(Unauthorized):
        check_genesis(add_signature(dataclasses.replace(GENESIS, signatures=()), signer("eve")))
    with pytest.raises(WrongWorld):
        check_genesis(dataclasses.replace(GENESIS, world_id="borealis"))
    second = dataclasses.replace(GENESIS.directory, epoch=2)
    with pytest.raises(StateMismatch):
        check_genesis(dataclasses.replace(GENESIS, directory=second))
