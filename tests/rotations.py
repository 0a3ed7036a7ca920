"""Histories in which a validator's key is rotated and revoked many times."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from agentworld_core.hashing import digest
from agentworld_core.ledger.block import make_block
from agentworld_core.ledger.solo import certify_solo, solo_header
from agentworld_core.membership.directory import DirectoryChanges, key_entry, next_directory, revoked_key, with_keys
from agentworld_core.messages import Directory, Revocation
from agentworld_core.signing import Ed25519Signer, Signer, add_signature
from agentworld_node.ledger.ledger import Ledger


def key_of(generation: int) -> Ed25519Signer:
    """Return the key that ``rotations`` installs as this generation."""
    return Ed25519Signer(digest(b"generation %d" % generation))


def rotations(
    directory: Directory, governor: Signer, *, count: int, rules: int = 7
) -> Iterator[tuple[Directory, Revocation]]:
    """Yield successive directories that each replace the first member's key, with the revocation of the old key."""
    for _ in range(count):
        member, now_ms = directory.members[0], directory.issued_at_ms + 1
        (old,) = member.keys
        statement = add_signature(Revocation(directory.world_id, old.key_id, "leaked", now_ms, "test", ()), governor)
        new = key_entry(key_of(old.generation + 1).public_key, old.generation + 1)
        members = with_keys(directory, member.member_id, [new])
        changes = DirectoryChanges(members=members, revoked=[revoked_key(statement)], rules=rules)
        unsigned = replace(next_directory(directory, changes, now_ms=now_ms), activation_delay=1)
        directory = add_signature(unsigned, governor)
        yield directory, statement


async def commit_rotations(ledger: Ledger, key: Signer, *, governor: Signer, count: int) -> None:
    """Commit one block for each rotation of the only validator's ``key``."""
    for directory, statement in rotations(ledger.next_directory(), governor, count=count):
        chain = ledger.chain
        header = solo_header(chain, key, time_ms=chain.time_ms + 1)
        block, batch, execution = make_block(chain, (), header, key, directory=directory)
        await ledger.apply(certify_solo(chain, block, batch, key), execution=execution)
        ledger.revocations.add(statement)
        if block.snapshot_ref is not None:
            await ledger.wait_until_idle()
        key = key_of(directory.members[0].keys[0].generation)
    await ledger.store_revocations(ledger.revocations.in_order)
