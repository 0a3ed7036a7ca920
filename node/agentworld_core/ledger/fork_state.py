"""State of an earlier world in the genesis of another one, which begins with it.

Nobody has to be asked for it or believed: its root is that of a block of the earlier world, and it says itself of which
world and height it is. What belonged to that world alone is left out before block 1: who was a member, who governed,
and what was asked for outside of it. Agents keep their keys and used nonces. An action of theirs is signed for one
world id, so none is taken in both. Only ``with_keys`` makes a state that the earlier world never had.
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
"""Of a state in a genesis: what is left beside its modules and its directory."""
MAX_STATE_BYTES = 64 * 1024 * 1024
MAX_GOVERNORS = 4096


@message(45, "first_state")
class FirstState:
    """The state of a world after a height, for another world to begin with."""

    world_id: Id  #: the earlier world
    genesis_hash: Hash  #: its genesis
    height: U64
    state_root: Hash  #: of the state as it was there
    #: keys that have governed it up to that height, sorted; agents with one of them do not come along
    governance: Annotated[tuple[KeyId, ...], items_up_to(MAX_GOVERNORS)]
    #: a [state_chunk](#state_chunk) with the whole state, packed by zlib (RFC 1950); unpacked at most 64 MiB
    entries: Annotated[bytes, bytes_up_to(MAX_PACKED_BYTES)]


def state_of(chain: ChainState) -> FirstState:
    """Returns the state at the head of a chain; raises TooLarge when no genesis could carry it."""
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
    """Returns the state in which these agents have other public keys, and so with another root than its block has."""
    tree = _unpacked(first)
    found = [(name, one) for name, one in _agents(tree) if name in keys]
    tree = tree.update({one.key(name): replace(one, public_key=keys[name]).encode() for name, one in found})
    return replace(first, state_root=tree.root, entries=_packed(tree, first.height))


def keys_in(tree: Tree) -> dict[str, bytes]:
    """Returns the public keys of all agents by their ids, also of those who have left."""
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
    """Returns the state that a genesis carries, None for a world that begins with nothing."""
    _, data = split_modules(genesis.modules)
    return decode(FirstState, data, limit=GENESIS_LIMIT) if data else None


def taken_over(first: FirstState) -> Tree:
    """Returns what another world takes over of a state; raises a typed error unless the state is what it says."""
    tree = _without_governors(_unpacked(first), first)
    directories = dict.fromkeys([key for key, _ in tree.items(b"directory/")])
    return tree.update({**directories, **_capabilities(tree), **_effects(tree)})


def _unpacked(first: FirstState) -> Tree:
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
    # A block is one tick.
    if read_meta(tree).tick != first.height:
        raise StateMismatch("the state is of another height", field="first_state.height", value=first.height)
    return tree


_Changes = dict[bytes, bytes | None]


def _without_governors(tree: Tree, first: FirstState) -> Tree:
    """Leaves out the agents of governance, with their mail: who governs now may register under their names."""
    draft = StateDraft(tree)
    for name, one in _agents(tree):
        if key_id_of(one.public_key) in first.governance:
            draft.remove(LeftRecord, name)
            if isinstance(one, AgentRecord):
                remove_agent(draft, name)
    return draft.tree()


def _capabilities(tree: Tree) -> _Changes:
    """Keeps what modules may ask for, and for how many blocks more, but not whose receipts count."""
    height, found = read_meta(tree).tick, _Changes()
    for key, data in tree.items(b"capability/"):
        grant = CapabilityRecord.decode(data)
        left = max(grant.expires_tick - height, 0)
        is_over = bool(grant.expires_tick) and not left
        found[key] = None if is_over else replace(grant, expires_tick=left, signers=[]).encode()
    return found


def _effects(tree: Tree) -> _Changes:
    """Lets the effects that wait expire in block 2, so that modules hear of it: the earlier world sees to them."""
    found: _Changes = dict.fromkeys([key for key, _ in tree.items(b"effect-due/")])
    for key, data in tree.items(b"effect/"):
        number = key.partition(b"/")[2]
        if not number.isdigit():
            raise MalformedEncoding("is no number of an effect", field="first_state.entries", value=key)
        found[key] = replace(EffectRecord.decode(data), tick=0, expires_tick=1).encode()
        found[EffectDue.key(1, int(number))] = EffectDue(int(number)).encode()
    return found
