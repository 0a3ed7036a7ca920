"""Merkle proofs of the presence or absence of a key in the state tree."""

import dataclasses

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agentworld_core.codec import decode, encode
from agentworld_core.errors import AgentWorldError, HashMismatch, MalformedEncoding
from agentworld_core.hashing import content_id
from agentworld_core.world.errors import InvalidProof
from agentworld_core.world.tree import StateProof, Tree, verify_proof

pytestmark = pytest.mark.quick


KEYS = st.binary(min_size=1, max_size=6) | st.text("ab/", min_size=1, max_size=10).map(str.encode)
CONTENTS = st.dictionaries(KEYS, st.integers(0, 1500).map(bytes), max_size=40)


@pytest.fixture(scope="module")
def large_tree():
    return Tree.of({b"agent/%04d" % number: b"value-%d" % number * 12 for number in range(800)})


@pytest.mark.slow
@given(CONTENTS.filter(bool), st.data())
def test_a_proof_changed_in_any_byte_is_refused(contents, data):
    tree = Tree.of(contents)
    key = data.draw(st.sampled_from(sorted(contents)) | KEYS)
    encoded = encode(tree.prove(key))
    place = data.draw(st.integers(0, len(encoded) - 1))
    changed = encoded[:place] + bytes([encoded[place] ^ data.draw(st.integers(1, 255))]) + encoded[place + 1 :]
    with pytest.raises(AgentWorldError):
        verify_proof(tree.root, key, decode(StateProof, changed))


@pytest.mark.slow
@given(CONTENTS, CONTENTS, KEYS)
def test_a_proof_yields_the_value_or_the_absence_of_a_key_but_not_under_another_root(contents, others, any_key):
    tree, other = Tree.of(contents), Tree.of(others)
    for key in [*contents, any_key]:
        proof = decode(StateProof, encode(tree.prove(key)))
        assert verify_proof(tree.root, key, proof) == contents.get(key)
    if tree != other:
        with pytest.raises(AgentWorldError):
            verify_proof(other.root, any_key, tree.prove(any_key))


@pytest.mark.parametrize("key", [b"agent/0400", b"agent/9999", b"agent/04000", b"zebra", b"agent"])
def test_a_proof_with_missing_extra_or_reordered_nodes_is_refused(large_tree, key):
    proof = large_tree.prove(key)
    expected = large_tree.get(key)
    assert verify_proof(large_tree.root, key, proof) == expected
    with pytest.raises(InvalidProof):
        verify_proof(large_tree.root, key, dataclasses.replace(proof, nodes=proof.nodes[:-1]))
    with pytest.raises(InvalidProof):
        verify_proof(large_tree.root, key, dataclasses.replace(proof, nodes=(*proof.nodes, proof.nodes[-1])))
    with pytest.raises(InvalidProof):
        verify_proof(large_tree.root, key, StateProof(nodes=()))
    if len(proof.nodes) > 1:
        with pytest.raises(HashMismatch):
            verify_proof(large_tree.root, key, dataclasses.replace(proof, nodes=proof.nodes[::-1]))


def test_a_proof_for_a_key_on_another_path_is_refused(large_tree):
    with pytest.raises(AgentWorldError):
        verify_proof(large_tree.root, b"agent/0799", large_tree.prove(b"agent/0000"))


def test_the_empty_tree_has_a_proof_of_absence():
    assert verify_proof(Tree.empty().root, b"a", Tree.empty().prove(b"a")) is None


def test_a_proof_with_a_malformed_node_is_refused():
    with pytest.raises(MalformedEncoding):
        verify_proof(content_id(b"\x80"), b"a", StateProof(nodes=(b"\x80",)))


@pytest.mark.slow
def test_a_proof_in_a_tree_of_20000_keys_is_smaller_than_8_kib():
    tree = Tree.of({b"agent/%06d" % number: b"value-%d" % number * 10 for number in range(20_000)})
    assert len(encode(tree.prove(b"agent/012345"))) < 8 * 1024
