"""Tests that a change to any field of a block, batch, certificate or referenced blob is detected.

Some changes are made without any key. Others are signed again by the proposer and certified by a full quorum.
"""

import dataclasses
from collections.abc import Callable, Sequence
from typing import Any

import pytest

from agentworld_core.codec import decode, encode
from agentworld_core.errors import AgentWorldError
from agentworld_core.hashing import content_id
from agentworld_core.ledger.block import action_root_of
from agentworld_core.ledger.chain import ChainState
from agentworld_core.ledger.difference import Difference, compare_events, compare_receipts, earlier_difference
from agentworld_core.ledger.errors import ExecutionMismatch
from agentworld_core.ledger.genesis import chain_from_snapshot
from agentworld_core.ledger.journal import Journal, event_root_of, read_events, receipts_blob, segment_events
from agentworld_core.ledger.snapshot import StateChunk
from agentworld_core.ledger.validate import check_links, replay_bundle
from agentworld_core.membership.directory import DirectoryChanges, revoked_key
from agentworld_core.messages import (
    ActionEnvelope,
    BlockBundle,
    CertificateVote,
    EventSegment,
    Receipt,
    ReceiptList,
    SnapshotManifest,
    WorldEvent,
)
from agentworld_core.ordering.mempool import batch_id_of
from tests.effort import few_of
from tests.unit.core.ledger.chains import PARAMETERS, Chain, recertified, resign
from tests.unit.core.ledger.every_field import changes, hints, kinds_within
from tests.unit.core.membership.worlds import signer, statement, successor
from tests.unit.core.world.agents import action, register


def a_chain() -> Chain:
    """Return a chain of two blocks. The tests add a third with actions, a key revocation and a snapshot."""
    chain = Chain()
    chain.commit(register("ada"), register("bob"), term=2)
    chain.commit()
    return chain


CHAIN = a_chain()
STATE: ChainState = CHAIN.state
SECOND = successor(STATE.directory_at(1), DirectoryChanges(revoked=[revoked_key(statement(signer("e").key_id))]))
ACTIONS = (
    action("ada", "agent.move", {"to": [1, 2]}, 1),
    action("bob", "object.create", {"object_id": "lamp", "data": {"lit": True}}, 1),
    action("bob", "object.update", {"object_id": "none", "data": 1}, 2),
)
VALID = CHAIN.propose(*ACTIONS, directory=SECOND, term=3, proposer="b", voters="abc")  # a minimal quorum
EXECUTION = replay_bundle(STATE, VALID)
Level = Callable[[ChainState, BlockBundle], object]
LEVELS: list[Level] = [check_links, replay_bundle]


def error_of(level: Level, bundle: BlockBundle) -> AgentWorldError | None:
    try:
        level(STATE, bundle)
    except AgentWorldError as error:
        return error
    return None


def test_sample_bundle_covers_every_nested_message_type():
    """A field that the sample does not contain would never be mutated by the tests below."""
    covered = {(kind, name) for _, kind, name, _ in changes(VALID)}
    expected = {(kind, name) for kind in kinds_within(BlockBundle) for name in hints(kind)}
    whole = {(BlockBundle, "block"), (BlockBundle, "batch"), (BlockBundle, "certificate")}
    assert expected - covered == whole, "the parts themselves are changed by their fields"


ERROR_FIELDS = {
    "block": ("block.", "certificate"),
    "batch": ("batch", "block.action_root"),
    "certificate": ("certificate",),
}
"""For each changed part, the prefixes of the field that the error may name: the part, or the hash that covers it."""


@pytest.mark.parametrize("level", LEVELS)
@pytest.mark.parametrize("part", ERROR_FIELDS)
def test_any_change_without_new_signatures_is_rejected(level, part):
    for path, _, _, changed in changes(VALID):
        if path.startswith(part + "."):
            error = error_of(level, changed)
            assert error is not None, path
            assert (error.field or "").startswith(ERROR_FIELDS[part]), (path, error.field)


@pytest.mark.parametrize("level", few_of(LEVELS))
@pytest.mark.parametrize("field", hints(ActionEnvelope))
def test_changed_action_is_rejected_even_if_a_quorum_certifies_it(level, field):
    """The validators can sign a new batch, block and certificate, but cannot forge the actor's signature."""
    for index, signed in enumerate(ACTIONS):
        for _, _, name, changed in changes(signed):
            if name != field:
                continue
            actions = (*ACTIONS[:index], changed, *ACTIONS[index + 1 :])
            batch = resign(dataclasses.replace(VALID.batch, actions=actions, batch_id=batch_id_of(actions)), "b")
            bundle = dataclasses.replace(recertified(VALID, action_root=action_root_of(batch)), batch=batch)
            error = error_of(level, bundle)
            assert (error.field or "").startswith(f"batch.actions[{index}]"), error.field


@pytest.mark.parametrize("field", hints(CertificateVote))
@pytest.mark.parametrize("level", LEVELS)
def test_certificate_with_one_changed_vote_is_rejected(level, field):
    votes = VALID.certificate.votes
    for index, vote in enumerate(votes):
        for _, _, name, changed in changes(vote):
            if name == field:
                spoiled = (*votes[:index], changed, *votes[index + 1 :])
                error = error_of(level, dataclasses.replace(VALID, certificate=dataclasses.replace(
                    VALID.certificate, votes=spoiled)))  # fmt: skip
                assert (error.field if error else "").startswith("certificate.votes["), (index, field)  # type: ignore[union-attr]


def with_each_item_changed(items: Sequence[Any], field: str) -> list[tuple[int, tuple[Any, ...]]]:
    """Return, for each item, its index and a copy of the sequence in which that item's ``field`` is changed."""
    return [
        (index, (*items[:index], changed, *items[index + 1 :]))
        for index, item in enumerate(items)
        for _, _, name, changed in changes(item)
        if name == field
    ]


def first_difference(events: Sequence[WorldEvent], receipts: Sequence[Receipt]) -> Difference | None:
    """Return the first difference between the given results and the real execution, or None if they are equal."""
    places = {receipt.action_id: receipt.position for receipt in EXECUTION.receipts}
    event = compare_events(events, EXECUTION.events, positions=places)
    return earlier_difference(event, compare_receipts(receipts, EXECUTION.receipts), EXECUTION.receipts)


class TestCertifiedWrongResults:
    """A quorum certifies receipts or events that differ from the execution. Replay must locate the wrong field."""

    @pytest.mark.parametrize("field", hints(Receipt))
    def test_wrong_receipt_is_located_by_action_and_field(self, field):
        for index, receipts in with_each_item_changed(EXECUTION.receipts, field):
            root, _ = receipts_blob(receipts)
            bundle = recertified(VALID, receipts_root=root)
            assert error_of(check_links, bundle) is None
            error = error_of(replay_bundle, bundle)
            assert isinstance(error, ExecutionMismatch)
            assert error.field == "block.receipts_root"
            found = first_difference(EXECUTION.events, receipts)
            assert (found.what, found.number, found.field) == ("receipt", index, field)
            assert found.action_id == ACTIONS[index].action_id

    @pytest.mark.parametrize("field", hints(WorldEvent))
    def test_wrong_event_is_located_by_action_and_field(self, field):
        for index, events in with_each_item_changed(EXECUTION.events, field):
            cut = segment_events(events, PARAMETERS.journal_events_per_segment)
            fields = {"event_root": cut.event_root, "journal_ref": cut.journal_ref, "segments": cut.segments}
            error = error_of(replay_bundle, recertified(VALID, **fields))
            assert isinstance(error, ExecutionMismatch)
            assert error.field in ("block.event_root", "block.journal_ref", "block.segments")
            found = first_difference(events, EXECUTION.receipts)
            assert (found.what, found.field) == ("event", field)
            assert found.action_id == EXECUTION.events[index].caused_by

    def test_missing_or_extra_events_and_receipts_are_detected(self):
        for events in (EXECUTION.events[:-1], (*EXECUTION.events, EXECUTION.events[-1])):
            found = first_difference(events, EXECUTION.receipts)
            assert "nothing" in (found.stated, found.executed)
        found = first_difference(EXECUTION.events, EXECUTION.receipts[:1])
        assert (found.what, found.number, found.stated) == ("receipt", 1, "nothing")
        assert first_difference(EXECUTION.events, EXECUTION.receipts) is None

    def test_missing_or_extra_event_is_attributed_to_its_action(self):
        place = next(index for index, event in enumerate(EXECUTION.events) if event.caused_by == ACTIONS[0].action_id)
        events = (*EXECUTION.events[:place], *EXECUTION.events[place + 1 :])
        found = first_difference(events, EXECUTION.receipts)
        assert (found.action_id, found.position) == (ACTIONS[0].action_id, 0)
        # An extra event is attributed to its own action, not to the next action, whose event it displaces.
        events = (*EXECUTION.events[: place + 1], EXECUTION.events[place], *EXECUTION.events[place + 1 :])
        found = first_difference(events, EXECUTION.receipts)
        assert (found.action_id, found.position) == (ACTIONS[0].action_id, 0)


class TestStoredBlobs:
    """Blobs that a block references are changed, either alone or together with every hash up to the block."""

    def blobs(self) -> dict[str, bytes]:
        return {**CHAIN.blobs, **EXECUTION.blobs}

    def test_changed_event_in_a_stored_segment_is_rejected(self):
        for segment in VALID.block.segments:
            data = self.blobs()[segment.content_hash]
            for path, _, _, changed in changes(decode(EventSegment, data)):
                with pytest.raises(AgentWorldError):
                    read_events([segment], {segment.content_hash: encode(changed)}.__getitem__)
                events = (*changed.events, *EXECUTION.events)
                assert event_root_of(events) != VALID.block.event_root, path

    def test_changed_receipt_list_or_journal_has_a_different_content_id(self):
        for kind, reference in ((ReceiptList, VALID.block.receipts_root), (Journal, VALID.block.journal_ref)):
            for path, _, _, changed in changes(decode(kind, self.blobs()[reference])):
                assert content_id(encode(changed)) != reference, path

    def restored(self, bundle: BlockBundle, blobs: dict[str, bytes]) -> ChainState:
        directories = [CHAIN.genesis.directory, SECOND]
        return chain_from_snapshot(CHAIN.genesis, bundle, directories=directories, fetch=blobs.__getitem__)

    def test_unchanged_snapshot_restores_the_chain(self):
        assert self.restored(VALID, self.blobs()) == EXECUTION.chain_after(VALID.block)

    def test_snapshot_manifest_with_any_changed_field_is_rejected(self):
        reference = VALID.block.snapshot_ref or ""
        manifest = decode(SnapshotManifest, self.blobs()[reference])
        for path, _, _, changed in changes(manifest):
            data = encode(changed)
            with pytest.raises(AgentWorldError):
                self.restored(VALID, {**self.blobs(), reference: data})
            bundle = recertified(VALID, snapshot_ref=content_id(data))
            stored = {**self.blobs(), content_id(data): data}
            stored |= {item.content_hash: stored.get(item.content_hash, b"x") for item in changed.chunks}
            with pytest.raises(AgentWorldError):
                self.restored(bundle, stored)
            error = error_of(replay_bundle, bundle)
            assert (error.field if error else "") == "block.snapshot_ref", path

    def test_snapshot_chunk_with_a_changed_key_or_value_is_rejected(self):
        reference = VALID.block.snapshot_ref or ""
        manifest = decode(SnapshotManifest, self.blobs()[reference])
        (chunk,) = manifest.chunks
        for path, _, _, changed in changes(decode(StateChunk, self.blobs()[chunk.content_hash])):
            data = encode(changed)
            with pytest.raises(AgentWorldError):
                self.restored(VALID, {**self.blobs(), chunk.content_hash: data})
            first = changed.keys[0] if changed.keys else b""
            other = dataclasses.replace(chunk, first_key=first, content_hash=content_id(data), size_bytes=len(data))
            forged = encode(dataclasses.replace(manifest, chunks=(other,)))
            blobs = {**self.blobs(), other.content_hash: data, content_id(forged): forged}
            with pytest.raises(AgentWorldError):
                self.restored(recertified(VALID, snapshot_ref=content_id(forged)), blobs)
            assert path
