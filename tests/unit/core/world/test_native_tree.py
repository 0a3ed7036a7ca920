"""A state tree in Rust has the same nodes, and gives the same answers, as a tree of Python objects."""

from __future__ import annotations

import copy
import pickle
import random
from typing import Any

import pytest

from agentworld_core import native
from agentworld_core.errors import InvalidField
from agentworld_core.world.tree import MAX_KEY_BYTES, MAX_VALUE_BYTES, Node, Tree, tree_from_sorted
from tests.prerequisites import NO_NATIVE

if native.library is None:
    pytest.skip(NO_NATIVE, allow_module_level=True)


def update_in_python(tree: Tree, changes: dict[Any, Any]) -> Tree:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(native, "library", None)
        return tree.update(changes)


def random_key(rng: random.Random) -> bytes:
    """Return a key that often is a prefix of others, or differs from them only in one half-byte."""
    prefix = rng.choice([b"", b"a", b"row/town/", b"a" * (MAX_KEY_BYTES - 5)])
    return prefix + bytes(rng.choices(b"\x00\x61\x62\x71\xff", k=rng.randint(1, 5)))


def random_changes(rng: random.Random, keys: list[bytes]) -> dict[bytes, bytes | None]:
    """Return insertions, updates and deletions. Sometimes a whole range is deleted, so that inner nodes fold."""
    sizes = [0, 10, 10, 100, 900, 2_040, 4_080, 5_000]
    changes = {random_key(rng): rng.randbytes(rng.choice(sizes)) for _ in range(rng.choice([0, 1, 3, 30]))}
    start = rng.randint(0, len(keys))
    for key in keys[start : start + rng.choice([0, 1, 3, 100])]:
        changes[key] = rng.choice([None, None, None, None, b"same"])
    return changes


def describe(node: Node) -> tuple[Any, ...]:
    if node.is_leaf:
        content = node.keys, node.values
    else:
        content = node.depth, [(slot, describe(child)) for slot, child in node.children.items()]
    return node.first, node.weight, node.count, node.digest, node.encoding(), content


def describe_tree(tree: Tree) -> list[tuple[Any, ...]]:
    return [describe(root) for root in tree.subtrees(2**63)]


@pytest.mark.parametrize("seed", range(8))
def test_random_edits_give_the_same_nodes_and_query_results_in_rust_and_python(seed: int) -> None:
    rng = random.Random(seed)
    rust = python = Tree.empty()
    for _ in range(40):
        keys = [key for key, _ in python.items()]
        changes = random_changes(rng, keys)
        old_rust, old_python = rust, python
        rust, python = rust.update(changes), update_in_python(python, changes)
        assert python.native_root is None
        assert rust.native_root is not None or rust.count == 0
        assert describe_tree(rust) == describe_tree(python)
        assert (rust is old_rust) == (python is old_python)
        assert tree_from_sorted(list(python.items())).root == python.root
        for _ in range(3):
            start, end = [rng.choice([*keys, b""]) if rng.random() < 0.5 else random_key(rng) for _ in range(2)]
            assert (rust.get(start), rust.prove(start)) == (python.get(start), python.prove(start))
            for reverse in (False, True):
                assert list(rust.range(start, end, reverse=reverse)) == list(python.range(start, end, reverse=reverse))
            assert list(rust.changes(old_rust, after=start)) == list(python.changes(old_python, after=start))


@pytest.mark.parametrize(
    "changes",
    [
        {b"": b"value"},
        {bytes(MAX_KEY_BYTES + 1): None},
        {b"valid": b"value", b"key": bytes(MAX_VALUE_BYTES + 1)},
        {"text": b"value"},
        {b"key": bytearray(3)},
    ],
)
def test_an_invalid_change_raises_the_same_error_in_rust_and_python(changes: dict[Any, Any]) -> None:
    with pytest.raises(InvalidField) as in_rust:
        Tree.of({b"a": b"1"}).update(changes)
    with pytest.raises(InvalidField) as in_python:
        update_in_python(Tree.empty(), changes)
    assert str(in_rust.value) == str(in_python.value)


def test_a_tree_can_be_copied_and_loaded_in_a_process_without_the_extension(monkeypatch: pytest.MonkeyPatch) -> None:
    tree = Tree.of({b"key/%d" % number: bytes(500) for number in range(50)})
    assert copy.deepcopy(tree) == tree
    pickled = pickle.dumps([tree, Tree.empty()])
    monkeypatch.setattr(native, "library", None)
    loaded, empty = pickle.loads(pickled)
    assert (loaded, loaded.native_root, empty) == (tree, None, Tree.empty())


def test_versions_of_a_tree_share_the_snapshot_chunks_of_unchanged_nodes() -> None:
    tree = Tree.of({b"a": bytes(5_000), b"b": bytes(5_000)})
    for node in tree.subtrees(0):
        node.chunk = (node.first.decode(), 7)
    assert [node.chunk for node in tree.update({b"b": b""}).subtrees(0)] == [("a", 7), None]
