"""The state of a parent world, embedded in the genesis of a fork.

The embedded state is self-verifying, so the fork need not contact or trust another node. Its root is the state root of
a block of the parent, and the state itself records its world and height.

Data that belongs only to the parent is removed before block 1: its membership and its governance. Its pending external
effects expire, because the parent performs them. Agents keep their keys and used nonces. An action is signed for one
world id, so no action is valid in both worlds. Only ``with_agent_keys`` produces a state that the parent never had.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Annotated

from agentworld_core.codec import U64, Hash, Id, KeyId, bytes_up_to, decode, encode, items_up_to, message
from agentworld_core.errors import MalformedEncoding, StateMismatch, TooLarge
from agentworld_core.ledger.block import StateChunk
from agentworld_core.ledger.chain import ChainState
from agentworld_core.messages import GENESIS_LIMIT, Genesis, split_modules
from agentworld_core.signing import key_id_of
from agentworld_core.world.modules.state_records import CapabilityRecord, EffectDue, EffectRecord
from agentworld_core.world.state import AgentRecord, LeftRecord, StateDraft, WorldRecord, read_meta, remove_agent
from agentworld_core.world.tree import Tree, tree_from_sorted

MAX_PACKED_BYTES = GENESIS_LIMIT - 1024 * 1024
"""The size limit of a compressed state in a genesis. It leaves room for the modules and the membership directory."""
MAX_STATE_BYTES = 64 * 1024 * 1024
MAX_GOVERNORS = 4096


@message(45, "first_state")
class FirstState:
    """The state of a parent world after one of its blocks, from which a fork starts."""

    world_id: Id  #: the parent world
    genesis_hash: Hash  #: the genesis of the parent world
    height: U64
    state_root: Hash  #: the root of the unmodified state of the parent world
    #: the parent's governance keys up to that height, sorted; agents with one of these keys are not carried over
    governance: Annotated[tuple[KeyId, ...], items_up_to(MAX_GOVERNORS)]
    #: a [state_chunk](#state_chunk) with the whole state, compressed with zlib (RFC 1950); at most 64 MiB uncompressed
    entries: Annotated[bytes, bytes_up_to(MAX_PACKED_BYTES)]


def state_of(chain: ChainState) -> FirstState:
    """Export the state at the head of a chain, so that a fork can start from it.

    Raises TooLarge if the state does not fit in a genesis.
    """
    governors = {entry.key_id for item in chain.directories for entry in item.directory.governance}
    return FirstState(
        world_id=chain.world_id,
        genesis_hash=chain.genesis_hash,
        height=chain.height,
        state_root=chain.state_root,
        governance=tuple(sorted(governors)),
        entries=_packed(chain.tree, chain.height),
    )


def with_keys(first: FirstState, keys: Mapping[str, bytes]) -> FirstState:
    """Return a copy of a fork's initial state in which the given agents have new public keys.

    ``keys`` maps agent ids to the new keys. The root of the result no longer matches the parent's block.
    """
    tree = _unpacked(first)
    found = [(name, one) for name, one in _agents(tree) if name in keys]
    tree = tree.update({one.key(name): replace(one, public_key=keys[name]).encode() for name, one in found})
    return replace(first, state_root=tree.root, entries=_packed(tree, first.height))


def keys_in(tree: Tree) -> dict[str, bytes]:
    """Return the public key of every agent in a state by agent id, including agents that have left the world."""
    return {name: one.public_key for name, one in _agents(tree)}


def _agents(tree: Tree) -> Iterator[tuple[str, AgentRecord | LeftRecord]]:
    for kind in (AgentRecord, LeftRecord):
        for key, data in tree.items(kind.key()):
            yield key.partition(b"/")[2].decode(), kind.decode(data)


def _packed(tree: Tree, height: int) -> bytes:
    entries = list(tree.items())
    data = encode(StateChunk(keys=tuple([key for key, _ in entries]), values=tuple([value for _, value in entries])))
    packed = zlib.compress(data)
    if len(data) > MAX_STATE_BYTES or len(packed) > MAX_PACKED_BYTES:
        sizes = f"{len(data)} bytes, {len(packed)} when packed"
        says = f"the state has {sizes}, and a genesis carries {MAX_STATE_BYTES}, {MAX_PACKED_BYTES} when packed"
        raise TooLarge(says, field="height", value=height)
    return packed


def first_state(genesis: Genesis) -> FirstState | None:
    """Decode the parent world's state that a fork's genesis embeds. Return None if the world is not a fork."""
    _, data = split_modules(genesis.modules)
    return decode(FirstState, data, limit=GENESIS_LIMIT) if data else None


def taken_over(first: FirstState) -> Tree:
    """Verify a parent world's exported state, and return the part of it that a fork inherits.

    The parent's membership records and governance agents are removed, and its capabilities and pending effects are
    adjusted to the new chain. Raises an AgentWorldError if the state is malformed, or does not match its stated root,
    world and height.
    """
    tree = _without_governors(_unpacked(first), first)
    directories = dict.fromkeys([key for key, _ in tree.items(b"directory/")])
    return tree.update({**directories, **_capabilities(tree), **_effects(tree)})


def _unpacked(first: FirstState) -> Tree:
    """Decompress an exported state, and verify that it has the stated root, world and height."""
    unpacker = zlib.decompressobj()
    try:
        data = unpacker.decompress(first.entries, MAX_STATE_BYTES + 1)
    except zlib.error as error:
        raise MalformedEncoding("cannot be unpacked", field="first_state.entries") from error
    if len(data) > MAX_STATE_BYTES:
        raise TooLarge(f"has more than {MAX_STATE_BYTES} bytes", field="first_state.entries")
    if not unpacker.eof or unpacker.unused_data:
        raise MalformedEncoding("does not end where it should", field="first_state.entries")
    chunk = decode(StateChunk, data, limit=MAX_STATE_BYTES)
    if len(chunk.keys) != len(chunk.values):
        raise MalformedEncoding("has another number of values than of keys", field="first_state.entries")
    tree = tree_from_sorted(list(zip(chunk.keys, chunk.values, strict=True)))
    if tree.root != first.state_root:
        raise StateMismatch(f"the entries give {tree.root}", field="first_state.state_root", value=first.state_root)
    if WorldRecord.read(tree) != WorldRecord(first.world_id, first.genesis_hash):
        raise StateMismatch("the state is of another world", field="first_state.genesis_hash", value=first.genesis_hash)
    # The tick of a state equals the height of its block.
    if read_meta(tree).tick != first.height:
        raise StateMismatch("the state is of another height", field="first_state.height", value=first.height)
    return tree


# Updates for a state tree. A value of None deletes the key.
_Changes = dict[bytes, bytes | None]


def _without_governors(tree: Tree, first: FirstState) -> Tree:
    """Remove the agents that hold a governance key of the parent, with their mail.

    This frees their ids, so that the governance of the fork can register under them.
    """
    draft = StateDraft(tree)
    for name, one in _agents(tree):
        if key_id_of(one.public_key) in first.governance:
            draft.remove(LeftRecord, name)
            if isinstance(one, AgentRecord):
                remove_agent(draft, name)
    return draft.tree()


def _capabilities(tree: Tree) -> _Changes:
    """Return the state changes that carry the modules' capabilities over to a fork.

    Each capability keeps its remaining lifetime in blocks, and expired ones are deleted. The list of keys that may sign
    its effect receipts is cleared.
    """
    height, found = read_meta(tree).tick, _Changes()
    for key, data in tree.items(b"capability/"):
        grant = CapabilityRecord.decode(data)
        left = max(grant.expires_tick - height, 0)
        is_over = bool(grant.expires_tick) and not left
        found[key] = None if is_over else replace(grant, expires_tick=left, signers=[]).encode()
    return found


def _effects(tree: Tree) -> _Changes:
    """Return the state changes that make all pending effects expire in block 2 of a fork.

    The parent world is responsible for performing them. Expiring them, instead of deleting them, notifies the modules.
    """
    found: _Changes = dict.fromkeys([key for key, _ in tree.items(b"effect-due/")])
    for key, data in tree.items(b"effect/"):
        number = key.partition(b"/")[2]
        if not number.isdigit():
            raise MalformedEncoding("is no number of an effect", field="first_state.entries", value=key)
        found[key] = replace(EffectRecord.decode(data), tick=0, expires_tick=1).encode()
        found[EffectDue.key(1, int(number))] = EffectDue(int(number)).encode()
    return found
