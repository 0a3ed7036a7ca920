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
from agentworld_core.ledger.chain import ChainState
from agentworld_core.ledger.snapshot import StateChunk
from agentworld_core.messages import GENESIS_LIMIT, Genesis, split_modules
from agentworld_core.signing import key_id_of
from agentworld_core.world.agent_keys import KeyRecord
from agentworld_core.world.modules.state_records import CapabilityRecord, EffectDue, EffectRecord
from agentworld_core.world.state import AgentRecord, LeftRecord, StateDraft, WorldRecord, read_meta, remove_agent
from agentworld_core.world.tree import Tree, tree_from_sorted

MAX_PACKED_BYTES = 15 * 1024 * 1024
"""The size limit of a compressed state in a genesis."""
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


def export_fork_state(chain: ChainState) -> FirstState:
    """Export the state at the head of a chain, so that a fork can start from it.

    Raises TooLarge if the state does not fit in a genesis.
    """
    governance_key_ids = {entry.key_id for scheduled in chain.directories for entry in scheduled.directory.governance}
    return FirstState(
        world_id=chain.world_id,
        genesis_hash=chain.genesis_hash,
        height=chain.height,
        state_root=chain.state_root,
        governance=tuple(sorted(governance_key_ids)),
        entries=_compress(chain.tree, chain.height),
    )


def pack_state(tree: Tree, world_id: str, *, genesis_hash: str, height: int) -> FirstState:
    """Export a state that belongs to no chain, and so has no governance. Raises TooLarge as ``export_fork_state``."""
    return FirstState(
        world_id=world_id,
        genesis_hash=genesis_hash,
        height=height,
        state_root=tree.root,
        governance=(),
        entries=_compress(tree, height),
    )


def with_agent_keys(state: FirstState, keys: Mapping[str, bytes]) -> FirstState:
    """Return a copy of a fork's initial state in which the given agents have new public keys.

    ``keys`` maps agent ids to the new keys. The root of the result no longer matches the parent's block.
    """
    tree = _decompress(state)
    records = [(agent_id, record) for agent_id, record in _agent_records(tree) if agent_id in keys]
    tree = tree.update(
        {record.key(agent_id): replace(record, public_key=keys[agent_id]).encode() for agent_id, record in records}
    )
    return replace(state, state_root=tree.root, entries=_compress(tree, state.height))


def agent_keys_of(tree: Tree) -> dict[str, bytes]:
    """Return the public key of every agent in a state by agent id, including agents that have left, unless banned."""
    return {agent_id: record.public_key for agent_id, record in _agent_records(tree) if record.public_key}


def _agent_records(tree: Tree) -> Iterator[tuple[str, AgentRecord | LeftRecord]]:
    for kind in (AgentRecord, LeftRecord):
        for key, data in tree.items(kind.key()):
            yield key.partition(b"/")[2].decode(), kind.decode(data)


def _compress(tree: Tree, height: int) -> bytes:
    entries = list(tree.items())
    data = encode(StateChunk(keys=tuple([key for key, _ in entries]), values=tuple([value for _, value in entries])))
    compressed = zlib.compress(data)
    if len(data) > MAX_STATE_BYTES or len(compressed) > MAX_PACKED_BYTES:
        sizes = f"{len(data)} bytes ({len(compressed)} compressed)"
        detail = (
            f"the state has {sizes}, but a genesis can contain at most {MAX_STATE_BYTES} "
            f"({MAX_PACKED_BYTES} compressed)"
        )
        raise TooLarge(detail, field="height", value=height)
    return compressed


def embedded_state(genesis: Genesis) -> FirstState | None:
    """Decode the parent world's state that a fork's genesis embeds. Return None if the world is not a fork."""
    _, data = split_modules(genesis.modules)
    return decode(FirstState, data, limit=GENESIS_LIMIT) if data else None


def import_fork_state(state: FirstState) -> Tree:
    """Verify a parent world's exported state, and return the part of it that a fork inherits.

    The parent's membership records and governance agents are removed, and its capabilities, pending effects and key
    assignments are adjusted to the new chain. Raises an AgentWorldError if the state is malformed, or does not match
    its stated root, world and height.
    """
    tree = _without_governance_agents(_decompress(state), state)
    deleted_directories = dict.fromkeys([key for key, _ in tree.items(b"directory/")])
    assignments = {key: replace(KeyRecord.decode(data), height=0).encode() for key, data in tree.items(b"key/")}
    return tree.update({**deleted_directories, **assignments, **_rebase_capabilities(tree), **_expire_effects(tree)})


def _decompress(state: FirstState) -> Tree:
    """Decompress an exported state, and verify that it has the stated root, world and height."""
    decompressor = zlib.decompressobj()
    try:
        data = decompressor.decompress(state.entries, MAX_STATE_BYTES + 1)
    except zlib.error as error:
        raise MalformedEncoding("cannot be decompressed", field="first_state.entries") from error
    if len(data) > MAX_STATE_BYTES:
        raise TooLarge(f"has more than {MAX_STATE_BYTES} bytes", field="first_state.entries")
    if not decompressor.eof or decompressor.unused_data:
        raise MalformedEncoding("is truncated or has trailing data", field="first_state.entries")
    chunk = decode(StateChunk, data, limit=MAX_STATE_BYTES)
    if len(chunk.keys) != len(chunk.values):
        raise MalformedEncoding("has different numbers of keys and values", field="first_state.entries")
    tree = tree_from_sorted(list(zip(chunk.keys, chunk.values, strict=True)))
    if tree.root != state.state_root:
        raise StateMismatch(f"the entries hash to {tree.root}", field="first_state.state_root", value=state.state_root)
    if WorldRecord.read(tree) != WorldRecord(state.world_id, state.genesis_hash):
        raise StateMismatch(
            "the state belongs to a different world", field="first_state.genesis_hash", value=state.genesis_hash
        )
    # The tick of a state equals the height of its block.
    if read_meta(tree).tick != state.height:
        raise StateMismatch("the state is from a different height", field="first_state.height", value=state.height)
    return tree


# Updates for a state tree. A value of None deletes the key.
_Changes = dict[bytes, bytes | None]


def _without_governance_agents(tree: Tree, state: FirstState) -> Tree:
    """Remove the agents that hold a governance key of the parent, with their mail.

    This frees their ids, so that the governance of the fork can register under them.
    """
    draft = StateDraft(tree)
    for agent_id, record in _agent_records(tree):
        if key_id_of(record.public_key) in state.governance:
            draft.remove(LeftRecord, agent_id)
            if isinstance(record, AgentRecord):
                remove_agent(draft, agent_id)
    return draft.tree()


def _rebase_capabilities(tree: Tree) -> _Changes:
    """Return the state changes that carry capabilities over to a fork, whose heights start again at 0.

    A capability permits a module to request effects outside the world. Each one keeps its remaining lifetime in blocks,
    and expired ones are deleted. Its list of keys that may sign the results of those effects is cleared.
    """
    height, changes = read_meta(tree).tick, _Changes()
    for key, data in tree.items(b"capability/"):
        grant = CapabilityRecord.decode(data)
        remaining_blocks = max(grant.expires_tick - height, 0)
        has_expired = bool(grant.expires_tick) and not remaining_blocks
        changes[key] = None if has_expired else replace(grant, expires_tick=remaining_blocks, signers=[]).encode()
    return changes


def _expire_effects(tree: Tree) -> _Changes:
    """Return the state changes that make all pending effects expire in block 2 of a fork.

    An effect is a module's request for work outside the world, and the parent world remains responsible for it. We
    expire the effects instead of deleting them, so that the modules are notified.
    """
    changes: _Changes = dict.fromkeys([key for key, _ in tree.items(b"effect-due/")])
    for key, data in tree.items(b"effect/"):
        number = key.partition(b"/")[2]
        if not number.isdigit():
            raise MalformedEncoding("contains an invalid effect number", field="first_state.entries", value=key)
        changes[key] = replace(EffectRecord.decode(data), tick=0, expires_tick=1).encode()
        changes[EffectDue.key(1, int(number))] = EffectDue(int(number)).encode()
    return changes
