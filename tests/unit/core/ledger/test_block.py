"""Tests for executing a batch into a block, including changes of the membership directory."""

import dataclasses

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agentworld_core.codec import decode, encode
from agentworld_core.errors import InvalidField, NewerFormat, NotFound, StateMismatch
from agentworld_core.hashing import content_id
from agentworld_core.ledger.block import HeaderInput, action_root_of, block_hash_of, execute
from agentworld_core.ledger.chain import directories_from_state
from agentworld_core.ledger.errors import DirectoryPending
from agentworld_core.ledger.genesis import chain_from_genesis, genesis_state
from agentworld_core.ledger.journal import Journal, event_root_of, read_events
from agentworld_core.membership.directory import DirectoryChanges, directory_hash
from agentworld_core.messages import Directory, DirectoryChange, ReceiptList, SnapshotManifest
from agentworld_core.world.kernel import replay_events
from agentworld_core.world.state import MAX_PROTOCOL_VERSION, AgentCount, DirectoryRecord, RulesRecord
from tests.unit.core.ledger.chains import PARAMETERS, Chain, check_bundle, header, make_batch, make_genesis, resign
from tests.unit.core.membership.worlds import member, signed, successor, with_member
from tests.unit.core.world.agents import action, register

pytestmark = pytest.mark.quick


def next_epoch(chain: Chain, name: str = "e") -> Directory:
    current = chain.state.directories[-1].directory
    return successor(current, DirectoryChanges(members=with_member(current, member(name))))


def test_block_commits_to_its_parent_batch_events_receipts_and_state():
    chain = Chain()
    parent = chain.state
    execution = chain.commit(register("ada"), action("ada", "agent.move", {"to": "nowhere"}, 1))
    block, batch = chain.bundles[0].block, chain.bundles[0].batch
    assert block.prev_block_hash == parent.block_hash
    assert (block.prev_state_root, block.state_root) == (parent.state_root, chain.state.state_root)
    assert block.action_root == action_root_of(batch) == content_id(encode(batch))
    assert block.event_root == event_root_of(execution.events)
    assert (block.directory_epoch, block.directory_hash) == (1, directory_hash(parent.directory_at(1)))
    assert (block.height, block.tick, block.timestamp_ms) == (1, 1, 1_100)
    assert block.snapshot_ref is None
    assert block.directory_change is None
    receipts = decode(ReceiptList, chain.blobs[block.receipts_root]).receipts
    assert receipts == execution.receipts
    assert [(receipt.ok, receipt.code) for receipt in receipts] == [(True, ""), (False, "invalid_field")]
    assert chain.state.block_hash == block_hash_of(block) == content_id(encode(block))


def test_the_journal_of_a_block_is_stored_in_segments():
    chain = Chain()
    execution = chain.commit(*[register(name) for name in ("ada", "bob", "eve", "joe", "kim")])
    block = chain.bundles[0].block
    assert [(ref.from_event_id, ref.to_event_id) for ref in block.segments] == [(1, 3), (4, 6), (7, 7)]
    assert read_events(block.segments, chain.blobs.__getitem__) == execution.events
    assert set(execution.blobs) >= {
        block.journal_ref,
        block.receipts_root,
        *(ref.content_hash for ref in block.segments),
    }
    assert all(content_id(data) == name for name, data in execution.blobs.items())


def test_every_blob_that_a_block_references_is_stored_under_its_content_id():
    chain = Chain()
    for actions in ((register("ada"),), (), (action("ada", "agent.move", {"to": [1, 0]}, 1),)):
        chain.commit(*actions)
    stored = 0
    for execution, bundle in zip(chain.executions, chain.bundles, strict=True):
        block = bundle.block
        assert block.world_id == chain.genesis.world_id
        assert block.segments[0].from_event_id == stored + 1, "its own events and no others"
        stored = block.segments[-1].to_event_id
        named = [block.receipts_root, block.journal_ref, *(ref.content_hash for ref in block.segments)]
        assert decode(Journal, execution.blobs[block.journal_ref]).segments == block.segments
        if block.snapshot_ref is not None:
            manifest = decode(SnapshotManifest, execution.blobs[block.snapshot_ref])
            assert (manifest.world_id, manifest.epoch) == (block.world_id, block.height)
            assert manifest.state_root == block.state_root
            named += [block.snapshot_ref, *(chunk.content_hash for chunk in manifest.chunks)]
        assert {name: content_id(execution.blobs[name]) for name in named} == {name: name for name in named}
    assert [bundle.block.snapshot_ref is not None for bundle in chain.bundles] == [False, False, True]


def test_replaying_blocks_or_journal_events_reproduces_the_state():
    chain = Chain()
    chain.commit(register("ada"), register("bob"))
    chain.commit(action("ada", "message.send", {"to": "bob", "body": "hi"}, 1))
    chain.commit()
    chain.commit(action("bob", "mailbox.clear", {"up_to": 1}, 1), term=4)
    replayed = chain_from_genesis(chain.genesis)
    first = replayed.tree
    for bundle in chain.bundles:
        replayed = check_bundle(replayed, bundle)
    assert replayed == chain.state
    assert (replayed.height, replayed.term) == (4, 4)
    refs = [ref for bundle in chain.bundles for ref in bundle.block.segments]
    assert replay_events(first, read_events(refs, chain.blobs.__getitem__)).root == replayed.state_root


@pytest.mark.slow
@given(st.lists(st.lists(st.integers(0, 5), max_size=6, unique=True), min_size=1, max_size=4))
def test_action_succeeds_at_most_once_and_only_in_nonce_order(blocks):
    chain = Chain()
    chain.commit(register("ada"))
    sends = [action("ada", "message.send", {"to": "ada", "body": nonce}, nonce + 1) for nonce in range(6)]
    taken: list[int] = []
    for block in blocks:
        receipts = chain.commit(*[sends[index] for index in block]).receipts
        for index, receipt in zip(block, receipts, strict=True):
            is_next = not taken or index > taken[-1]
            assert receipt.code == ("" if is_next else "nonce_used")
            taken += [index] * is_next
    mail = [key for key, _ in chain.state.tree.items(b"mail/ada/")]
    assert len(mail) == len(taken)


def test_chain_does_not_advance_to_a_block_other_than_the_executed_one():
    chain = Chain()
    execution = chain.commit()
    with pytest.raises(StateMismatch):
        execution.chain_after(resign(dataclasses.replace(execution.block, attempt=1), "a"))


@pytest.mark.parametrize(
    ("fields", "field"),
    [
        ({"height": 5}, "height"),
        ({"height": 1}, "height"),
        ({"term": 2}, "term"),
        ({"timestamp_ms": 0}, "timestamp_ms"),
    ],
)
def test_header_with_a_wrong_height_term_or_time_is_rejected(fields, field):
    chain = Chain()
    chain.commit(term=3, proposer="b")
    assert HeaderInput.of(chain.bundles[0].block) == header(chain_from_genesis(chain.genesis), proposer="b", term=3)
    batch = make_batch(chain.state, term=3)
    right = header(chain.state, term=3)
    execute(chain.state, batch, dataclasses.replace(right, timestamp_ms=chain.state.time_ms))
    with pytest.raises(StateMismatch) as caught:
        execute(chain.state, batch, dataclasses.replace(right, **fields))
    assert caught.value.field == field


class TestDirectoryChanges:
    def test_new_directory_becomes_active_at_its_effective_height(self):
        chain = Chain()
        first = chain.state.directory_at(1)
        second = next_epoch(chain)
        chain.commit(directory=second)
        block = chain.bundles[0].block
        assert block.directory_change == DirectoryChange(2, directory_hash(second), 3)
        assert chain.state.pending.effective_height == chain.state.horizon == 3
        assert [chain.state.directory_at(height).epoch for height in (1, 2, 3)] == [1, 1, 2]
        assert DirectoryRecord.read(chain.state.tree, 2) == DirectoryRecord(directory_hash(second), 3)
        chain.commit()
        assert chain.state.pending is None
        chain.commit()
        assert [bundle.block.directory_epoch for bundle in chain.bundles] == [1, 1, 2]
        assert chain.state.directory_at(1) == first
        with pytest.raises(NotFound):
            chain.state.directory_at(5)
        with pytest.raises(NotFound):
            chain.state.directory_at(0)

    def test_only_one_directory_change_can_be_pending(self):
        chain = Chain()
        chain.commit(directory=next_epoch(chain))
        third = next_epoch(chain, "f")
        with pytest.raises(DirectoryPending) as caught:
            chain.commit(directory=third)
        assert caught.value.code == "directory_pending"
        chain.commit()
        chain.commit(directory=third)
        assert chain.state.directory_at(5).epoch == 3

    def test_directory_that_skips_an_epoch_is_rejected(self):
        chain = Chain()
        second = next_epoch(chain)
        with pytest.raises(StateMismatch):
            chain.commit(directory=signed(dataclasses.replace(second, epoch=3, signatures=()), "gov"))

    def test_directory_expiry_is_checked_against_the_block_time(self):
        chain = Chain()
        second = dataclasses.replace(next_epoch(chain), issued_at_ms=0, expires_at_ms=1_100, signatures=())
        with pytest.raises(InvalidField) as caught:
            chain.commit(directory=signed(second, "gov"))
        assert caught.value.field == "expires_at_ms"
        chain.commit(directory=signed(dataclasses.replace(second, expires_at_ms=1_101), "gov"))

    def test_directory_schedule_can_be_restored_from_the_state(self):
        chain = Chain()
        chain.commit(directory=next_epoch(chain))
        chain.commit()
        chain.commit(directory=next_epoch(chain, "f"))
        documents = [entry.directory for entry in chain.state.directories]
        assert directories_from_state(chain.state.tree, documents) == chain.state.directories
        later = successor(documents[-1], DirectoryChanges())
        assert directories_from_state(chain.state.tree, [*documents, later]) == chain.state.directories
        for wrong in ([], documents[:2], [documents[0], documents[2]], [signed(later, "gov")]):
            with pytest.raises(StateMismatch):
                directories_from_state(chain.state.tree, wrong)
        other = dataclasses.replace(documents[0], reason="another")
        with pytest.raises(StateMismatch):
            directories_from_state(chain.state.tree, [other, *documents[1:]])


def test_directory_upgrades_the_protocol_version_of_an_older_world():
    chain = Chain(make_genesis(parameters=dataclasses.replace(PARAMETERS, rules=1)))
    chain.commit(register("ada"), register("bob"))
    current = chain.state.directories[-1].directory
    chain.commit(directory=successor(current, DirectoryChanges(rules=MAX_PROTOCOL_VERSION)))
    chain.commit(action("ada", "agent.move", {"to": [3, 4]}, 7))
    # The first block under the new directory is the last one that is executed with the old protocol version.
    late = [action("ada", "agent.move", {"to": [5, 5]}, nonce) for nonce in (6, 5)]
    execution = chain.commit(late[0])
    assert [receipt.ok for receipt in execution.receipts] == [True]
    assert execution.events[-1].kind == "step.rules_changed"
    tree = chain.state.tree
    assert RulesRecord.read(tree) == RulesRecord(MAX_PROTOCOL_VERSION)
    assert AgentCount.read(tree) == AgentCount(2)
    assert sorted(key.decode().rpartition("/")[2] for key, _ in tree.items(b"near/")) == ["ada", "bob"]
    assert [receipt.code for receipt in chain.commit(late[1]).receipts] == ["nonce_used"]
    events = [event for one in chain.executions for event in one.events]
    assert replay_events(genesis_state(chain.genesis), events) == chain.state.tree
    checked = chain_from_genesis(chain.genesis)
    for bundle in chain.bundles:
        checked = check_bundle(checked, bundle)
    assert checked.state_root == chain.state.state_root
    with pytest.raises(StateMismatch, match=f"{MAX_PROTOCOL_VERSION} or more"):
        chain.commit(directory=successor(chain.state.directories[-1].directory, DirectoryChanges(rules=1)))
    with pytest.raises(NewerFormat):
        chain.commit(
            directory=successor(chain.state.directories[-1].directory, DirectoryChanges(rules=MAX_PROTOCOL_VERSION + 1))
        )
