"""Tests for building incremental state snapshots and restoring them."""

import dataclasses
import random

import pytest

from agentworld_core.codec import encode
from agentworld_core.errors import HashMismatch, MalformedEncoding, StateMismatch
from agentworld_core.hashing import content_id
from agentworld_core.ledger.snapshot import CHUNK_BYTES, StateChunk, build_snapshot, load_manifest, restore_snapshot
from agentworld_core.messages import StateChunkRef
from agentworld_core.world.tree import Tree
from tests.effort import few_of


def a_state(count: int = 6_000, size: int = 200) -> Tree:
    return Tree.of({b"object/%05d" % number: b"%05d" % number * (size // 5) for number in range(count)})


def with_refs(manifest, **fields):
    return dataclasses.replace(manifest, chunks=tuple(dataclasses.replace(ref, **fields) for ref in manifest.chunks))


def snapshot_of(tree: Tree, since: Tree | None = None, height: int = 1):
    return build_snapshot(tree, world_id="aurora", height=height, since=since or Tree.empty())


def test_a_snapshot_restores_the_state_and_the_next_one_writes_only_chunks_that_changed():
    tree = a_state()
    first = snapshot_of(tree)
    assert len(first.manifest.chunks) > 4
    assert all(ref.size_bytes < CHUNK_BYTES * 1.1 for ref in first.manifest.chunks)
    assert load_manifest(first.snapshot_ref, first.blobs.__getitem__) == first.manifest
    restored = restore_snapshot(first.manifest, first.blobs.__getitem__)
    assert restored == tree

    change = {b"object/00000": b"changed"}
    second, of_restored = (snapshot_of(state.update(change), since=state, height=2) for state in (tree, restored))
    assert len(second.blobs) == 2, "one chunk and the manifest"
    assert restore_snapshot(second.manifest, {**first.blobs, **second.blobs}.__getitem__) == tree.update(change)
    assert (second.snapshot_ref, sorted(second.blobs)) == (of_restored.snapshot_ref, sorted(of_restored.blobs))


def test_manifest_depends_only_on_the_state_content():
    half = a_state(3_000)
    grown = half.update(dict(a_state().items()))
    assert snapshot_of(grown, since=half).snapshot_ref == snapshot_of(a_state()).snapshot_ref


@pytest.mark.parametrize("seed", few_of(range(4)))
def test_every_snapshot_is_restorable_from_the_blobs_stored_so_far(seed):
    """This includes discarded snapshots, and subtrees that are merged into a larger chunk and later split off again."""
    chance = random.Random(seed)
    stored: dict[str, bytes] = {}
    tree = last = Tree.empty()
    for number in range(60):
        keys = [b"k/%02d" % chance.randrange(40) for _ in range(3)]
        tree = tree.update({key: chance.choice([None, b"%d" % number, bytes(40_000), bytes(60_000)]) for key in keys})
        snapshot = snapshot_of(tree, since=last, height=number)
        if chance.random() < 0.5:
            stored.update(snapshot.blobs)
            last = tree
            assert restore_snapshot(snapshot.manifest, stored.__getitem__) == tree


def test_chunks_of_an_uncommitted_snapshot_are_written_again():
    tree = a_state()
    assert snapshot_of(tree).blobs == snapshot_of(tree).blobs


def test_subtree_of_a_larger_chunk_is_not_assumed_to_be_stored():
    """A subtree that was a chunk only in an uncommitted snapshot must be written when it becomes a chunk again."""
    small = Tree.of({b"a/%d" % number: bytes(60_000) for number in range(4)})
    large = small.update({b"b/%d" % number: bytes(60_000) for number in range(4)})
    snapshot_of(large)
    stored = snapshot_of(small).blobs
    alone = small.update({b"b": b"x"})
    stored.update(snapshot_of(alone, since=small, height=2).blobs)
    again = snapshot_of(large, since=alone, height=3)
    stored.update(again.blobs)
    assert restore_snapshot(again.manifest, stored.__getitem__) == large


def test_empty_state_has_a_snapshot_without_chunks():
    snapshot = snapshot_of(Tree.empty())
    assert snapshot.manifest.chunks == ()
    assert restore_snapshot(snapshot.manifest, snapshot.blobs.__getitem__) == Tree.empty()


def _chunk(tree: Tree) -> tuple[StateChunkRef, bytes]:
    entries = list(tree.items())
    data = encode(StateChunk(keys=tuple(key for key, _ in entries), values=tuple(value for _, value in entries)))
    return StateChunkRef(first_key=entries[0][0], content_hash=content_id(data), size_bytes=len(data)), data


def test_corrupt_blobs_are_rejected():
    snapshot = snapshot_of(a_state(100))
    with pytest.raises(HashMismatch):
        load_manifest(snapshot.snapshot_ref, lambda name: snapshot.blobs[name] + b"\0")
    with pytest.raises(HashMismatch):
        restore_snapshot(snapshot.manifest, lambda name: snapshot.blobs[name][:-1] + b"\xff")


@pytest.fixture(scope="module")
def whole():
    return snapshot_of(a_state())


@pytest.mark.parametrize(
    ("change", "error"),
    [
        (lambda manifest: dataclasses.replace(manifest, state_root="0" * 64), StateMismatch),
        (lambda manifest: dataclasses.replace(manifest, chunks=manifest.chunks[:-1]), StateMismatch),
        (lambda manifest: dataclasses.replace(manifest, chunks=manifest.chunks[::-1]), MalformedEncoding),
        (lambda manifest: dataclasses.replace(manifest, chunks=manifest.chunks * 2), MalformedEncoding),
        (lambda manifest: with_refs(manifest, first_key=b"a"), MalformedEncoding),
        (lambda manifest: with_refs(manifest, size_bytes=1), HashMismatch),
    ],
)
def test_manifest_that_does_not_match_its_chunks_is_rejected(whole, change, error):
    with pytest.raises(error):
        restore_snapshot(change(whole.manifest), whole.blobs.__getitem__)


def test_non_canonical_chunk_boundaries_are_rejected():
    """Such chunks restore the right state, but the node's later manifests would differ from those of other nodes."""
    tree = a_state(20)
    parts = [Tree.of(dict(list(tree.items())[:7])), Tree.of(dict(list(tree.items())[7:]))]
    chunks = [_chunk(part) for part in parts]
    manifest = dataclasses.replace(snapshot_of(tree).manifest, chunks=tuple(ref for ref, _ in chunks))
    with pytest.raises(StateMismatch) as caught:
        restore_snapshot(manifest, {ref.content_hash: data for ref, data in chunks}.__getitem__)
    assert caught.value.field == "chunks"


def test_chunk_with_a_missing_value_is_rejected():
    data = encode(StateChunk(keys=(b"a", b"b"), values=(b"",)))
    ref = StateChunkRef(first_key=b"a", content_hash=content_id(data), size_bytes=len(data))
    manifest = dataclasses.replace(snapshot_of(Tree.empty()).manifest, chunks=(ref,))
    with pytest.raises(MalformedEncoding):
        restore_snapshot(manifest, {ref.content_hash: data}.__getitem__)
