"""Tests for restoring a chain from a snapshot."""

import dataclasses
from typing import Any

import pytest

from agentworld_core.errors import AgentWorldError, HashMismatch, StateMismatch, Unauthorized
from agentworld_core.ledger.genesis import chain_from_snapshot
from agentworld_core.membership.directory import DirectoryChanges
from agentworld_core.messages import BlockBundle
from tests.unit.core.ledger.chains import Chain, check_bundle, make_certificate, make_genesis, resign
from tests.unit.core.membership.worlds import first_directory, member, successor, with_member
from tests.unit.core.world.agents import action, register


def a_chain() -> Chain:
    """Return seven blocks with snapshots at heights 3 and 6, a directory active from 4, and another pending at 6."""
    chain = Chain()
    current = chain.state.directory_at(1)
    second = successor(current, DirectoryChanges(members=with_member(current, member("e"))))
    chain.commit(register("ada"), register("bob"), term=2)
    chain.commit(action("ada", "object.create", {"object_id": "lamp", "data": bytes(9_000)}, 1), directory=second)
    for nonce in range(2, 5):
        chain.commit(action("ada", "object.update", {"object_id": "lamp", "data": [nonce]}, nonce))
    chain.commit(directory=successor(second, DirectoryChanges()))
    chain.commit(action("bob", "agent.move", {"to": [1, 1]}, 1))
    return chain


CHAIN = a_chain()
DOCUMENTS = [entry.directory for entry in CHAIN.state.directories]
VOTERS = ("a", "b", "c", "d", "e")


def certified(bundle: BlockBundle) -> BlockBundle:
    voters = VOTERS[:4] if bundle.block.directory_epoch == 1 else VOTERS
    return dataclasses.replace(bundle, certificate=make_certificate(bundle.block, voters=voters))


def restart(bundle: BlockBundle, **changes):
    options = {"directories": DOCUMENTS, "fetch": CHAIN.blobs.__getitem__, **changes}
    genesis = options.pop("genesis", CHAIN.genesis)
    return chain_from_snapshot(genesis, bundle, **options)


@pytest.mark.parametrize("height", [3, 6])
def test_restart_from_a_snapshot_reaches_the_same_state_as_a_replay(height):
    chain = restart(certified(CHAIN.bundles[height - 1]))
    assert chain.height == height
    for bundle in CHAIN.bundles[height:]:
        chain = check_bundle(chain, certified(bundle))
    assert chain == CHAIN.state
    assert chain.directories == CHAIN.state.directories


def test_directories_up_to_the_snapshot_are_sufficient():
    chain = restart(certified(CHAIN.bundles[2]), directories=DOCUMENTS[:2])
    assert [entry.effective_height for entry in chain.directories] == [1, 4]
    assert chain.pending is None


def test_block_without_a_snapshot_is_rejected():
    with pytest.raises(StateMismatch) as caught:
        restart(CHAIN.bundles[0])
    assert caught.value.field == "snapshot_ref"


def test_certificate_without_a_quorum_is_rejected():
    bundle = CHAIN.bundles[5]
    with pytest.raises(Unauthorized):
        restart(dataclasses.replace(bundle, certificate=make_certificate(bundle.block, voters=VOTERS[:3])))


def test_incomplete_list_of_directories_is_rejected():
    bundle = certified(CHAIN.bundles[5])
    for wrong in ([], DOCUMENTS[:2], DOCUMENTS[1:], [DOCUMENTS[0], DOCUMENTS[2]]):
        with pytest.raises(AgentWorldError):
            restart(bundle, directories=wrong)


def test_snapshot_from_another_genesis_is_rejected():
    other = make_genesis(first_directory(dict.fromkeys("abcdf", 1)))
    with pytest.raises(StateMismatch) as caught:
        restart(certified(CHAIN.bundles[2]), genesis=other)
    assert caught.value.field == "genesis"


@pytest.mark.parametrize("field", ["height", "state_root", "tick", "timestamp_ms", "world_id"])
def test_certified_block_that_does_not_match_its_snapshot_is_rejected(field):
    block = CHAIN.bundles[2].block
    others: dict[str, Any] = {"height": 4, "state_root": "0" * 64, "tick": 4, "timestamp_ms": 5, "world_id": "borealis"}
    value = others[field]
    changed = resign(dataclasses.replace(block, **{field: value}), "a")
    with pytest.raises(StateMismatch):
        restart(dataclasses.replace(CHAIN.bundles[2], block=changed, certificate=make_certificate(changed)))


def test_corrupt_blobs_are_rejected():
    with pytest.raises(HashMismatch):
        restart(certified(CHAIN.bundles[2]), fetch=lambda name: CHAIN.blobs[name] + b"\0")
