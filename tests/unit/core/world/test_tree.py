"""The state tree: it behaves like a sorted dict, and its root depends only on its content."""

import copy
import pickle
import random
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agentworld_core.codec import encode
from agentworld_core.errors import InvalidField, MalformedEncoding
from agentworld_core.hashing import content_id
from agentworld_core.world.tree import (
    EMPTY_ROOT,
    ENTRY_OVERHEAD,
    LEAF_LIMIT,
    MAX_KEY_BYTES,
    MAX_VALUE_BYTES,
    Tree,
    TreeInner,
    TreeLeaf,
    common_depth,
    parse_node,
    path_prefix,
    shares_prefix,
    slot_of,
    tree_from_sorted,
)

# A small alphabet makes keys share prefixes and be prefixes of each other. Large values make leaves split early.
KEYS = st.binary(min_size=1, max_size=8) | st.text("ab/", min_size=1, max_size=12).map(str.encode)
VALUES = st.binary(max_size=40) | st.integers(300, 1500).map(bytes)
CONTENTS = st.dictionaries(KEYS, VALUES, max_size=60)


def nodes_of(tree: Tree) -> dict[str, bytes]:
    """Return the encodings of all nodes by content id."""
    encodings = {}
    stack = list(tree.subtrees(2**63))
    while stack:
        node = stack.pop()
        encodings[node.digest.hex()] = node.encoding()
        if not node.is_leaf:
            stack.extend(node.children.values())
    return encodings


def numbered(count: int, *, start: int = 0) -> dict[bytes, bytes]:
    return {b"agent/%06d" % number: b"value-%d" % number * 10 for number in range(start, start + count)}


@given(CONTENTS, st.randoms(use_true_random=False))
def test_the_root_depends_on_every_entry_but_not_on_the_order_of_edits(contents, chance):
    straight = Tree.of(contents)
    keys = list(contents)
    chance.shuffle(keys)
    tree = Tree.empty()
    for key in keys:
        tree = tree.update({key: b"other", b"passing/" + key: b"x" * 700})
    for key in keys:
        tree = tree.update({b"passing/" + key: None})
    chance.shuffle(keys)
    half = len(keys) // 2
    tree = tree.update({key: contents[key] for key in keys[:half]}).update({key: contents[key] for key in keys[half:]})
    kept = {key: value for key, value in tree.items() if key in contents}
    assert kept == contents
    assert tree.root == straight.root
    for key, value in contents.items():
        assert straight.update({key: value + b"!"}).root != straight.root
        assert straight.update({key: None}).root != straight.root


@given(CONTENTS, CONTENTS)
def test_an_update_gives_the_same_content_as_the_same_edits_of_a_dict(before, changes):
    edits: dict[bytes, bytes | None] = {key: None if len(value) < 20 else value for key, value in changes.items()}
    expected = dict(before)
    for key, value in edits.items():
        if value is None:
            expected.pop(key, None)
        else:
            expected[key] = value
    tree = Tree.of(before).update(edits)
    assert list(tree.items()) == sorted(expected.items())
    assert tree == Tree.of(expected)
    assert all(tree.get(key) == expected.get(key) for key in [*before, *changes])


# Nested prefixes, and values so large that a few fill a leaf, make nodes split and collapse at every level.
SPLITTING = st.lists(
    st.dictionaries(
        st.text("ab", min_size=1, max_size=9).map(str.encode),
        st.sampled_from([None, bytes(10), bytes(900), bytes(2_100), bytes(5_000)]),
        min_size=1,
        max_size=6,
    ),
    max_size=15,
)


@given(SPLITTING, SPLITTING)
def test_updates_give_the_root_of_a_tree_built_from_scratch_and_changes_lists_the_differences(edits, others):
    one = Tree.empty()
    contents: dict[bytes, bytes] = {}
    for edit in edits:
        one = one.update(edit)
        contents = {key: value for key, value in {**contents, **edit}.items() if value is not None}
        assert one.root == Tree.of(contents).root
    assert dict(one.items()) == contents
    other = one
    for edit in others:
        other = other.update(edit)
    for before, after in ((one, other), (other, one), (Tree.empty(), other)):
        had, has = dict(before.items()), dict(after.items())
        keys = sorted(key for key in {*had, *has} if had.get(key) != has.get(key))
        assert list(after.changes(before)) == [(key, had.get(key), has.get(key)) for key in keys]


def test_one_update_can_collapse_an_inner_node_and_add_keys_next_to_it():
    before: dict[bytes, bytes | None] = {b"object/%d" % number: bytes(1_500) for number in range(4)}
    folded = {**dict.fromkeys(before), b"object/0": bytes(1_500), b"agent": b"x", b"zebra": b"y"}
    tree = Tree.of({b"object/%d" % number: bytes(1_500) for number in range(4)}).update(folded)
    assert tree == Tree.of({key: value for key, value in folded.items() if value is not None})
    assert len(nodes_of(tree)) == 1


@given(CONTENTS, st.binary(max_size=4) | st.text("ab/", max_size=5).map(str.encode), st.data())
def test_items_yields_the_keys_with_a_prefix_or_after_any_key_in_order(contents, prefix, data):
    tree, items = Tree.of(contents), sorted(contents.items())
    assert list(tree.items(prefix)) == [(key, value) for key, value in items if key.startswith(prefix)]
    after = data.draw(st.sampled_from([*sorted(contents), b"", b"a", b"~"]) | st.binary(max_size=4))
    assert list(tree.items(after=after)) == [(key, value) for key, value in items if key > after]


def test_the_empty_tree_has_a_fixed_root_and_no_items():
    tree = Tree.empty()
    assert tree.root == EMPTY_ROOT == content_id(encode(TreeLeaf(keys=(), values=())))
    assert list(tree.items()) == []
    assert tree.get(b"a") is None
    assert tree == Tree.of({b"a": b"1"}).update({b"a": None})


def test_roots_match_their_pinned_values():
    assert Tree.of({b"a": b"1", b"b": b"2"}).root == (
        content_id(bytes.fromhex("831828" + "82" + "4161" + "4162" + "82" + "4131" + "4132"))
    )
    assert Tree.of(numbered(1000)).root == "ed3e67b83ba60432144d18c271bb9029662aef415527d7fa583d1bd70dce5d89"


def test_an_update_that_changes_nothing_returns_the_same_tree():
    tree = Tree.of(numbered(500))
    assert tree.update({}) is tree
    assert tree.update({b"agent/000007": tree.get(b"agent/000007"), b"absent": None}) is tree


def test_an_edit_rewrites_only_a_few_nodes_even_in_a_large_tree():
    for size in (1_000, 20_000):
        tree = Tree.of(numbered(size))
        before, after = nodes_of(tree), nodes_of(tree.update({b"agent/000500": b"moved"}))
        new = [data for node_id, data in after.items() if node_id not in before]
        assert len(new) <= 8
        assert sum(map(len, new)) < 8 * LEAF_LIMIT


def test_an_insertion_rewrites_only_a_few_nodes_even_with_adversarial_keys():
    # The worst case for content-defined chunking: a tree that ended a chunk where the low bits of a key's hash are zero
    # would find no boundary among these keys.
    keys = [b"agent/%08d" % number for number in range(2, 42_000, 2)]
    ground = [key for key in keys if int(content_id(key)[:2], 16) & 31 != 0 and int(content_id(key)[-2:], 16) & 31 != 0]
    tree = Tree.of(dict.fromkeys(ground, b"value" * 8))
    after = tree.update({b"agent/00000001": b"value" * 8})
    assert len(set(nodes_of(after)) - set(nodes_of(tree))) <= 9


def test_nodes_match_the_codec_and_only_a_leaf_with_a_single_entry_exceeds_the_size_limit():
    tree = Tree.of({**numbered(3_000), b"object/x": bytes(MAX_VALUE_BYTES)})
    for data in nodes_of(tree).values():
        node = parse_node(data)
        assert encode(node) == data
        if isinstance(node, TreeLeaf) and len(node.keys) > 1:
            assert sum(len(key) + len(value) for key, value in zip(node.keys, node.values, strict=True)) <= LEAF_LIMIT


def test_a_tree_that_branches_at_every_half_byte_of_the_longest_key_can_be_edited():
    path = bytes(range(1, MAX_KEY_BYTES + 1))
    entries = {path: b"end"}
    for depth in range(MAX_KEY_BYTES):
        entries[path[:depth] + b"\xff"] = bytes(LEAF_LIMIT)
        entries[path[:depth] + bytes([path[depth] ^ 0x0F]) + b"."] = bytes(LEAF_LIMIT)
    entries = {key: value for key, value in entries.items() if len(key) <= MAX_KEY_BYTES}
    tree = Tree.empty()
    for key, value in entries.items():
        tree = tree.update({key: value})
    assert tree == Tree.of(entries)
    assert tree.get(path) == b"end"
    assert tree.update(dict.fromkeys(list(entries)[1:], None)) == Tree.of({path: b"end"})


@pytest.mark.parametrize(
    ("key", "value"),
    [(b"", b""), (bytes(MAX_KEY_BYTES + 1), b""), (b"k", bytes(MAX_VALUE_BYTES + 1)), ("text", b""), (b"k", "text")],
)
def test_entries_beyond_the_limits_are_refused(key, value):
    with pytest.raises(InvalidField):
        Tree.empty().update({key: value})


LEAF = TreeLeaf(keys=(b"a", b"b"), values=(b"1", b"2"))
INNER = TreeInner(depth=1, prefix=b"\x60", slots=0b1100, children=bytes(64))


@pytest.mark.parametrize("node", [LEAF, INNER])
def test_nodes_round_trip_through_their_encoding(node):
    assert parse_node(encode(node)) == node


@pytest.mark.parametrize(
    "node",
    [
        pytest.param(replace(LEAF, keys=(b"b", b"a")), id="leaf out of order"),
        pytest.param(replace(LEAF, keys=(b"a", b"a")), id="key twice"),
        pytest.param(replace(LEAF, values=(b"1",)), id="value missing"),
        pytest.param(replace(INNER, prefix=b""), id="prefix too short"),
        pytest.param(replace(INNER, prefix=b"\x61"), id="prefix longer than depth"),
        pytest.param(replace(INNER, slots=0b100, children=bytes(32)), id="one child"),
        pytest.param(replace(INNER, slots=1 << 17 | 1), id="slot beyond"),
        pytest.param(replace(INNER, slots=0b1110), id="digest missing"),
    ],
)
def test_malformed_nodes_are_rejected(node):
    with pytest.raises(MalformedEncoding):
        parse_node(encode(node))


def test_subtrees_partition_the_content_independently_of_the_edit_history():
    contents = numbered(3_000)
    keys = list(contents)
    random.Random(7).shuffle(keys)
    tree = Tree.of({key: contents[key] for key in keys[:1500]}).update({key: contents[key] for key in keys[1500:]})
    cut = [node.first for node in tree.subtrees(64 * 1024)]
    assert cut == [node.first for node in Tree.of(contents).subtrees(64 * 1024)]
    assert all(node.weight <= 64 * 1024 for node in tree.subtrees(64 * 1024))
    whole = sum(len(key) + len(value) + ENTRY_OVERHEAD for key, value in contents.items())
    assert sum(node.weight for node in tree.subtrees(64 * 1024)) == whole
    for node in tree.subtrees(64 * 1024):
        assert tree.has_subtree(node, 64 * 1024)
        assert node.is_leaf or not tree.has_subtree(next(iter(node.children.values())), 64 * 1024)


def test_tree_from_sorted_builds_the_same_tree_and_rejects_unsorted_input():
    contents = numbered(700)
    assert tree_from_sorted(sorted(contents.items())) == Tree.of(contents)
    with pytest.raises(MalformedEncoding):
        tree_from_sorted([(b"b", b""), (b"a", b"")])


def test_the_half_byte_helpers_compute_slots_depths_and_prefixes():
    assert [slot_of(b"\x6a", depth) for depth in (0, 1, 2)] == [7, 11, 0]
    assert common_depth(b"ab", b"ab") == common_depth(b"ab", b"abc") == 4
    assert common_depth(b"\x61", b"\x62") == 1
    assert common_depth(b"\x61", b"\x71") == 0
    assert shares_prefix(b"\x61", b"\x62", 1)
    assert not shares_prefix(b"\x61", b"\x62", 2)
    assert not shares_prefix(b"\x61", b"", 1)
    assert not shares_prefix(b"a", b"abc", 4)
    assert path_prefix(b"\x61\x62", 3) == b"\x61\x60"


def test_a_tree_can_be_copied_and_pickled():
    tree = Tree.of({b"key/%d" % number: bytes(500) for number in range(50)})
    assert copy.deepcopy(tree) == tree
    assert pickle.loads(pickle.dumps([tree, Tree.empty()])) == [tree, Tree.empty()]


def test_versions_of_a_tree_share_the_snapshot_chunks_of_unchanged_nodes():
    tree = Tree.of({b"a": bytes(5_000), b"b": bytes(5_000)})
    for node in tree.subtrees(0):
        node.chunk = (node.first.decode(), 7)
    assert [node.chunk for node in tree.update({b"b": b""}).subtrees(0)] == [("a", 7), None]
