"""Checks and messages that ``found`` and ``join`` share while the founders sign the genesis of a shared world."""

from __future__ import annotations

from collections.abc import Callable
from typing import cast

from agentworld_cli.governance.local_party import Party
from agentworld_cli.governance.signing_prompt import describe_genesis_content
from agentworld_cli.output import errors
from agentworld_core.errors import InvalidField
from agentworld_core.ledger.early_votes import EarlyVotes
from agentworld_core.membership.directory import governance_of
from agentworld_core.membership.drafts import Draft
from agentworld_core.membership.parties import (
    address_of,
    address_scope_warnings,
    governance_keys,
    members_by_party,
    risk_warnings,
)
from agentworld_core.messages import Genesis
from agentworld_core.terminal import printable


def check_founder(party: Party, draft: Draft) -> bool:
    """Return whether a genesis lists this party as a founder.

    If it lists the party's name with different keys, raise InvalidField while the genesis still needs signatures, and
    print a warning otherwise.
    """
    name, own_members = party.topology.party, party.card().members
    listed = members_by_party(cast("Genesis", draft.document).directory).get(name, ())
    # A founder that returns after a lost disk may have rotated its keys since the genesis. Its peer ID is the same.
    if draft.is_final and {member.peer_id for member in listed} & {member.peer_id for member in own_members}:
        return True
    keys = [
        [(entry.member_id, entry.peer_id, entry.keys, governance_of(entry)) for entry in members]
        for members in (listed, own_members)
    ]
    if listed and keys[0] != keys[1]:
        message = f"the genesis lists {name} as a founder, but with different keys than this party has"
        remedy = (
            "if the listed card is yours, set --data to the directory in which you created it. Otherwise,"
            " choose another name with --as"
        )
        if draft.lacks():
            raise InvalidField(message, remedy=remedy)
        print_note(
            f"warning: {message}. If the original keys are lost, the other parties can admit this card with --replace"
        )
    return keys[0] == keys[1]


def print_genesis(draft: Draft, votes: EarlyVotes | None = None) -> None:
    """Print the parties, contents and risks of a genesis on standard error.

    If ``votes`` is given, also show whether each party has signed or voted. Cards are public, so a genesis can list a
    party that never agreed; only a signature or a vote proves that it took part.
    """
    genesis = cast("Genesis", draft.document)
    directory, keys = genesis.directory, governance_keys(genesis.directory)
    print_note(
        f"The genesis of {genesis.world_id} lists these parties."
        f" Governance changes must be signed by {directory.governance_threshold} of them."
    )
    for party, members in members_by_party(directory).items():
        addresses = ", ".join(address_of(member) or "no address" for member in members)
        details = f"weight {sum(member.weight for member in members)}, governance key {keys[party]}, {addresses}"
        if votes is not None:
            details += "; has signed" if keys[party] in draft.signer_key_ids else "; has NOT signed"
        if votes is not None and votes.blocks:
            has_voted = any(member.member_id in votes.member_ids for member in members)
            details += ", has voted" if has_voted else f", no vote seen up to block {votes.blocks}"
        print_note(printable(f"  {party}: {details}"))
    if votes is not None:
        print_note(
            "Anyone can choose a name or list a card. Only a signature or a vote proves that a key's owner took part."
        )
    for label, description in describe_genesis_content(genesis):
        print_note(printable(f"  {label}: {description}"))
    for risk in (*risk_warnings(directory), *address_scope_warnings(directory)):
        print_note(printable(f"warning: {risk}"))


def create_wait_reporter() -> Callable[[Draft], None]:
    """Return a callback that prints which parties still have to sign a genesis, each time that changes."""
    printed: list[str] = []

    def report(draft: Draft) -> None:
        directory = cast("Genesis", draft.document).directory
        keys, threshold = governance_keys(directory), directory.governance_threshold
        shortfall = draft.lacks()[0]
        parties = [party for party, key_id in keys.items() if key_id in [key.key_id for key in shortfall.keys]]
        awaited = ", ".join(parties)
        if shortfall.count < len(parties):
            awaited = f"{shortfall.count} more of {awaited}"
        message = f"waiting for {awaited} to join"
        if len(directory.signatures) >= threshold:
            message = f"enough parties have joined; waiting for {awaited} to sign a second time"
        if message not in printed:
            printed.append(message)
            print_note(message)

    return report


def print_note(line: str) -> None:
    """Print a line on standard error. Standard output is reserved for ``up``, whose output may be JSON."""
    errors.print(line)
